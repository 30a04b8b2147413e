{{ include "workload.config" . }}
