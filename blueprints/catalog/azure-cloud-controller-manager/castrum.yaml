category: add-on
# The upstream chart cannot create the cloud configuration.
addOn:
  provider: azure
  needsIdentity: true
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true, nodeNameSuffix: ""}
    load-balancer: {enabled: false}
  installFirst: true
