category: add-on
addOn:
  kubernetes: ">=1.31"
  repository: https://kubernetes-sigs.github.io/metrics-server
  namespace: kube-system
  # For its priority class.
  security: {placement: any}
  settings:
    observability-api: {resourceMetrics: false}
