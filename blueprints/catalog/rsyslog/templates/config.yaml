{{ include "castrum.secret" (merge (dict "data" (dict "SYSLOG_HOST" (include "castrum.host" .) "SYSLOG_PORT" 514)) .) }}
{{ include "castrum.configMap" . }}
