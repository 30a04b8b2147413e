category: artifact-repository
secrets: [password]
immutable: [storageClass]
images:
  - name: "registry:2"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [docker-registry, busybox-static]
          without: [adduser]
          links: {usr/bin/sh: busybox}
