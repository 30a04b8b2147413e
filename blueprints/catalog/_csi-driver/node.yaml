{{- /* Formats and mounts disks on every node, without cloud credentials. */ -}}
{{- $name := printf "%s-node" .Chart.Name -}}
{{- $socketDir := printf "/var/lib/kubelet/plugins/%s" .Values.driver -}}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $name }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
      {{- if .Values.node.mountConfig }}
      annotations: {checksum/config: {{ include "cloudConfig" . | sha256sum | quote }}}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      # For the metadata service, which has the machine's id and zone.
      hostNetwork: true
      containers:
        - name: driver
          image: {{ .Values.images.driver }}
          {{- with .Values.command }}
          command: {{ toJson . }}
          {{- end }}
          args: {{ prepend .Values.node.args "--endpoint=unix:///csi/csi.sock" | toJson }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 40Mi}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            {{- range $index, $path := .Values.node.hostPaths }}
            - {name: host-{{ $index }}, mountPath: {{ $path }}}
            {{- end }}
            {{- if .Values.node.mountConfig }}
            - {name: config, mountPath: /etc/cloud-provider, readOnly: true}
            {{- end }}
        - name: registrar
          image: {{ .Values.images.registrar }}
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path={{ $socketDir }}/csi.sock]
          resources:
            requests: {cpu: 10m, memory: 20Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: {{ $socketDir }}, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        {{- range $index, $path := .Values.node.hostPaths }}
        - {name: host-{{ $index }}, hostPath: {path: {{ $path }}, type: Directory}}
        {{- end }}
        {{- if .Values.node.mountConfig }}
        - {name: config, secret: {secretName: {{ .Chart.Name }}}}
        {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $name }}}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
