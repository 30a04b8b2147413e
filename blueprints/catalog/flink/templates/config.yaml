{{ include "castrum.secret" (merge (dict "data" (dict
  "FLINK_REST_URL" (printf "http://%s:8081" (include "castrum.host" .))
)) .) }}
{{ include "castrum.configMap" . }}
