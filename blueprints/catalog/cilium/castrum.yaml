category: add-on
addOn:
  kubernetes: ">=1.32, <=1.35"
  repository: https://helm.cilium.io
  namespace: kube-system
  security: {level: privileged, placement: any}
  settings:
    pod-network: {backend: none}
  ports:
    - {number: 8472, protocol: udp, from: cluster, purpose: traffic between pods}
    - {number: 4240, protocol: tcp, from: cluster, purpose: Cilium's health checks}
    - {number: 4244, protocol: tcp, from: cluster, purpose: Hubble}
  kernelModules: [cls_bpf, sch_ingress, veth, vxlan, xfrm_user, xt_CT, xt_mark, xt_socket, xt_TPROXY]
  installFirst: true
