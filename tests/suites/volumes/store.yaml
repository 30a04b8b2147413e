# A pod with two volumes. It does not stop while `/control/hold` exists, and is not ready while `/control/unready` does.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  selector: {matchLabels: {app: store}}
  template:
    metadata: {labels: {app: store}}
    spec:
      terminationGracePeriodSeconds: 600
      containers:
        - name: main
          image: castrum.internal/system:1
          command:
            - sh
            - -c
            - |
              trap 'while [ -e /control/hold ]; do busybox sleep 0.2; done; exit' TERM
              catatonit -P &
              wait
          readinessProbe: {exec: {command: [sh, -c, "[ ! -e /control/unready ]"]}, periodSeconds: 3, timeoutSeconds: 20}
          volumeMounts: [{name: files, mountPath: /files}, {name: control, mountPath: /control}]
  volumeClaimTemplates:
    - {metadata: {name: files}, spec: {accessModes: [ReadWriteOncePod], resources: {requests: {storage: 1Gi}}}}
    - {metadata: {name: control}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
