{{ include "castrum.secret" (merge (dict "data" (dict
  "VICTORIA_METRICS_URL" (printf "http://%s:8428" (include "castrum.host" .))
  "VICTORIA_METRICS_USER" "admin"
  "VICTORIA_METRICS_PASSWORD" (required "`password` is not set" .Values.password)
)) .) }}
{{ include "castrum.configMap" . }}
