category: add-on
addOn:
  kubernetes: ">=1.32, <=1.37"
  repository: https://kubernetes.github.io/cloud-provider-openstack
  provider: openstack
  imageTags: {"1.32": v1.32.1, "1.33": v1.33.1, "1.34": v1.34.1, "1.35": v1.35.0, "1.36": v1.36.0, "1.37": v1.37.1}
  requiredValues:
    - cloudConfig.global.auth-url
    - cloudConfig.global.application-credential-id
    - cloudConfig.global.application-credential-secret
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    kubelet: {externalCloudProvider: true}
    load-balancer: {enabled: false}
  installFirst: true
