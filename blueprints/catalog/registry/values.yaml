storage: 5Gi
username: app
resources:
  requests: {cpu: 20m, memory: 48Mi}
