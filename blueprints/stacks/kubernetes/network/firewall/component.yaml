category: iam-and-security
description: Closes the declared ports and the cluster's networks to other machines, with nftables.
roles: [master, agent, public-agent]
requires: [castrum-kube, netfilter]
enabledBy: enabled
directories:
  - {path: /var/lib/castrum/firewall}
settings:
  enabled: {description: "Whether nodes enforce the rules of `castrum get firewall`.", type: boolean, default: true}
  locked: {description: "Whether a second table, which no other program can change, keeps the rules in force during `nft flush ruleset`.", type: boolean, default: true}
  trusted:
    description: IPv4 ranges that the firewall does not restrict, such as those of a load balancer in front of node ports.
    schema:
      type: array
      items: {type: string, pattern: '^((25[0-5]|(2[0-4]|1[0-9]|[1-9])?[0-9])\.){3}(25[0-5]|(2[0-4]|1[0-9]|[1-9])?[0-9])/(3[0-2]|[12]?[0-9])$'}
    default: []
  uplinks:
    description: The interfaces between which a node routes nothing for other machines. A name may end with `*`.
    schema: {type: array, items: {type: string, pattern: '^[A-Za-z0-9_.-]{1,14}[A-Za-z0-9*]?$'}}
    default: ["bond*", "em*", "en*", "eth*", "vlan*", "wl*"]
  podInterfaces:
    description: With another network provider, the only interfaces on which packets may have a pod's source address. By default, all.
    schema: {type: array, items: {type: string, pattern: '^[A-Za-z0-9_.-]{1,14}[A-Za-z0-9*]?$'}}
    default: []
credentials:
  trust: [policy]
  onRenewal: none
  certificates:
    client: {authority: policy, commonName: "castrum:firewall:{{node.name}}", usages: [client]}
config:
  locked.nft: network/firewall/locked.nft.hbs
  table.nft: network/firewall/table.nft.hbs
  stop.sh: network/firewall/stop.sh.hbs
liveConfig:
  chains.nft: network/firewall/chains.nft.hbs
  masters: network/peer-server/masters.hbs
unit: network/firewall/unit.service.hbs
checks:
  - name: programmed
    description: The rules are loaded.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
