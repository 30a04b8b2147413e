category: app
immutable: [volume.storageClass]
