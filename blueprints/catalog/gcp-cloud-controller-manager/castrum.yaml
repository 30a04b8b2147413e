category: add-on
# Upstream has no chart.
addOn:
  provider: gcp
  needsIdentity: true
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true, nodeNameSuffix: ""}
    load-balancer: {enabled: false}
  installFirst: true
