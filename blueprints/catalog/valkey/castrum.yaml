category: database
secrets: [password]
immutable: [storageClass]
images:
  - name: "valkey:8"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [valkey-server, busybox-static]
          without: [adduser]
          links: {usr/bin/sh: busybox}
