category: add-on
# Upstream has no chart.
addOn:
  provider: gcp
  needsIdentity: true
  settings:
    kubelet: {nodeNameSuffix: ""}
  namespace: cloud-disks
  security: {level: privileged, placement: any}
