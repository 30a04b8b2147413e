driver: pd.csi.storage.gke.io
images:
  driver: registry.k8s.io/cloud-provider-gcp/gcp-compute-persistent-disk-csi-driver:v1.26.0
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.10.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
command: [/gce-pd-csi-driver]
env: []
controller:
  args:
    - --run-node-service=false
    - --extra-labels=kubernetes-cluster=${site.clusterName}
node:
  args: [--run-controller-service=false, --node-name=$(NODE_NAME)]
  # The driver runs `udevadm` to repair the links in /dev/disk/by-id.
  hostPaths: [/dev, /sys, /etc/udev, /lib/udev, /run/udev]
storageClass:
  name: cloud-disk
  parameters: {type: pd-balanced}
