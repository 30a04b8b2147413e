category: container-orchestration
description: Restarts the kubelet if its Node was deleted, so that it registers again.
roles: [master, agent, public-agent]
requires: [api-proxy, castrum-kube, kube-apiserver]
ports:
  - {number: 6449, protocol: tcp, from: node, purpose: the readiness of the Node for load balancers}
requirements: {memoryMiB: 8}
credentials:
  trust: [api]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:node-registration", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: control-plane/node-registration/unit.service.hbs
checks:
  - name: exists
    description: The Node exists.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
