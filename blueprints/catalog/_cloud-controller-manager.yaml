{{- /*
Runs a cloud controller manager on every master. A chart links to this file, and defines the template `cloudConfig`.
*/ -}}
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ .Chart.Name }}}
data:
  config: {{ include "cloudConfig" . | quote }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ .Chart.Name }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ .Chart.Name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ .Chart.Name }}}
      annotations: {checksum/config: {{ include "cloudConfig" . | sha256sum | quote }}}
    spec:
      serviceAccountName: {{ .Chart.Name }}
      priorityClassName: system-cluster-critical
      nodeSelector: {node-role.kubernetes.io/control-plane: ""}
      # The pod must start on a Node that is not initialized, and may have no pod network yet.
      tolerations: [{operator: Exists}]
      hostNetwork: true
      containers:
        - name: manager
          image: {{ .Values.image }}
          {{- with .Values.command }}
          command: {{ toJson . }}
          {{- end }}
          args:
            - --cloud-provider={{ .Values.cloudProvider }}
            - --cloud-config=/etc/cloud-provider/config
            - --cluster-name={{ .Values.clusterName }}
            - --controllers={{ join "," .Values.controllers }}
            - --configure-cloud-routes=false
            - --leader-elect
            - --bind-address=127.0.0.1
            - --secure-port=10258
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env: {{ toJson .Values.env }}
          readinessProbe:
            httpGet: {scheme: HTTPS, host: 127.0.0.1, port: 10258, path: /healthz}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: config, mountPath: /etc/cloud-provider, readOnly: true}]
      volumes: [{name: config, configMap: {name: {{ .Chart.Name }}}}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ .Chart.Name }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ .Chart.Name }}}
rules:
  - {apiGroups: [""], resources: [nodes, services], verbs: [get, list, watch, patch, update]}
  - {apiGroups: [""], resources: [nodes/status, services/status], verbs: [patch, update]}
  - {apiGroups: ["", events.k8s.io], resources: [events], verbs: [create, patch, update]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ .Chart.Name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Chart.Name }}}
subjects: [{kind: ServiceAccount, name: {{ .Chart.Name }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ .Chart.Name }}, namespace: kube-system}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [cloud-controller-manager], verbs: [get, update]}
  - {apiGroups: [""], resources: [configmaps], verbs: [get, list, watch]}
  {{- if eq .Values.cloudProvider "gce" }}
  # For the ConfigMap `ingress-uid`, whose random id is part of the names of Google Cloud objects.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ .Chart.Name }}, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Chart.Name }}}
subjects: [{kind: ServiceAccount, name: {{ .Chart.Name }}, namespace: {{ .Release.Namespace }}}]
