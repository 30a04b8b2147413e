{{- with int .Values.port }}
{{ include "castrum.service" (merge (dict "ports" (dict "http" .)) $) }}
    {{- if ne . 80 }}
    - {name: http-default, port: 80, targetPort: http}
    {{- end }}
{{- end }}
