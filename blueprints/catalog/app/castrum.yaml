category: app
immutable: [volume.size, volume.storageClass]
