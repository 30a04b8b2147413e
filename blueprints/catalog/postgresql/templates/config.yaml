{{- $host := include "castrum.host" . }}
{{- $password := required "`password` is not set" .Values.password }}
{{ include "castrum.secret" (merge (dict "data" (dict
  "PGHOST" $host
  "PGPORT" 5432
  "PGUSER" "app"
  "PGPASSWORD" $password
  "PGDATABASE" "app"
  "DATABASE_URL" (printf "postgresql://app:%s@%s:5432/app" (include "castrum.urlEncode" $password) $host)
)) .) }}
{{ include "castrum.configMap" . }}
