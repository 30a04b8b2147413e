replicas: 3
storage: 5Gi
resources:
  requests: {cpu: 30m, memory: 192Mi}
etcdResources:
  requests: {cpu: 20m, memory: 48Mi}
