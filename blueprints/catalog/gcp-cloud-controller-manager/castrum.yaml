category: add-on
# Upstream has no chart.
addOn:
  provider: gcp
  needsIdentity: true
  # Only private agents become targets.
  needsRole: agent
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true, nodeNameSuffix: ""}
    load-balancer: {enabled: false}
  installFirst: true
