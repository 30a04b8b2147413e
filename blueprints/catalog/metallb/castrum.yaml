category: add-on
addOn:
  kubernetes: ">=1.19"
  repository: https://metallb.github.io/metallb
  namespace: metallb-system
  security: {level: privileged, placement: any}
  settings:
    load-balancer: {enabled: false}
  ports:
    - {number: 7946, protocol: tcp, from: cluster, purpose: MetalLB's member list}
    - {number: 7946, protocol: udp, from: cluster, purpose: MetalLB's member list}
