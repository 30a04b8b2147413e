{{ include "castrum.service" (merge (dict "ports" (dict "nats" 4222)) .) }}
{{ include "castrum.statefulSet" . }}
      containers:
        - name: nats
          command: [nats-server, --config, /config/nats.conf]
          envFrom: [{secretRef: {name: {{ .Release.Name }}-server}}]
          ports: [{name: nats, containerPort: 4222}]
          {{- include "castrum.probes" "tcpSocket: {port: nats}" | nindent 10 }}
          {{- include "castrum.container" . | nindent 10 }}
