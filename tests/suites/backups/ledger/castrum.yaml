category: database
images:
  - name: "ledger:1"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [postgresql-17, sqlite3, libc-bin, busybox-static]
          without: [debconf, libllvm19, locales, postgresql-client-common, postgresql-common, sensible-utils, ssl-cert]
          drop: [usr/lib/postgresql/17/lib/bitcode, usr/lib/postgresql/17/lib/llvmjit*, usr/lib/*-linux-gnu/gconv]
          links: {usr/bin/sh: busybox}
