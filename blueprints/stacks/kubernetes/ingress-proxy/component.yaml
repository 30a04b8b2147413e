category: networking
description: Connects the ingress to the gateway of a healthy master.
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
requirements: {memoryMiB: 16}
credentials:
  trust: [ingress]
  onRenewal: reload
  certificates:
    client: {authority: ingress, commonName: "castrum:ingress-proxy:{{node.name}}", usages: [client]}
liveConfig:
  haproxy.cfg: ingress-proxy/haproxy.cfg.hbs
unit: ingress-proxy/unit.service.hbs
checks:
  - name: listens
    description: The proxy accepts connections.
    assert: {tcp: "127.0.0.1:6442"}
