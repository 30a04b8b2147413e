category: networking
description: Forwards the ports of LoadBalancer Services from the ingress node to their pods.
ingress: true
requires: [api-proxy, castrum-kube, kube-apiserver, netfilter]
enabledBy: load-balancer.enabled
requirements: {memoryMiB: 8}
credentials:
  trust: [api]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:load-balancer-ports", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: network/load-balancer-ports/unit.service.hbs
checks:
  - name: programmed
    description: The node's rules match the Services.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
