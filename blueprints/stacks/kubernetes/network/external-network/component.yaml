category: networking
description: With another network provider, routes the range of Services, and keeps pods from the cloud's metadata service.
roles: [master, agent, public-agent]
requires: [castrum-kube, netfilter]
enabledBy: "!pod-network.backend"
# kube-proxy's rules must also see the packets between the pods on one bridge.
modules: [br_netfilter]
sysctls:
  net.bridge.bridge-nf-call-iptables: 1
requirements: {memoryMiB: 8}
unit: network/external-network/unit.service.hbs
restartOn: {nodeCertificate: false}
checks:
  - name: programmed
    description: The route and the rules exist.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
