category: message-queue
secrets: [password]
immutable: [storageClass]
images:
  - name: "nats:2"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [nats-server, busybox-static]
          without: [adduser]
          links: {usr/bin/sh: busybox}
