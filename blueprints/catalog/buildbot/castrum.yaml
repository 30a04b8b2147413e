category: continuous-integration
secrets: [password, webhookPassword, workerPassword]
immutable: [storageClass]
images:
  - name: "buildbot:4.2"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [buildbot, buildbot-worker, busybox-static, ca-certificates, git]
          without: [debconf, dpkg, git-man, liberror-perl, openssl, passwd, perl]
          drop:
            - usr/bin/git-shell
            - usr/bin/scalar
            - usr/lib/git-core/git-daemon
            - usr/lib/git-core/git-http-*
            - usr/lib/git-core/git-imap-send
            - usr/lib/git-core/git-shell
            - usr/lib/git-core/scalar
            - usr/lib/python3/dist-packages/twisted/*/test
            - usr/lib/*-linux-gnu/gconv
          links: {usr/bin/env: busybox, usr/bin/sh: busybox}
