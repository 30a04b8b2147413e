category: logging-and-metrics
description: Exports machine metrics.
roles: [master, agent, public-agent]
enabledBy: enabled
source:
  deb:
    release: trixie
    packages: [prometheus-node-exporter]
    keep: [usr/bin/prometheus-node-exporter]
account: castrum-node-exporter
ports:
  # Port 9100 stays free for the exporter of a chart such as kube-prometheus-stack.
  - {number: 19100, protocol: tcp, from: masters, purpose: machine metrics}
requirements: {cpus: 0.05, memoryMiB: 32}
settings:
  enabled: {description: Whether machine metrics are exported., type: boolean, default: true}
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [metrics]
  # Each handshake reads the files.
  onRenewal: none
  certificates:
    # The health check uses this certificate as a client.
    server: {authority: metrics, commonName: "castrum:node-exporter:{{node.name}}", usages: [client, server], names: ["{{node.address}}"]}
config:
  web.yaml: observability/node-exporter/web.yaml.hbs
unit: observability/node-exporter/unit.service.hbs
checks:
  - name: metrics
    description: The exporter serves metrics over mutual TLS.
    restartAfter: 120
    every: 30
    assert:
      http:
        url: "https://{{node.address}}:19100/metrics?collect%5B%5D=loadavg"
        tls: {ca: "{{secrets}}/metrics-ca.crt", certificate: "{{secrets}}/server.crt", key: "{{secrets}}/server.key"}
        status: 200
