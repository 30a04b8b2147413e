category: storage
description: Creates a local PersistentVolume for each claim, on the node of its first pod, and coordinates the moves of volumes.
roles: [master]
enabledBy: local-volumes.enabled
requires: [api-proxy, castrum-kube, kube-apiserver]
account: castrum-volume-provisioner
requirements: {memoryMiB: 16}
credentials:
  trust: [api, volumes]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:volume-provisioner", usages: [client]}
    inspector: {authority: volumes, commonName: "castrum:volume-provisioner", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: storage/volume-provisioner/unit.service.hbs
checks:
  - name: reconciled
    description: The provisioner watches the claims, and every Node has the labels of its volumes.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
