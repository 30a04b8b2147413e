category: iam-and-security
description: Enforces NetworkPolicies with nftables, and keeps pods from the cloud's metadata service.
roles: [master, agent, public-agent]
# It must start with the kubelet, so it does not wait for `policy-server`.
requires: [castrum-kube, kube-apiserver, netfilter]
enabledBy: pod-network.backend
requirements: {memoryMiB: 8}
credentials:
  trust: [policy]
  onRenewal: none
  certificates:
    client: {authority: policy, commonName: "castrum:network-policy", usages: [client]}
liveConfig:
  masters: network/network-policy/masters.hbs
unit: network/network-policy/unit.service.hbs
checks:
  - name: enforced
    description: The node's rules match the NetworkPolicies of its pods.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
