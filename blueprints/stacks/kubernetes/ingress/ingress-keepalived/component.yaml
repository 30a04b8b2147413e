category: networking
description: Keeps a virtual address on one ingress node that is ready for traffic.
ingress: true
enabledBy: address
requires: [ingress, netfilter, node-registration]
source:
  deb:
    packages: [busybox-static, keepalived]
    without: [iproute2]
    keep: [usr/bin/busybox, usr/sbin/keepalived]
requirements: {programs: [ip, ss], memoryMiB: 16}
settings:
  address:
    description: An unused IPv4 address in the ingress nodes' subnet at which Ingresses and LoadBalancer Services answer, or "" for none.
    type: virtualIp
    default: ""
  routerId:
    description: The VRRP router ID, which must be unique in the subnet.
    type: integer
    min: 1
    max: 255
    default: 52
  extraArgs: {description: Additional flags., type: flags, default: {}}
config:
  keepalived.conf: control-plane/keepalived/keepalived.conf.hbs
  keepalived.config-opts: control-plane/keepalived/config-opts.hbs
  hand-over.sh: control-plane/keepalived/hand-over.sh.hbs
  holders.sh: control-plane/keepalived/holders.sh.hbs
  interface.sh: control-plane/keepalived/interface.sh.hbs
  ready.sh: ingress/ingress-keepalived/ready.sh.hbs
liveConfig:
  node-addresses: control-plane/keepalived/node-addresses.hbs
  peers.conf: ingress/ingress-keepalived/peers.conf.hbs
unit: control-plane/keepalived/unit.service.hbs
checks:
  - name: one-holder
    description: Exactly one host has the virtual address.
    timeout: 15
    assert: {exec: [sh, "{{config}}/holders.sh"]}
