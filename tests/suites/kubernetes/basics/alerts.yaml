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

  # The status is missing for 20 minutes, is renewed for 20, and then stays as it is.
  - interval: 1m
    input_series:
      - {series: 'up{job="cluster"}', values: 1+0x80}
      - {series: castrum_backup_status_timestamp_seconds, values: _x20 1200+60x20 2400+0x40}
    promql_expr_test:
      - {expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 18m, exp_samples: &stale [{labels: '{alertname="BackupStatusStale"}', value: 1}]}
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - {expr: *firing, eval_time: 75m, exp_samples: *stale}

  - interval: 1m
    input_series:
      - {series: 'castrum_backup_problem{kind="backup-failed",subject="shop/db",message="cause 1"}', values: 1+0x2}
      - {series: 'castrum_backup_problem{kind="backup-overdue",subject="shop/db",message="cause 2"}', values: 1+0x2}
      - {series: 'castrum_backup_problem{kind="backup-inconsistent",subject="shop/db",message="cause 3"}', values: 1+0x2}
      - {series: 'castrum_backup_problem{kind="invalid-annotation",subject="shop/db",message="cause 4"}', values: 1+0x2}
      - {series: 'castrum_backup_problem{kind="verification-failed",subject="shop/db",message="cause 5"}', values: 1+0x2}
      - {series: 'castrum_backup_problem{kind="not-verified",subject="shop/db",message="cause 6"}', values: 1+0x2}
      - {series: 'castrum_backup_problem{kind="restore-unfinished",subject="shop/db",message="cause 7"}', values: 1+0x2}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="BackupFailed"}', value: 1}
          - {labels: '{alertname="BackupOverdue"}', value: 1}
          - {labels: '{alertname="BackupInconsistent"}', value: 1}
          - {labels: '{alertname="BackupAnnotationInvalid"}', value: 1}
          - {labels: '{alertname="BackupVerificationFailed"}', value: 1}
          - {labels: '{alertname="BackupNotVerified"}', value: 1}
          - {labels: '{alertname="RestoreUnfinished"}', value: 1}
    alert_rule_test:
      - alertname: BackupOverdue
        eval_time: 1m
        exp_alerts:
          - exp_labels: {kind: backup-overdue, subject: shop/db, severity: critical}
            exp_annotations:
              summary: A scheduled backup is missing. Run `castrum backup create`, which names any obstacle.
              description: "cause 2 "
