# With guards.yaml, the API rejects all of these objects but the last two.
apiVersion: v1
kind: ConfigMap
metadata: {name: by-policy}
data: {key: value}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: by-webhook, labels: {webhook: wanted}}
---
apiVersion: v1
kind: Service
metadata: {name: by-quota}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: Bad_Name}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: unknown-field}
date: {key: value}
---
apiVersion: batch/v1beta1
kind: CronJob
metadata: {name: removed-version}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: runner}
---
apiVersion: v1
kind: Pod
metadata: {name: accepted}
spec: {serviceAccountName: runner, containers: [{name: main, image: "castrum.internal/system:1"}]}
