{{- $middlewares := .Values.middlewares | default list }}
{{- with .Values.password }}
{{- $login := merge (dict "component" "password") $ }}
{{- $middlewares = append $middlewares (include "castrum.name" $login) }}
{{ include "castrum.secret" (merge (dict "data" (dict "username" ($.Values.username | default "admin") "password" .)) $login) }}
type: kubernetes.io/basic-auth
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
{{ include "castrum.metadata" $login }}
spec:
  basicAuth: {secret: {{ include "castrum.name" $login | quote }}, removeHeader: true}
{{- end }}
{{ include "castrum.ingress" (merge (dict "middlewares" $middlewares) .) }}
