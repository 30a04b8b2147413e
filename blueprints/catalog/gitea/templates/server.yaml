{{ include "castrum.service" (merge (dict "ports" (dict "http" 80)) .) }}
{{ include "castrum.ingress" . }}
{{ include "castrum.statefulSet" (merge (dict "architecture" "amd64") .) }}
        - {name: certificates, emptyDir: {}}
      containers:
        - name: gitea
          command: [sh, /config/start.sh]
          envFrom: [{secretRef: {name: {{ .Release.Name | quote }}}}]
          env:
            - {name: GITEA_WORK_DIR, value: /tmp/gitea}
          ports: [{name: http, containerPort: 3000}]
          {{- include "castrum.probes" "httpGet: {path: /api/healthz, port: http}" | nindent 10 }}
          {{- include "castrum.container" . | nindent 10 }}
            - {name: certificates, mountPath: /etc/ssl/certs}
