{{- $replicas := int .Values.replicas }}
apiVersion: apps/v1
kind: Deployment
{{ include "castrum.metadata" . }}
spec:
  replicas: {{ $replicas }}
  {{- if not .Values.port }}
  # Without a probe, a container that crashes at once would count as available.
  minReadySeconds: 5
  {{- end }}
  {{- if .Values.volume }}
  strategy: {type: Recreate}
  {{- else }}
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}}
  {{- end }}
  selector:
    matchLabels: {{- include "castrum.labels" . | nindent 6 }}
  template: {{- include "workload.pod" (merge (dict "restartPolicy" "Always" "spread" true) .) | nindent 4 }}
          {{- with .Values.port }}
          ports: [{name: http, containerPort: {{ int . }}}]
          {{- $probe := "tcpSocket: {port: http}" }}
          {{- with $.Values.healthCheck }}{{ $probe = printf "httpGet: {port: http, path: %s}" (toJson .) }}{{ end }}
          {{- include "castrum.probes" $probe | nindent 10 }}
          {{- if not $.Values.volume }}
          # Keeps serving until all nodes have stopped sending requests to this pod.
          lifecycle: {preStop: {sleep: {seconds: 10}}}
          {{- end }}
          {{- end }}
{{- if gt $replicas 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "castrum.metadata" . }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "castrum.labels" . | nindent 6 }}
{{- end }}
{{- with .Values.volume }}
---
apiVersion: v1
kind: PersistentVolumeClaim
{{ include "castrum.metadata" $ }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ quote .size }}}
{{- end }}
