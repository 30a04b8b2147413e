category: add-on
addOn:
  repository: https://kubernetes.github.io/cloud-provider-openstack
  provider: openstack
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
