{{- $values := .Values.taskManager }}
{{- $tasks := merge (dict "component" "taskmanager" "stateless" true "replicas" $values.replicas "resources" $values.resources) . }}
{{ include "castrum.deployment" $tasks }}
      containers:
        - name: taskmanager
          command: [/config/flink, taskmanager]
          args: {{ include "castrum.arguments" $values.jvmOptions }}
          env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
          ports: [{name: rpc, containerPort: 6122}]
          {{- include "castrum.probes" "tcpSocket: {port: rpc}" | nindent 10 }}
          {{- include "castrum.container" $tasks | nindent 10 }}
