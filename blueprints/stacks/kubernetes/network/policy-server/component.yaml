category: iam-and-security
description: Compiles the NetworkPolicies into rules for each node, so that no agent needs the right to list pods.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
enabledBy: pod-network.backend
account: castrum-policy-server
ports:
  - {number: 6447, protocol: tcp, from: cluster, purpose: the rules of NetworkPolicies}
requirements: {memoryMiB: 16}
credentials:
  trust: [api, policy]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:policy-server", usages: [client]}
    server: {authority: policy, commonName: "castrum:policy-server", usages: [server], names: ["{{node.address}}"]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: network/policy-server/unit.service.hbs
checks:
  - name: compiled
    description: The server has read all pods, namespaces and NetworkPolicies.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
