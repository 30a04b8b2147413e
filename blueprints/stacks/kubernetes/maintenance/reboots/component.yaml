category: cluster-management
description: Lets the nodes reboot one at a time in the maintenance window, and drains each before.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
account: castrum-reboots
credentials:
  trust: [api, etcd]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:reboots", usages: [client]}
    etcd: {authority: etcd, commonName: "castrum:reboots", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
liveConfig:
  config.json: maintenance/reboots/config.json.hbs
unit: maintenance/reboots/unit.service.hbs
