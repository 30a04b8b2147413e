{{- $host := include "castrum.host" . }}
{{- $password := required "`password` is not set" .Values.password }}
{{ include "castrum.secret" (merge (dict "data" (dict
  "VALKEY_HOST" $host
  "VALKEY_PORT" 6379
  "VALKEY_PASSWORD" $password
  "REDISCLI_AUTH" $password
  "REDIS_URL" (printf "redis://default:%s@%s:6379" (include "castrum.urlEncode" $password) $host)
)) .) }}
{{ include "castrum.configMap" . }}
