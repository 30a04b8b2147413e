controller:
  region: ${site.region}
  k8sTagClusterId: ${site.clusterName}
  # Only the masters have the identity.
  nodeSelector: {node-role.kubernetes.io/control-plane: ""}
  tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}]
  # The budget would block the drain of a single master.
  podDisruptionBudget: {enabled: false}
node:
  enableWindows: false
  # Otherwise every node could edit all Nodes.
  serviceAccount: {disableMutation: true}
helmTester: {enabled: false}
storageClasses:
  - name: cloud-disk
    volumeBindingMode: WaitForFirstConsumer
    allowVolumeExpansion: true
    parameters: {type: gp3, encrypted: "true"}
