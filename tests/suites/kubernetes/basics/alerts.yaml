# For `promtool test rules`: the alerts whose cause takes too long to arise in a test cluster.
rule_files: [rules.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'node_cpu_seconds_total{node="busy",cpu="0",mode="idle"}', values: 0+3x20}
      - {series: 'node_cpu_seconds_total{node="half",cpu="0",mode="idle"}', values: 0+0x20}
      - {series: 'node_cpu_seconds_total{node="half",cpu="1",mode="idle"}', values: 0+60x20}
      # In 20 and in 22 days.
      - {series: 'castrum_certificate_expiry_timestamp_seconds{node="soon"}', values: 1728000+0x20}
      - {series: 'castrum_certificate_expiry_timestamp_seconds{node="later"}', values: 1900800+0x20}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="NodeCpuHigh",node="busy"}', value: 1}
          - {labels: '{alertname="CertificateExpiresSoon",node="soon"}', value: 1}
