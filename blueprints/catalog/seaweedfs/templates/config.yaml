{{ include "castrum.secret" (merge (dict "data" (dict
  "AWS_ENDPOINT_URL" (printf "http://%s:8333" (include "castrum.host" .))
  "AWS_REGION" "us-east-1"
  "AWS_ACCESS_KEY_ID" (required "`accessKey` is not set" .Values.accessKey)
  "AWS_SECRET_ACCESS_KEY" (required "`secretKey` is not set" .Values.secretKey)
)) .) }}
{{ include "castrum.secret" (merge (dict "component" "node" "data" (dict
  "PEER_SECRET" (required "`peerSecret` is not set" .Values.peerSecret)
)) .) }}
{{ include "castrum.configMap" . }}
