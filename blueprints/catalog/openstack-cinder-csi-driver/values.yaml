driver: cinder.csi.openstack.org
images:
  driver: registry.k8s.io/provider-os/cinder-csi-plugin:v1.34.1
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.10.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
command: [/bin/cinder-csi-plugin]
env: []
controller:
  args:
    - --provide-node-service=false
    - --cloud-config=/etc/cloud-provider/config
    - --cluster=${site.clusterName}
# More volumes for the controller, such as a private CA.
extraVolumes: []
extraVolumeMounts: []
node:
  args: [--provide-controller-service=false]
  hostPaths: [/dev]
storageClass:
  name: cloud-disk
  parameters: {}
cloudConfig:
  global:
    region: ${site.region}
