driver: disk.csi.azure.com
images:
  driver: mcr.microsoft.com/oss/v2/kubernetes-csi/azuredisk-csi:v1.34.5
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.10.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
env: [{name: AZURE_CREDENTIAL_FILE, value: /etc/cloud-provider/config}]
controller:
  args: [--allow-empty-cloud-config=false]
node:
  args: [--nodeid=$(NODE_NAME), --remove-not-ready-taint=false]
  hostPaths: [/dev, /sys/bus/scsi/devices, /sys/class]
  # The configuration contains no credentials.
  mountConfig: true
storageClass:
  name: cloud-disk
  parameters:
    skuName: Premium_LRS
    tags: kubernetes-cluster=${site.clusterName}
cloudConfig:
  cloud: AzurePublicCloud
  subscriptionId: ${site.subscription}
  resourceGroup: ${site.resourceGroup}
  location: ${site.region}
  vmType: standard
  useManagedIdentityExtension: true
  # A node without an identity can read its zone and size only from the metadata service.
  useInstanceMetadata: true
