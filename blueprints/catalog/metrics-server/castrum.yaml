category: add-on
addOn:
  repository: https://kubernetes-sigs.github.io/metrics-server
  namespace: kube-system
  # For its priority class.
  security: {placement: any}
  settings:
    observability-api: {resourceMetrics: false}
