category: storage
description: Keeps the PersistentVolumes of the default StorageClass in directories on the node's disks, and copies them when they move.
roles: [master, agent, public-agent]
enabledBy: enabled
requires: [api-proxy, castrum-kube, kube-apiserver]
source:
  deb:
    release: trixie
    packages: [rsync]
    keep: [usr/bin/rsync]
ports:
  - {number: 6450, protocol: tcp, from: cluster, purpose: volume moves}
workloadData: the data in local PersistentVolumes
requirements: {memoryMiB: 8}
settings:
  enabled: {description: Whether schedulable nodes offer local volumes., type: boolean, default: true}
  reclaimPolicy:
    description: Whether the data of a new volume is deleted with its claim (`Delete`) or kept (`Retain`).
    schema: {enum: [Delete, Retain]}
    default: Delete
  trashDays: {description: "How many days the files of a deleted claim stay in the trash, while their disk has room.", type: integer, min: 0, max: 365, default: 7}
credentials:
  trust: [api, volumes]
  onRenewal: none
  certificates:
    client:
      authority: api
      commonName: "castrum:local-volumes:{{node.name}}"
      organizations: ["castrum:local-volumes"]
      usages: [client]
    peer: {authority: volumes, commonName: "castrum:local-volumes:{{node.name}}", usages: [client, server], names: ["{{node.address}}"]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: storage/local-volumes/unit.service.hbs
checks:
  - name: mounted
    description: Every disk and every volume on it is mounted.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
