category: networking
description: Gives Services of the type LoadBalancer the addresses of the ingress nodes, and grants each port to one Service.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
enabledBy: enabled
account: castrum-load-balancer
requirements: {memoryMiB: 8}
settings:
  enabled: {description: Whether the ingress nodes serve LoadBalancer Services., type: boolean, default: true}
  addresses:
    description: The IP addresses or DNS names that Services and Ingresses show, if clients reach the ingress nodes through NAT or a load balancer.
    default: []
    schema:
      type: array
      uniqueItems: true
      items: {type: string, pattern: "^[a-z0-9]+([.-]+[a-z0-9]+)*$", description: An IPv4 address or a lowercase DNS name.}
credentials:
  trust: [api]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:load-balancer", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
liveConfig:
  public-agents.yaml: network/load-balancer/public-agents.yaml.hbs
unit: network/load-balancer/unit.service.hbs
checks:
  - name: synced
    description: The controller has read the Services and the ingress nodes.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
