category: add-on
addOn:
  kubernetes: ">=1.25"
  repository: https://prometheus-community.github.io/helm-charts
  namespace: monitoring
  security: {level: privileged, placement: any}
  ports:
    - {number: 9100, protocol: tcp, from: cluster, purpose: the node exporter of kube-prometheus-stack}
