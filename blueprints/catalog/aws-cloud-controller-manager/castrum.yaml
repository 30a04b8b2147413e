category: add-on
addOn:
  kubernetes: ">=1.32, <=1.37"
  repository: https://kubernetes.github.io/cloud-provider-aws
  provider: aws
  imageTags: {"1.32": v1.32.8, "1.33": v1.33.4, "1.34": v1.34.3, "1.35": v1.35.2, "1.36": v1.36.1, "1.37": v1.37.0}
  needsIdentity: true
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true}
    load-balancer: {enabled: false}
  installFirst: true
