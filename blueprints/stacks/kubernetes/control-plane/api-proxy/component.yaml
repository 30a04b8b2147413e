category: cluster-management
description: Forwards the node's API connections to an API server that is ready.
roles: [master, agent, public-agent]
source:
  deb:
    release: trixie
    packages: [haproxy]
    keep: [usr/sbin/haproxy]
account: castrum-api-proxy
ports:
  - {number: 6444, protocol: tcp, from: node, purpose: the Kubernetes API for this node}
requirements: {memoryMiB: 16}
credentials:
  trust: [api]
config:
  haproxy.cfg: control-plane/api-proxy/haproxy.cfg.hbs
liveConfig:
  servers.cfg: control-plane/api-proxy/servers.cfg.hbs
unit: control-plane/api-proxy/unit.service.hbs
checks:
  - name: listens
    description: The proxy accepts connections.
    every: 30
    assert: {tcp: "127.0.0.1:6444"}
