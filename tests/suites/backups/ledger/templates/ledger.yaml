{{- range .Values.nodes }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: "ledger-{{ . }}"}
spec:
  selector: {matchLabels: {ledger: "{{ . }}"}}
  template:
    metadata: {labels: {ledger: "{{ . }}"}}
    spec:
      nodeSelector: {castrum.internal/node: "{{ . }}"}
      securityContext: {runAsUser: 10001, runAsGroup: 10001}
      terminationGracePeriodSeconds: 1
      volumes: [{name: tmp, emptyDir: {}}]
      containers:
        - name: main
          image: {{ quote $.Values.image }}
          command: [sh, -c, {{ $.Files.Get "write.sh" | toJson }}]
          workingDir: /data
          env:
            - {name: PATH, value: "/usr/lib/postgresql/17/bin:/usr/bin"}
            - {name: PGHOST, value: /tmp}
            - {name: PGUSER, value: postgres}
          readinessProbe: {exec: {command: [pg_isready]}, periodSeconds: 3, timeoutSeconds: 20}
          volumeMounts: [{name: data, mountPath: /data}, {name: tmp, mountPath: /tmp}]
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
{{- end }}
