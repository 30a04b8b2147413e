global:
  scrape_interval: {{ .Values.scrapeInterval }}
scrape_configs:
  - job_name: pods
    follow_redirects: false
    kubernetes_sd_configs:
      - role: pod
        namespaces:
          names: {{ .Values.namespaces | default (list .Release.Namespace) | toJson }}
    relabel_configs:
      - action: keep
        source_labels:
          - __meta_kubernetes_pod_annotation_prometheus_io_scrape
          - __meta_kubernetes_pod_phase
          - __meta_kubernetes_pod_container_init
        regex: true;Running;false
      - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
        regex: (.+);(\d+)
        replacement: $1:$2
        target_label: __address__
      - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_path]
        regex: (.+)
        target_label: __metrics_path__
      - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
      - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
      - {source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_instance], target_label: release}
