category: networking
description: Forwards the addresses of Services to their pods.
roles: [master, agent, public-agent]
requires: [api-proxy, kube-apiserver, netfilter]
upgradeAfter: [kube-apiserver]
enabledBy: enabled
source:
  conda: {package: kubernetes-node, keep: [bin/kube-proxy]}
upstream:
  - project: kubernetes
    package: kubernetes-node
    path: "v{version}/bin/linux/{arch}/kube-proxy"
    executable: bin/kube-proxy
ports:
  - {number: 10249, protocol: tcp, from: node, purpose: kube-proxy metrics}
  - {number: 10256, protocol: tcp, from: node, purpose: kube-proxy health}
  - {number: 30000, last: 32767, protocol: tcp, from: cluster, purpose: NodePort Services}
  - {number: 30000, last: 32767, protocol: udp, from: cluster, purpose: NodePort Services}
sysctls:
  net.ipv4.ip_forward: 1
requirements: {cpus: 0.05, memoryMiB: 64}
settings:
  enabled: {description: "Whether to run kube-proxy. Disable it only for a network provider that replaces it.", type: boolean, default: true}
  mode:
    description: "`iptables` or `nftables`. With `auto`, nodes use nftables where they can, unless Castrum 0.1.0 created the cluster."
    schema: {enum: [auto, iptables, nftables]}
    default: auto
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [api]
  # client-go reads the client certificate again within five minutes.
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "system:kube-proxy", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
  start.sh: network/kube-proxy/start.sh.hbs
unit: network/kube-proxy/unit.service.hbs
checks:
  - name: synced
    description: The node's rules match the Services.
    restartAfter: 120
    assert:
      http: {url: "http://127.0.0.1:10256/livez"}
changes:
  versions:
    package: kubernetes-node
    forward: minor
    back: patch
    reason: Kubernetes upgrades one minor version at a time, and does not support downgrades to an older one.
