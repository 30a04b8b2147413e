category: add-on
# The upstream chart cannot create the cloud configuration, and lets every node read all Secrets.
addOn:
  kubernetes: ">=1.21"
  provider: azure
  needsIdentity: true
  settings:
    kubelet: {nodeNameSuffix: ""}
  namespace: cloud-disks
  security: {level: privileged, placement: any}
