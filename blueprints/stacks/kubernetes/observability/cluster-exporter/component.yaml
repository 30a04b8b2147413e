category: logging-and-metrics
description: Exports the restarts of pods, the sizes of claims, the status of backups and the faults of objects.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
enabledBy: prometheus.enabled
account: castrum-cluster-exporter
ports:
  - {number: 6448, protocol: tcp, from: node, purpose: cluster metrics}
requirements: {memoryMiB: 8}
credentials:
  # Only masters have certificates from the authority `alerts`.
  trust: [alerts, api]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:cluster-exporter", usages: [client]}
    server: {authority: alerts, commonName: "castrum:cluster-exporter", usages: [server], names: [127.0.0.1]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: observability/cluster-exporter/unit.service.hbs
checks:
  - name: synced
    description: The exporter has read all pods.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
