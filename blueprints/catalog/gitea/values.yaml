storage: 5Gi
anonymousAccess: false
resources:
  requests: {cpu: 50m, memory: 192Mi}
