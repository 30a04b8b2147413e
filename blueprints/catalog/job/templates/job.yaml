{{- define "job.spec" -}}
backoffLimit: {{ int .Values.retries }}
{{- with .Values.deadlineSeconds }}
activeDeadlineSeconds: {{ int . }}
{{- end }}
template: {{- include "workload.pod" (merge (dict "restartPolicy" "Never") .) | nindent 2 }}
{{- end }}

{{- /* Castrum writes this file. It has the release's `job` if that has done the same work, and else the `number` of a new one. */}}
{{- $run := .Files.Get "run.json" | default "{}" | fromJson }}
{{- if .Values.schedule }}
apiVersion: batch/v1
kind: CronJob
{{ include "castrum.metadata" . }}
spec:
  schedule: {{ quote .Values.schedule }}
  timeZone: {{ .Values.timeZone | default "Etc/UTC" | quote }}
  concurrencyPolicy: {{ .Values.concurrency | default "Forbid" }}
  jobTemplate:
    metadata:
      labels: {{- include "castrum.labels" . | nindent 8 }}
    spec: {{- include "job.spec" . | nindent 6 }}
{{- else if $run.job }}
{{- /* Helm deletes this phrase from a template's output. A Job has it only within double quotes. */}}
{{ replace "<no value>" `\u003cno value>` $run.job }}
{{- else }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-{{ $run.number | default .Release.Revision | int }}
  labels: {{- include "castrum.labels" . | nindent 4 }}
spec: {{- include "job.spec" . | nindent 2 }}
{{- end }}
