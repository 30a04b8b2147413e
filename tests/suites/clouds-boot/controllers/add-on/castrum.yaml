addOn:
  provider: aws
  installFirst: true
  settings:
    kubelet: {externalCloudProvider: true}
    load-balancer: {enabled: false}
