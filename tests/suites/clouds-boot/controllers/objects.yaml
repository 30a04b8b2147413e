# The objects as a controller manager and a CSI driver leave them.
apiVersion: v1
kind: Service
metadata: {name: shop, finalizers: [service.kubernetes.io/load-balancer-cleanup]}
spec: {type: LoadBalancer, ports: [{port: 80}]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: data, annotations: {pv.kubernetes.io/provisioned-by: ebs.csi.aws.com}}
spec:
  storageClassName: data
  persistentVolumeReclaimPolicy: Delete
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  csi: {driver: ebs.csi.aws.com, volumeHandle: disk-data}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: archive, annotations: {pv.kubernetes.io/provisioned-by: ebs.csi.aws.com}}
spec:
  storageClassName: archive
  persistentVolumeReclaimPolicy: Retain
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  csi: {driver: ebs.csi.aws.com, volumeHandle: disk-archive}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      # No driver could mount the volumes. The pod holds their claims even so.
      containers: [{name: main, image: "castrum.internal/system:1", command: [busybox, sleep, "3600"]}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: data, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
    - metadata: {name: archive}
      spec: {storageClassName: archive, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
