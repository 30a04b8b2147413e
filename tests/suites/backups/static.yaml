# A volume of another provisioner than Castrum's. The kubelet mounts it for each pod, as it does a cloud disk.
apiVersion: v1
kind: PersistentVolume
metadata: {name: static}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  local: {path: /srv/static}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [agents-1]}]}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-static-0, labels: {app: static}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: "", volumeName: static}
