apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: {{ .Values.driver }}}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: {{ .Values.storageClass.name }}}
provisioner: {{ .Values.driver }}
parameters: {{ toJson .Values.storageClass.parameters }}
# A disk cannot change zones, so the scheduler chooses the node first.
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
