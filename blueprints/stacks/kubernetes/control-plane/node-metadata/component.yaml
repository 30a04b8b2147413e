category: container-orchestration
description: Sets the labels and taints of the blueprint on the Node objects.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
account: castrum-node-metadata
requirements: {memoryMiB: 16}
credentials:
  trust: [api]
  onRenewal: none
  certificates:
    client: {authority: api, commonName: "castrum:node-metadata", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
liveConfig:
  nodes.json: control-plane/node-metadata/nodes.json.hbs
unit: control-plane/node-metadata/unit.service.hbs
checks:
  - name: applied
    description: Every Node has its labels and taints.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
