category: cluster-management
description: Defragments etcd's database, disarms a NOSPACE alarm once the database fits its quota, and stops a member with wrong data.
roles: [master]
requires: [castrum-kube, etcd]
account: castrum-etcd-maintenance
requirements: {memoryMiB: 8}
credentials:
  trust: [etcd]
  onRenewal: none
  certificates:
    client: {authority: etcd, commonName: "castrum:etcd-maintenance", usages: [client]}
config:
  stop-member.sh: control-plane/etcd-maintenance/stop-member.sh.hbs
unit: control-plane/etcd-maintenance/unit.service.hbs
checks:
  - name: space
    description: This member's database fits its quota.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
