{{- $password := required "`password` is not set" .Values.password }}
{{ include "castrum.secret" (merge (dict "data" (dict
  "NATS_USER" "app"
  "NATS_PASSWORD" $password
  "NATS_URL" (printf "nats://app:%s@%s:4222" (include "castrum.urlEncode" $password) (include "castrum.host" .))
)) .) }}
{{- /* NATS parses a variable as configuration, so an unquoted password that starts with a digit can be a syntax error. */}}
{{ include "castrum.secret" (merge (dict "component" "server" "data" (dict "QUOTED_PASSWORD" (quote $password))) .) }}
{{ include "castrum.configMap" . }}
