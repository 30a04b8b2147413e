{{- $master := merge (dict "component" "master") . -}}
apiVersion: v1
kind: Service
{{ include "castrum.metadata" . }}
spec:
  selector: {{- include "castrum.labels" $master | nindent 4 }}
  ports:
    - {name: http, port: 80, targetPort: http}
    - {name: workers, port: 9989, targetPort: workers}
{{ include "castrum.ingress" . }}
{{ include "castrum.statefulSet" $master }}
        - {name: settings, secret: {secretName: {{ include "castrum.name" $master | quote }}}}
        - {name: certificates, emptyDir: {}}
      containers:
        - name: master
          command: [sh, /config/start.sh, master]
          ports: [{name: http, containerPort: 8010}, {name: workers, containerPort: 9989}]
          {{- include "castrum.probes" "httpGet: {path: /healthz, port: http}" | nindent 10 }}
          {{- include "castrum.container" . | nindent 10 }}
            - {name: settings, mountPath: /settings}
            - {name: certificates, mountPath: /etc/ssl/certs}
