category: networking
description: Verifies with a pod on each node that workloads can run and communicate.
roles: [master, agent, public-agent]
requires: [castrum-kube, coredns, kube-controller-manager, kube-proxy, kube-scheduler, kubelet, network-policy, pod-network]
enabledBy: pod-network.backend
requirements: {memoryMiB: 8}
credentials:
  trust: [api]
  onRenewal: none
  certificates:
    client:
      authority: api
      commonName: "castrum:pod-probe:{{node.registeredName}}{{components.kubelet.settings.nodeNameSuffix}}"
      organizations: ["castrum:pod-probe", "castrum:pod-probes-of:{{node.role}}"]
      usages: [client]
config:
  kubeconfig: common/kubeconfig.hbs
unit: observability/pod-probe/unit.service.hbs
checks:
  - name: pod
    description: >-
      The Node is Ready, and a new pod starts on it and reaches a Service by name. On a worker, the pod also reaches other
      nodes, their pods and the resolver. On a master, the API accepts writes.
    # systemd recreates a unit's runtime directory at each start. After a restart, the check waits for a new result.
    timeout: 120
    assert:
      exec: [
        "{{components.castrum-kube.store}}/bin/castrum-kube", check, /run/castrum-pod-probe/status, --after,
        /run/castrum-containerd, /run/castrum-coredns, /run/castrum-kube-proxy, /run/castrum-kubelet, /run/castrum-pod-network
        ]
