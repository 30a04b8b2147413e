category: add-on
# The upstream chart cannot create the cloud configuration.
addOn:
  provider: azure
  needsIdentity: true
  # Only private agents become targets.
  needsRole: agent
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true, nodeNameSuffix: ""}
    load-balancer: {enabled: false}
  installFirst: true
