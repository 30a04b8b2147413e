# An example app: two web servers behind an Ingress. Deploy it with `castrum kubectl -- apply -f FILE`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello
spec:
  replicas: 2
  selector:
    matchLabels: { app: hello }
  template:
    metadata:
      labels: { app: hello }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65535
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: hello }
      containers:
        - name: web
          # BusyBox. Every node has this image, so the app needs no registry.
          image: castrum.internal/system:1
          command:
            - /bin/sh
            - -c
            - |
              echo "hello from $HOSTNAME" >/www/index.html
              trap exit TERM
              busybox httpd -f -p 8080 -h /www &
              echo "listening on port 8080"
              wait
          ports:
            - { name: http, containerPort: 8080 }
          readinessProbe:
            httpGet: { port: http }
            periodSeconds: 2
            timeoutSeconds: 5
          # Keeps serving until all nodes have stopped sending requests to this pod.
          lifecycle:
            preStop:
              sleep: { seconds: 10 }
          resources:
            requests: { cpu: 10m, memory: 16Mi }
            limits: { memory: 64Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: www, mountPath: /www }
      volumes:
        - { name: www, emptyDir: {} }
---
apiVersion: v1
kind: Service
metadata:
  name: hello
spec:
  selector: { app: hello }
  ports:
    - { name: http, port: 80, targetPort: http }
---
# Without a `host`, the rule matches every request to a public agent.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: hello
spec:
  rules:
    - http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: hello, port: { name: http } }
