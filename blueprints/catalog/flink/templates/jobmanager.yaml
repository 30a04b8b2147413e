{{- $jobs := merge (dict "component" "jobmanager" "stateless" true "resources" .Values.jobManager.resources) . }}
apiVersion: v1
kind: Service
{{ include "castrum.metadata" . }}
spec:
  selector: {{- include "castrum.labels" $jobs | nindent 4 }}
  ports:
    - {name: http, port: 8081}
    - {name: rpc, port: 6123}
    - {name: blob, port: 6124}
{{ include "castrum.deployment" $jobs }}
      containers:
        - name: jobmanager
          command: [/config/flink, jobmanager]
          ports: [{name: http, containerPort: 8081}]
          {{- include "castrum.probes" "httpGet: {path: /overview, port: http}" | nindent 10 }}
          {{- include "castrum.container" $jobs | nindent 10 }}
  # Two job managers behind the Service would each lead a part of the task managers.
  strategy: {type: Recreate}
