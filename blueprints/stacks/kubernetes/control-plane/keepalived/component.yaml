category: cluster-management
description: Keeps a virtual address on one master whose API server is ready.
roles: [master]
enabledBy: address
requires: [kube-apiserver, netfilter]
source:
  deb:
    packages: [busybox-static, keepalived, openssl]
    without: [iproute2]
    keep: [usr/bin/busybox, usr/bin/openssl, usr/sbin/keepalived]
requirements: {programs: [ip, ss], memoryMiB: 16}
settings:
  address:
    description: An unused IPv4 address in the masters' subnet at which the API answers, or "" for none.
    type: virtualIp
    default: ""
  routerId:
    description: The VRRP router ID, which must be unique in the subnet.
    type: integer
    min: 1
    max: 255
    default: 51
  extraArgs: {description: Additional flags., type: flags, default: {}}
credentials:
  trust: [api]
config:
  keepalived.conf: control-plane/keepalived/keepalived.conf.hbs
  keepalived.config-opts: control-plane/keepalived/config-opts.hbs
  hand-over.sh: control-plane/keepalived/hand-over.sh.hbs
  holders.sh: control-plane/keepalived/holders.sh.hbs
  interface.sh: control-plane/keepalived/interface.sh.hbs
  ready.sh: control-plane/keepalived/ready.sh.hbs
liveConfig:
  node-addresses: control-plane/keepalived/node-addresses.hbs
  peers.conf: control-plane/keepalived/peers.conf.hbs
unit: control-plane/keepalived/unit.service.hbs
checks:
  - name: address
    description: An API server answers at the virtual address.
    # A hand-over delays new connections.
    timeout: 10
    assert: {tcp: "{{settings.address}}:6443"}
  - name: one-holder
    description: Exactly one host has the virtual address.
    timeout: 15
    assert: {exec: [sh, "{{config}}/holders.sh"]}
