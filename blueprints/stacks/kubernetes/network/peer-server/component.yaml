category: iam-and-security
description: Sends the addresses of the cluster's machines to the firewall of each node, and their public keys to WireGuard.
roles: [master]
requires: [castrum-kube]
account: castrum-peer-server
ports:
  - {number: 6457, protocol: tcp, from: underlay, purpose: the addresses and public keys of the nodes}
credentials:
  trust: [policy]
  onRenewal: none
  certificates:
    server: {authority: policy, commonName: "castrum:peer-server", usages: [server], names: ["{{node.address}}"]}
liveConfig:
  peers.json: network/peer-server/peers.json.hbs
unit: network/peer-server/unit.service.hbs
checks:
  - name: listens
    description: The server accepts connections.
    every: 30
    assert: {tcp: "127.0.0.1:6457"}
