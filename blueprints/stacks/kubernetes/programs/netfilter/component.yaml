category: networking
description: The programs `conntrack`, `iptables` and `nft`, for kube-proxy and the pod network.
roles: [master, agent, public-agent]
source:
  deb:
    packages: [conntrack, iptables, nftables]
    links:
      usr/sbin/iptables: xtables-nft-multi
      usr/sbin/ip6tables: xtables-nft-multi
      usr/sbin/iptables-restore: xtables-nft-multi
      usr/sbin/ip6tables-restore: xtables-nft-multi
      usr/sbin/iptables-save: xtables-nft-multi
      usr/sbin/ip6tables-save: xtables-nft-multi
    keep: [usr/sbin/conntrack, usr/sbin/nft, usr/sbin/xtables-nft-multi, usr/lib/*-linux-gnu/xtables]
config:
  nft: programs/netfilter/nft.sh.hbs
requirements:
  kernel: ["module:nf_tables", "module:nf_nat"]
  recommended:
    - kernel: "module:nft_compat"
      warning: pods with a `hostPort` and kube-proxy's iptables mode do not work; on Rocky Linux, install `kernel-modules-extra`
