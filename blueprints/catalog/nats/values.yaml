storage: 1Gi
syncInterval: always
resources:
  requests: {cpu: 20m, memory: 32Mi}
