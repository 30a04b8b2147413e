category: storage
description: Offers directories on the node's disks as PersistentVolumes of the default StorageClass.
roles: [master, agent, public-agent]
enabledBy: enabled
requires: [addons, api-proxy, kubectl]
workloadData: the data in local PersistentVolumes
requirements: {programs: [find, mountpoint], memoryMiB: 48}
settings:
  enabled: {description: Whether schedulable nodes offer local volumes., type: boolean, default: true}
  spare:
    description: How many unclaimed volumes each disk offers. A pod cannot have more new claims than its node offers.
    type: integer
    min: 1
    max: 50
    default: 3
  reclaimPolicy:
    description: Whether the data of a new volume is deleted with its claim (`Delete`) or kept (`Retain`).
    schema: {enum: [Delete, Retain]}
    default: Delete
credentials:
  trust: [api]
  certificates:
    # Only the first group has permissions, so that a node without workloads cannot attract claims.
    client:
      authority: api
      commonName: "castrum:local-volumes:{{node.name}}"
      organizations: ["{{#if node.schedulable}}castrum:local-volumes{{else}}castrum:unschedulable{{/if}}"]
      usages: [client]
config:
  kubeconfig: common/kubeconfig.hbs
  provision.sh: local-volumes/provision.sh.hbs
unit: local-volumes/unit.service.hbs
checks:
  - name: offers
    description: Every disk of a schedulable node is mounted and has offered its volumes.
    assert:
      exec: [sh, -c, "cd /run/castrum-local-volumes && cat status && grep -qx ok status || exit 2"]
