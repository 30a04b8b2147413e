{{- /* The templates that `app` and `job` share. */ -}}

{{- define "workload.config" -}}
{{- with .Values.secrets }}
{{ include "castrum.secret" (merge (dict "data" .) $) }}
{{- end }}
{{- with .Values.files }}
---
apiVersion: v1
kind: ConfigMap
{{ include "castrum.metadata" $ }}
data:
  {{- range $path, $content := . }}
  {{ include "workload.fileKey" $path }}: {{ include "castrum.json" $content }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* Takes a path. The key of a ConfigMap cannot contain a slash. */ -}}
{{- define "workload.fileKey" -}}
file-{{ sha256sum . | trunc 12 }}
{{- end }}

{{- /*
An item of `env`, unless `name` has left the map `pending`. Kubernetes expands `$(NAME)` only from earlier items, so the
variables that the value refers to come first.
*/ -}}
{{- define "workload.variable" -}}
{{- if hasKey .pending .name }}
        {{- $value := get .pending .name }}
        {{- $_ := unset .pending .name }}
        {{- /* `toString` would write a small number with an exponent. */}}
        {{- $text := kindIs "string" $value | ternary $value (toJson $value) | include "castrum.escapeDollars" }}
        {{- range regexFindAll `\$\$|\$\([^)]*\)` $text -1 }}
        {{- include "workload.variable" (dict "name" (trimPrefix "$(" . | trimSuffix ")") "pending" $.pending) }}
        {{- end }}
        - {name: {{ quote .name }}, value: {{ include "castrum.json" $text }}}
{{- end }}
{{- end }}

{{- /* A pod template that ends inside its only container. Options: `restartPolicy`, `spread`. */ -}}
{{- define "workload.pod" -}}
{{- $user := int .Values.user -}}
metadata:
  labels: {{- include "castrum.labels" . | nindent 4 }}
  annotations:
    {{- /* The pods of a job are never restarted. */}}
    {{- if eq .restartPolicy "Always" }}
    checksum/config: {{ include "castrum.checksum" . | quote }}
    {{- end }}
    cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp
    {{- with (.Values.volume).backupCheck }}
    castrum.internal/backup-check: {{ include "castrum.json" . }}
    {{- end }}
    {{- with .Values.metrics }}
    prometheus.io/scrape: "true"
    prometheus.io/port: {{ int $.Values.port | quote }}
    prometheus.io/path: {{ .path | quote }}
    {{- end }}
spec:
  restartPolicy: {{ .restartPolicy }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with .Values.nodeSelector }}
  nodeSelector: {{ toJson . }}
  {{- end }}
  {{- with .Values.imagePullSecret }}
  imagePullSecrets: [{name: {{ quote . }}}]
  {{- end }}
  {{- if .spread }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      matchLabelKeys: [pod-template-hash]
      labelSelector:
        matchLabels: {{- include "castrum.labels" . | nindent 10 }}
  {{- end }}
  securityContext:
    runAsNonRoot: {{ ne $user 0 }}
    runAsUser: {{ $user }}
    runAsGroup: {{ $user }}
    {{- if $user }}
    fsGroup: {{ $user }}
    fsGroupChangePolicy: OnRootMismatch
    {{- end }}
    seccompProfile: {type: RuntimeDefault}
    {{- if and .Values.port (lt (int .Values.port) 1024) }}
    sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
    {{- end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- if .Values.volume }}
    - {name: data, persistentVolumeClaim: {claimName: {{ quote .Release.Name }}}}
    {{- end }}
    {{- with .Values.files }}
    - name: files
      configMap:
        name: {{ quote $.Release.Name }}
        items:
          {{- range $path, $content := . }}
          {{- $key := include "workload.fileKey" $path }}
          - {key: {{ $key }}, path: {{ $key }}, mode: {{ hasPrefix "#!" $content | ternary 0555 0444 }}}
          {{- end }}
    {{- end }}
  containers:
    - name: {{ .Chart.Name }}
      image: {{ quote .Values.image }}
      {{- with .Values.command }}
      command: {{ include "castrum.arguments" . }}
      {{- end }}
      {{- with .Values.args }}
      args: {{ include "castrum.arguments" . }}
      {{- end }}
      {{- with .Values.env }}
      env:
        {{- $pending := deepCopy . }}
        {{- range $name, $_ := . }}
        {{- include "workload.variable" (dict "name" $name "pending" $pending) }}
        {{- end }}
      {{- end }}
      {{- if or .Values.envFromSecrets .Values.secrets }}
      envFrom:
        {{- range .Values.envFromSecrets }}
        - secretRef: {name: {{ quote . }}}
        {{- end }}
        {{- if .Values.secrets }}
        - secretRef: {name: {{ quote .Release.Name }}}
        {{- end }}
      {{- end }}
      resources: {{ toJson .Values.resources }}
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: {{ .Values.readOnlyRoot }}
        capabilities:
          drop: [ALL]
          {{- if not $user }}
          {{- /* An image that starts as root usually prepares its files and then switches to another user. */}}
          add: [CHOWN, DAC_OVERRIDE, FOWNER, KILL, NET_BIND_SERVICE, SETGID, SETUID]
          {{- else if and .Values.port (lt (int .Values.port) 1024) }}
          {{- /* Linux refuses to run a program with this file capability unless the container may have it. */}}
          add: [NET_BIND_SERVICE]
          {{- end }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- with .Values.volume }}
        - {name: data, mountPath: {{ quote .mountPath }}}
        {{- end }}
        {{- range $path, $_ := .Values.files }}
        - {name: files, mountPath: {{ quote $path }}, subPath: {{ include "workload.fileKey" $path }}}
        {{- end }}
{{- end }}
