category: networking
description: Connects the ingress to the gateway of a healthy master, and Prometheus to the ingress.
ingress: true
enabledBy: ingress.enabled
source:
  deb:
    release: trixie
    packages: [haproxy]
    keep: [usr/sbin/haproxy]
account: castrum-ingress-proxy
ports:
  - {number: 6442, protocol: tcp, from: node, purpose: the ingress's view of the Kubernetes API}
  - {number: 19101, protocol: tcp, from: masters, purpose: the request counts of the ingress}
requirements: {memoryMiB: 16}
credentials:
  trust: [ingress, metrics]
  onRenewal: reload
  certificates:
    client: {authority: ingress, commonName: "castrum:ingress-proxy:{{node.name}}", usages: [client]}
    metrics: {authority: metrics, commonName: "castrum:ingress-proxy:{{node.name}}", usages: [server], names: ["{{node.address}}"]}
liveConfig:
  haproxy.cfg: ingress/ingress-proxy/haproxy.cfg.hbs
unit: ingress/ingress-proxy/unit.service.hbs
checks:
  - name: listens
    description: The proxy accepts connections.
    assert: {tcp: "127.0.0.1:6442"}
