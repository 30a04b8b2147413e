{{ include "castrum.secret" (merge (dict "data" (dict
  "GITEA_URL" (printf "http://%s" (include "castrum.host" .))
  "GITEA_USER" "admin"
  "GITEA_PASSWORD" (required "`password` is not set" .Values.password)
)) .) }}
{{ include "castrum.configMap" . }}
