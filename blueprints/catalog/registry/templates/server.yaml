{{- /* The hash has a new salt in every render. In config.yaml, it would restart the pod on every upgrade. */}}
{{- $htpasswd := htpasswd .Values.username (.Values.password | default "") }}
{{ include "castrum.secret" (merge (dict "component" "auth" "data" (dict "htpasswd" $htpasswd)) .) }}
{{ include "castrum.service" (merge (dict "ports" (dict "http" 5000)) .) }}
{{ include "castrum.ingress" . }}
{{ include "castrum.statefulSet" . }}
        - {name: auth, secret: {secretName: {{ .Release.Name }}-auth}}
      containers:
        - name: registry
          command: [docker-registry, serve, /config/registry.yaml]
          ports: [{name: http, containerPort: 5000}]
          {{- include "castrum.probes" "tcpSocket: {port: http}" | nindent 10 }}
          {{- include "castrum.container" . | nindent 10 }}
            - {name: auth, mountPath: /auth}
