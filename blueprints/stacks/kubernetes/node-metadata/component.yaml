category: container-orchestration
description: Sets the labels and taints of the blueprint on the Node objects.
roles: [master]
requires: [addons, api-proxy, kubectl]
account: castrum-node-metadata
requirements: {memoryMiB: 48}
credentials:
  trust: [api]
  certificates:
    client: {authority: api, commonName: "castrum:node-metadata", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
  nodes.sh: node-metadata/nodes.sh.hbs
liveConfig:
  nodes: node-metadata/nodes.hbs
unit: node-metadata/unit.service.hbs
