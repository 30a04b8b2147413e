{{- /*
Creates, attaches and grows disks from the masters. A chart with the value `cloudConfig` defines a template of that name.
*/ -}}
{{- $name := printf "%s-controller" .Chart.Name -}}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $name }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
      {{- if .Values.cloudConfig }}
      annotations: {checksum/config: {{ include "cloudConfig" . | sha256sum | quote }}}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      priorityClassName: system-cluster-critical
      nodeSelector: {node-role.kubernetes.io/control-plane: ""}
      tolerations: [{operator: Exists}]
      # For the metadata service, which has the tokens of the master's identity.
      hostNetwork: true
      containers:
        - name: driver
          image: {{ .Values.images.driver }}
          {{- with .Values.command }}
          command: {{ toJson . }}
          {{- end }}
          args: {{ prepend .Values.controller.args "--endpoint=unix:///csi/csi.sock" | toJson }}
          env: {{ toJson .Values.env }}
          resources:
            requests: {cpu: 10m, memory: 40Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            {{- if .Values.cloudConfig }}
            - {name: config, mountPath: /etc/cloud-provider, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- range list "provisioner" "attacher" "resizer" }}
        - name: {{ . }}
          image: {{ get $.Values.images . }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=5m
            {{- if eq . "provisioner" }}
            - --default-fstype=ext4
            - --extra-create-metadata
            - --strict-topology
            {{- else if eq . "resizer" }}
            # Otherwise the resizer watches all pods.
            - --handle-volume-inuse-error=false
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 20Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        {{- if .Values.cloudConfig }}
        - {name: config, secret: {secretName: {{ .Chart.Name }}}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- if .Values.cloudConfig }}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ .Chart.Name }}}
data:
  config: {{ include "cloudConfig" . | b64enc }}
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
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, update, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch, update]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes, storageclasses, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
