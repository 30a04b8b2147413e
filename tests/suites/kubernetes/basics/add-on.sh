# Writes the chart `upstream/exporter`, which needs the host's port 9100, and the add-on `exporter` that refers to it.
mkdir -p upstream/exporter/templates exporter
echo '{apiVersion: v2, name: exporter, version: 1.0.0}' | tee upstream/exporter/Chart.yaml >exporter/Chart.yaml
cat >upstream/exporter/templates/daemon.yaml <<'YAML'
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: exporter}
spec:
  selector: {matchLabels: {app: exporter}}
  template:
    metadata: {labels: {app: exporter}}
    spec:
      hostNetwork: true
      tolerations: [{operator: Exists}]
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: castrum.internal/system:1
          command: [sh, -c, "cd /dev/shm; echo {{ .Values.page }} >index.html; exec busybox httpd -f -p 9100"]
YAML
echo 'page: from the add-on' >exporter/values.yaml
cat >exporter/castrum.yaml <<'YAML'
addOn:
  repository: ./upstream
  namespace: monitoring
  security: {level: privileged, placement: any}
  settings: {load-balancer: {enabled: false}}
  ports: [{number: 9100, protocol: tcp, from: cluster, purpose: metrics}]
  kernelModules: [veth]
YAML
