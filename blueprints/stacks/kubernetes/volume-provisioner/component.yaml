category: storage
description: Creates a local PersistentVolume for each claim, on the node of its first pod.
roles: [master]
enabledBy: local-volumes.enabled
requires: [api-proxy, castrum-kube, kube-apiserver]
account: castrum-volume-provisioner
requirements: {memoryMiB: 16}
credentials:
  trust: [api]
  certificates:
    client: {authority: api, commonName: "castrum:volume-provisioner", usages: [client]}
config:
  kubeconfig: common/kubeconfig.hbs
unit: volume-provisioner/unit.service.hbs
checks:
  - name: reconciled
    description: The provisioner watches the claims, and every Node has the labels of its volumes.
    assert:
      exec: ["{{components.castrum-kube.store}}/bin/castrum-kube", check, "/run/castrum-{{component}}/status"]
