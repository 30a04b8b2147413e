category: logging-and-metrics
description: Serves `kubectl top`, autoscalers, and the logs and figures of namespaces, through the Kubernetes API.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
account: castrum-observability-api
ports:
  - {number: 6461, protocol: tcp, from: node, purpose: aggregated APIs}
requirements: {memoryMiB: 16}
settings:
  resourceMetrics:
    description: Whether the masters serve `metrics.k8s.io`. The add-on `metrics-server` turns this off.
    type: boolean
    default: true
credentials:
  # Only the API servers have certificates from the authority `front-proxy`.
  trust: [api, front-proxy, logs]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:observability-api", usages: [client]}
    logs: {authority: logs, commonName: "castrum:log-reader", usages: [client]}
    server:
      authority: api
      commonName: "castrum:observability-api"
      usages: [server]
      names: [observability-api.castrum-system.svc]
config:
  kubeconfig: common/kubeconfig.hbs
liveConfig:
  public-agents.yaml: network/load-balancer/public-agents.yaml.hbs
  log-servers.json: observability/observability-api/log-servers.json.hbs
unit: observability/observability-api/unit.service.hbs
checks:
  - name: registered
    description: The API server knows the aggregated APIs.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
