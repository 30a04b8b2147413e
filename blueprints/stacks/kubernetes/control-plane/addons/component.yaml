# No component that pods need may require this one. An admission webhook can refuse its writes until the webhook's own pod
# runs. Those components retry until their RBAC objects exist.
category: cluster-management
description: Applies the API objects that the other components need.
roles: [master]
requires: [api-proxy, castrum-kube, kube-apiserver]
credentials:
  trust: [api]
  onRenewal: reload
  certificates:
    # This component creates the RBAC objects, so its own rights cannot come from them.
    client: {authority: api, commonName: "castrum:addons", organizations: ["system:masters"], usages: [client]}
config:
  kubeconfig: programs/castrum-kube/apply-kubeconfig.hbs
  objects.yaml: control-plane/addons/objects.yaml.hbs
unit: programs/castrum-kube/apply.service.hbs
checks:
  - name: applied
    description: All objects exist.
    assert:
      statusFile: "/run/castrum-{{component}}/status"
