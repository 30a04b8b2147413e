majorVersion: 17
storage: 5Gi
resources:
  requests: {cpu: 50m, memory: 128Mi}
