domain={{ .Release.Name }}-node.{{ .Release.Namespace }}.svc.cluster.local
self=$HOSTNAME.$domain
pods="{{ range until (int .Values.replicas) }} {{ $.Release.Name }}-node-{{ . }}{{ end }}"
