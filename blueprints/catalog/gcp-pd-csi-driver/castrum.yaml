category: add-on
# Upstream has no chart.
addOn:
  # Upstream states no range. This is the oldest version that Castrum installs.
  kubernetes: ">=1.32"
  provider: gcp
  needsIdentity: true
  settings:
    kubelet: {nodeNameSuffix: ""}
  namespace: cloud-disks
  security: {level: privileged, placement: any}
