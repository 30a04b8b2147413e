apiVersion: v1
kind: Service
{{ include "castrum.metadata" . }}
spec:
  selector: {{- include "castrum.labels" . | nindent 4 }}
  ports:
    - {name: tcp, port: 514, targetPort: tcp, protocol: TCP}
    - {name: udp, port: 514, targetPort: udp, protocol: UDP}
{{ include "castrum.statefulSet" . }}
      containers:
        - name: rsyslog
          command: [sh, /config/start.sh]
          ports:
            - {name: tcp, containerPort: 5514, protocol: TCP}
            - {name: udp, containerPort: 5514, protocol: UDP}
          {{- include "castrum.probes" "tcpSocket: {port: tcp}" | nindent 10 }}
          {{- include "castrum.container" . | nindent 10 }}
