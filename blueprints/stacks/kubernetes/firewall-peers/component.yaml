category: iam-and-security
description: Sends the addresses of the cluster's machines to the firewall of each node.
roles: [master]
requires: [castrum-kube]
enabledBy: firewall.enabled
account: castrum-firewall-peers
ports:
  - {number: 6457, protocol: tcp, from: cluster, purpose: the addresses that firewalls admit}
credentials:
  trust: [policy]
  onRenewal: none
  certificates:
    server: {authority: policy, commonName: "castrum:firewall-peers", usages: [server], names: ["{{node.address}}"]}
liveConfig:
  peers.json: firewall-peers/peers.json.hbs
unit: firewall-peers/unit.service.hbs
checks:
  - name: listens
    description: The server accepts connections.
    every: 30
    assert: {tcp: "127.0.0.1:6457"}
