{{ include "castrum.secret" (merge (dict "data" (dict
  "REGISTRY_HOST" (printf "%s:5000" (include "castrum.host" .))
  "REGISTRY_USERNAME" .Values.username
  "REGISTRY_PASSWORD" (required "`password` is not set" .Values.password)
)) .) }}
{{ include "castrum.configMap" . }}
