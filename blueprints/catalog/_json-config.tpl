{{- /* The value `cloudConfig` as JSON. */ -}}
{{- define "cloudConfig" -}}
{{ toPrettyJson .Values.cloudConfig }}
{{- end -}}
