storage: 5Gi
retentionDays: 14
resources:
  requests: {cpu: 10m, memory: 16Mi}
