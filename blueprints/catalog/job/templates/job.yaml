{{- define "job.spec" -}}
backoffLimit: {{ int .Values.retries }}
{{- with .Values.deadlineSeconds }}
activeDeadlineSeconds: {{ int . }}
{{- end }}
template: {{- include "workload.pod" (merge (dict "restartPolicy" "Never") .) | nindent 2 }}
{{- end }}

{{- $spec := include "job.spec" . }}
apiVersion: batch/v1
{{- if .Values.schedule }}
kind: CronJob
{{ include "castrum.metadata" . }}
spec:
  schedule: {{ quote .Values.schedule }}
  timeZone: {{ .Values.timeZone | default "Etc/UTC" | quote }}
  concurrencyPolicy: {{ .Values.concurrency | default "Forbid" }}
  jobTemplate:
    metadata:
      labels: {{- include "castrum.labels" . | nindent 8 }}
    spec: {{- $spec | nindent 6 }}
{{- else }}
kind: Job
metadata:
  # A Job is immutable. A changed spec, secret or file gives a new name, and so a new run.
  name: {{ .Release.Name }}-{{ sha256sum $spec | trunc 8 }}
  labels: {{- include "castrum.labels" . | nindent 4 }}
spec: {{- $spec | nindent 2 }}
{{- end }}
