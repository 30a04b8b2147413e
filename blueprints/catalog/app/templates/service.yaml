{{- with int .Values.port }}
{{ include "castrum.service" (merge (dict "ports" (dict "http" .)) $) }}
    {{- if ne . 80 }}
    - {name: http-default, port: 80, targetPort: http}
    {{- end }}
{{- else }}
{{- range list "host" "healthCheck" "metrics" }}
{{- if get $.Values . }}{{ fail (printf "`%s` needs a port: set `port`, or remove `%s`" . .) }}{{ end }}
{{- end }}
{{- end }}
{{ include "castrum.ingress" . }}
