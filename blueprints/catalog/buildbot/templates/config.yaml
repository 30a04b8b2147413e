{{- $host := include "castrum.host" . }}
{{- $password := required "`password` is not set" .Values.password }}
{{- $webhookPassword := required "`webhookPassword` is not set" .Values.webhookPassword }}
{{- $workerPassword := required "`workerPassword` is not set" .Values.workerPassword }}
{{- $settings := pick .Values "repositories" "pollSeconds" "password" "webhookPassword" "workerPassword" }}
{{ include "castrum.secret" (merge (dict "data" (dict
  "BUILDBOT_URL" (printf "http://%s" $host)
  "BUILDBOT_USER" "admin"
  "BUILDBOT_PASSWORD" $password
  "BUILDBOT_WEBHOOK_URL" (printf "http://webhook:%s@%s/change_hook/poller" (include "castrum.urlEncode" $webhookPassword) $host)
)) .) }}
{{ include "castrum.secret" (merge (dict "component" "master" "data" (dict "settings.json" (toJson $settings))) .) }}
{{ include "castrum.secret" (merge (dict "component" "worker" "data" (dict "WORKER_PASSWORD" $workerPassword)) .) }}
{{ include "castrum.configMap" . }}
