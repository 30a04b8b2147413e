category: iam-and-security
description: Shows the ingress only the admitted routes and the Secrets that they name, and orders HTTPS certificates.
roles: [master]
enabledBy: ingress.enabled
requires: [api-proxy, castrum-kube, kube-apiserver]
account: castrum-ingress-gateway
ports:
  - {number: 6445, protocol: tcp, from: cluster, purpose: the ingress's view of the Kubernetes API}
  - {number: 6460, protocol: tcp, from: cluster, purpose: the answers to ACME challenges}
requirements: {memoryMiB: 16}
credentials:
  trust: [api, ingress]
  onRenewal: none
  certificates:
    # Clients connect through `ingress-proxy` on their loopback address.
    server: {authority: ingress, commonName: "castrum:ingress-gateway", usages: [server], names: [127.0.0.1]}
    client: {authority: api, commonName: "castrum:ingress-gateway", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
liveConfig:
  grants.json: ingress/ingress-gateway/grants.json.hbs
  https.json: ingress/ingress-gateway/https.json.hbs
  public-agents.yaml: network/load-balancer/public-agents.yaml.hbs
unit: ingress/ingress-gateway/unit.service.hbs
checks:
  - name: synced
    description: The gateway has read the Ingresses and the objects that they refer to.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
