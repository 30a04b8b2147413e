apiVersion: v1
kind: ConfigMap
metadata:
  name: cloud
data:
  clusterName: {{ .Values.clusterName }}
