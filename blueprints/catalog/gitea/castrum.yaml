category: source-control
secrets: [password]
immutable: [storageClass]
formatValue: .Chart.AppVersion
httpsValue: https
images:
  - name: "gitea:1.25"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [busybox-static, ca-certificates, curl, git, sqlite3]
          without: [debconf, git-man, liberror-perl, openssl, perl]
          drop:
            - usr/bin/git-shell
            - usr/bin/scalar
            - usr/lib/git-core/git-daemon
            - usr/lib/git-core/git-http-*
            - usr/lib/git-core/git-imap-send
            - usr/lib/git-core/git-shell
            - usr/lib/git-core/scalar
            - usr/lib/*-linux-gnu/gconv
          # Gitea's Git hooks start with `#!/usr/bin/env sh`.
          links: {usr/bin/env: busybox, usr/bin/sh: busybox}
      - conda:
          file: gitea-1.25.5-h6950dcc_0.conda
          sha256: cc3c56f4561c7ca362adb860708c3b686ff3ecaa31d70242cd59a77dd6c820ec
          keep: [bin/gitea]
