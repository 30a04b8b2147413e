repositories: {}
pollSeconds: 60
storage: 2Gi
resources:
  requests: {cpu: 30m, memory: 160Mi}
workerResources:
  requests: {cpu: 30m, memory: 64Mi}
