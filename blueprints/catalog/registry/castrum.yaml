category: artifact-repository
secrets: [password]
immutable: [storage, storageClass]
images:
  - name: "registry:2"
    value: image
    layers:
      - deb: {release: trixie, packages: [docker-registry], without: [adduser]}
