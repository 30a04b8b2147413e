category: add-on
# The upstream chart cannot create the cloud configuration.
addOn:
  kubernetes: ">=1.32, <=1.37"
  provider: azure
  imageTags: {"1.32": v1.32.18, "1.33": v1.33.14, "1.34": v1.34.11, "1.35": v1.35.6, "1.36": v1.36.2, "1.37": v1.37.0}
  needsIdentity: true
  # Only private agents become targets.
  needsRole: agent
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true, nodeNameSuffix: ""}
    load-balancer: {enabled: false}
  installFirst: true
