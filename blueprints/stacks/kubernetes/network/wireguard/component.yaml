category: networking
description: Encrypts the traffic between nodes, and connects sites that have no routes to each other.
roles: [master, agent, public-agent]
requires: [castrum-kube, netfilter]
enabledBy: pod-network.backend=wireguard
source:
  deb:
    release: trixie
    packages: [wireguard-go, wireguard-tools]
    keep: [usr/bin/wg, usr/bin/wireguard-go]
directories:
  - {path: /var/lib/castrum/wireguard, mode: "0700"}
ports:
  - {number: 51820, protocol: udp, from: underlay, purpose: encrypted traffic between nodes}
  - {number: 51821, protocol: udp, from: cluster, purpose: probes inside the tunnel}
modules: [wireguard, tun]
sysctls:
  net.ipv4.ip_forward: 1
  # ARP, SSH and the encrypted packets arrive on the uplink, although the route back leads into the tunnel.
  net.ipv4.conf.all.rp_filter: 2
requirements:
  memoryMiB: 32
  programs: [ip]
credentials:
  trust: [policy]
  onRenewal: none
  certificates:
    client: {authority: policy, commonName: "castrum:wireguard:{{node.name}}", usages: [client]}
config:
  stop.sh: network/wireguard/stop.sh.hbs
liveConfig:
  masters: network/peer-server/masters.hbs
unit: network/wireguard/unit.service.hbs
checks:
  - name: connected
    description: The masters list this node's key, and one of them answers through the tunnel.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
