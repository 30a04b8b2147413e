category: networking
description: Connects the pods of all nodes, with the CNI plugins `ptp` and `host-local` over VXLAN or WireGuard.
roles: [master, agent, public-agent]
requires: [api-proxy, castrum-kube, kube-apiserver, netfilter]
enabledBy: backend
ports:
  - {number: 8472, protocol: udp, from: cluster, purpose: traffic between pods}
modules: [vxlan]
sysctls:
  net.ipv4.ip_forward: 1
requirements:
  memoryMiB: 16
  kernel: ["module:veth", "module:vxlan"]
  # Pods use an MTU of at most 1450 bytes, and VXLAN adds 50.
  mtu: 1500
  conflicts:
    # containerd uses the first file in the directory, even before Castrum has written its own.
    - software: another CNI network
      signs: [{data: /etc/cni/net.d}]
      hint: move the files out of `/etc/cni/net.d`, or set `stack.settings.pod-network.backend` to `none` to keep that network
settings:
  backend:
    description: "`vxlan`; `wireguard`, which encrypts all traffic between nodes; or `none` to install a network provider such as Cilium or Calico yourself. If you name none, hosts that connect over public addresses get `wireguard`."
    schema: {enum: [vxlan, wireguard, none]}
    default: vxlan
  podCidr:
    description: The range of pod addresses. Each node gets a /24 from it.
    type: cidr
    maxPrefix: 22
    nodePrefix: 24
    containerRange: true
    default: 172.24.0.0/14
credentials:
  trust: [api]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:pod-network", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: network/pod-network/unit.service.hbs
restartOn: {mtu: true}
checks:
  - name: programmed
    description: The node's routes, rules and CNI configuration match the Nodes.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
changes:
  settings:
    backend: {class: forbidden, reason: "running pods would lose their network, so choose a network add-on such as cilium when you create a cluster"}
    podCidr: {class: forbidden, reason: the pod range of a Node cannot change}
