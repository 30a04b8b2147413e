storage: 2Gi
retention: 30d
scrapeInterval: 30s
namespaces: []
resources:
  requests: {cpu: 20m, memory: 64Mi}
  # VictoriaMetrics sizes its caches from this limit.
  limits: {memory: 1Gi}
