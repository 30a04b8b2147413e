{{- $node := merge (dict "component" "node") . }}
{{- $name := include "castrum.name" $node }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if ne (int .spec.replicas) (int $.Values.replicas) }}
{{- fail (printf "`replicas` cannot change after the installation: set it to %d, or copy the objects to a new release" (int .spec.replicas)) }}
{{- end }}
{{- end }}
{{ include "castrum.service" (merge (dict "ports" (dict "http" 8333)) .) }}
{{ include "castrum.service" (merge (dict "ports" (dict "http" 8333) "headless" true) $node) }}
{{ include "castrum.ingress" . }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "castrum.metadata" $node }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "castrum.labels" $node | nindent 6 }}
{{- $annotations := dict "castrum.internal/backup-group" .Release.Name }}
{{ include "castrum.statefulSet" (merge (dict "annotations" $annotations "replicas" .Values.replicas "spread" true "architecture" "amd64") $node) }}
      initContainers:
        - name: certificate
          command: [sh, -eu, /config/certificate.sh]
          envFrom: [{secretRef: {name: {{ $name | quote }}}}]
          {{- include "castrum.container" . | nindent 10 }}
        # As a sidecar, etcd stops after the filer.
        - name: etcd
          restartPolicy: Always
          command: [sh, -eu, /config/etcd.sh]
          {{- include "castrum.container" (merge (dict "resources" .Values.etcdResources) .) | nindent 10 }}
      containers:
        - name: seaweedfs
          command: [sh, -eu, /config/weed.sh]
          envFrom: [{secretRef: {name: {{ .Release.Name | quote }}}}]
          ports: [{name: http, containerPort: 8333}]
          {{- include "castrum.probes" "httpGet: {path: /healthz, port: http}" | nindent 10 }}
          {{- include "castrum.container" . | nindent 10 }}
