category: networking
description: Connects the pods of all nodes, with the CNI plugins `bridge` and `host-local` over VXLAN.
roles: [master, agent, public-agent]
requires: [addons, api-proxy, kubectl, netfilter]
enabledBy: backend
ports:
  - {number: 8472, protocol: udp, from: cluster, purpose: traffic between pods}
modules: [br_netfilter, vxlan]
sysctls:
  net.bridge.bridge-nf-call-iptables: 1
  net.ipv4.ip_forward: 1
requirements:
  programs: [ip, bridge]
  memoryMiB: 48
  kernel: ["module:bridge", "module:br_netfilter", "module:veth", "module:vxlan"]
  # Pods use an MTU of 1450 bytes, and VXLAN adds 50.
  mtu: 1500
settings:
  backend:
    description: "`vxlan`, or `none` to install a network provider such as Cilium or Calico yourself."
    schema: {enum: [vxlan, none]}
    default: vxlan
  podCidr:
    description: The range of pod addresses. Each node gets a /24 from it.
    type: cidr
    maxPrefix: 22
    containerRange: true
    default: 100.96.0.0/11
credentials:
  trust: [api]
  certificates:
    client: {authority: api, commonName: "castrum:pod-network", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
  nodes.tmpl: pod-network/nodes.tmpl.hbs
  routes.sh: pod-network/routes.sh.hbs
  rules.nft: pod-network/rules.nft.hbs
unit: pod-network/unit.service.hbs
checks:
  - name: node-ready
    description: The Node is Ready.
    assert:
      http:
        url: "https://127.0.0.1:6444/api/v1/nodes/{{node.name}}"
        tls: {ca: "{{secrets}}/api-ca.crt", certificate: "{{secrets}}/client.crt", key: "{{secrets}}/client.key"}
        pointer: /status/conditions
        where: {at: /type, equals: Ready}
        each: /status
        equals: "True"
changes:
  settings:
    backend: {class: forbidden, reason: running pods would lose their network}
    podCidr: {class: forbidden, reason: the pod range of a Node cannot change}
