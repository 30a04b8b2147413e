storage: 1Gi
appendFsync: everysec
maxMemoryPolicy: noeviction
resources:
  requests: {cpu: 20m, memory: 32Mi}
