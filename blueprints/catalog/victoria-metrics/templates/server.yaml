{{ include "castrum.service" (merge (dict "ports" (dict "http" 8428)) .) }}
{{ include "castrum.ingress" . }}
{{ include "castrum.statefulSet" (merge (dict "serviceAccount" true) .) }}
      containers:
        - name: victoria-metrics
          command:
            - victoria-metrics
            - -storageDataPath=/data
            - -retentionPeriod={{ .Values.retention }}
            # VictoriaMetrics expands `%{NAME}` itself, so the password is not in the process's arguments.
            - -httpAuth.username=%{VICTORIA_METRICS_USER}
            - -httpAuth.password=%{VICTORIA_METRICS_PASSWORD}
            - -promscrape.config=/config/scrape.yaml
            - -promscrape.kubernetesSDCheckInterval=5s
            # Discovery yields one target for each container port, and the `port` annotation makes them equal.
            - -promscrape.suppressDuplicateScrapeTargetErrors
          envFrom: [{secretRef: {name: {{ .Release.Name | quote }}}}]
          ports: [{name: http, containerPort: 8428}]
          {{- include "castrum.probes" "httpGet: {path: /health, port: http}" | nindent 10 }}
          {{- include "castrum.container" . | nindent 10 }}
