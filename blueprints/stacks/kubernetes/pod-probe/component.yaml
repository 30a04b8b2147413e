category: networking
description: Verifies with a pod on each node that workloads can run and communicate.
roles: [master, agent, public-agent]
requires: [coredns, kube-controller-manager, kube-proxy, kube-scheduler, kubelet, pod-network]
enabledBy: pod-network.backend
checks:
  - name: pod
    description: A pod on this node resolves and reaches a Service and, on a worker, reaches a pod on another node.
    every: 30
    timeout: 15
    assert:
      # The Service at this address forwards to the node's own pod. An agent always has a master as its peer.
      http:
        url: >-
          http://{{cidrhost components.kube-apiserver.settings.serviceCidr 9}}/cgi-bin/check?peers={{#if (ne node.role
          "master")}}required{{else}}{{#if node.schedulable}}optional{{else}}ignored{{/if}}{{/if}}
