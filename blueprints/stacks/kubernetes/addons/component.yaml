category: cluster-management
description: Applies the API objects that the other components need.
roles: [master]
requires: [api-proxy, kube-apiserver, kubectl]
credentials:
  trust: [api]
  certificates:
    # This task creates the RBAC objects, so its own rights cannot come from them.
    client: {authority: api, commonName: "castrum:addons", organizations: ["system:masters"], usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
  objects.yaml: addons/objects.yaml.hbs
task: common/apply.sh.hbs
