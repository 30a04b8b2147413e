category: add-on
addOn:
  kubernetes: ">=1.17"
  repository: https://kubernetes-sigs.github.io/aws-ebs-csi-driver
  provider: aws
  needsIdentity: true
  namespace: cloud-disks
  # The chart cannot put its controller on the host's network.
  security: {level: privileged, placement: any, metadata: true}
