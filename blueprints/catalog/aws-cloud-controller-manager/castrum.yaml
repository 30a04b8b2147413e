category: add-on
addOn:
  repository: https://kubernetes.github.io/cloud-provider-aws
  provider: aws
  needsIdentity: true
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true}
    load-balancer: {enabled: false}
  installFirst: true
