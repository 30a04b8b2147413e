category: database
secrets: [password]
immutable: [storageClass]
formatValue: majorVersion
images:
  - name: "postgresql:17"
    value: image
    when: {majorVersion: 17}
    layers:
      - deb:
          release: trixie
          # libc-bin has the locale C.UTF-8.
          packages: [postgresql-17, libc-bin, busybox-static]
          without: [debconf, libllvm19, locales, postgresql-client-common, postgresql-common, sensible-utils, ssl-cert]
          drop: [usr/lib/postgresql/17/lib/bitcode, usr/lib/postgresql/17/lib/llvmjit*, usr/lib/*-linux-gnu/gconv]
          links:
            usr/bin/sh: busybox
            usr/bin/psql: ../lib/postgresql/17/bin/psql
            usr/bin/pg_dump: ../lib/postgresql/17/bin/pg_dump
            usr/bin/pg_restore: ../lib/postgresql/17/bin/pg_restore
  - name: "postgresql:15"
    value: image
    when: {majorVersion: 15}
    layers:
      - deb:
          release: bookworm
          # libc-bin has the locale C.UTF-8.
          packages: [postgresql-15, libc-bin, busybox-static]
          without: [debconf, libllvm14, locales, postgresql-client-common, postgresql-common, sensible-utils, ssl-cert]
          drop: [usr/lib/postgresql/15/lib/bitcode, usr/lib/postgresql/15/lib/llvmjit*, usr/lib/*-linux-gnu/gconv]
          links:
            usr/bin/sh: busybox
            usr/bin/psql: ../lib/postgresql/15/bin/psql
            usr/bin/pg_dump: ../lib/postgresql/15/bin/pg_dump
            usr/bin/pg_restore: ../lib/postgresql/15/bin/pg_restore
