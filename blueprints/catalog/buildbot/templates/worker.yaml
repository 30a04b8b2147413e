{{- /* Builds run in a pod of their own, so that they cannot read the master's passwords or database. */ -}}
{{- $worker := merge (dict "component" "worker" "stateless" true "image" .Values.workerImage "resources" .Values.workerResources) . -}}
{{ include "castrum.deployment" $worker }}
        - {name: certificates, emptyDir: {}}
      containers:
        - name: worker
          command: [sh, /config/start.sh, worker]
          envFrom: [{secretRef: {name: {{ include "castrum.name" $worker | quote }}}}]
          {{- include "castrum.container" $worker | nindent 10 }}
          {{- if not .Values.workerImage }}
            - {name: certificates, mountPath: /etc/ssl/certs}
          {{- end }}
