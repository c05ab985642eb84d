# Unit tests of the alert rules that span hours or days. Evaluating those every minute would take too long.
rule_files: [../../../../../deploy/monitoring/alerts.yaml]
evaluation_interval: 1h
tests:
  - name: damage is reported for a day
    interval: 1h
    input_series:
      - {series: 'flotilla_blobs_damaged_total{instance="bad"}', values: '0 1x30'}
      - {series: 'flotilla_blobs_damaged_total{instance="earlier"}', values: '3x30'}
    promql_expr_test:
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing", alertname!="FlotillaMetricsMissing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="FlotillaBlobsDamaged", instance="bad"}', value: 1}
      - expr: *firing
        eval_time: 23h
        exp_samples:
          - {labels: '{alertname="FlotillaBlobsDamaged", instance="bad"}', value: 1}
      - {expr: *firing, eval_time: 26h, exp_samples: []}

  - name: blobs are misplaced for longer than a rebalance
    interval: 1h
    input_series:
      - {series: 'flotilla_blobs_misplaced{instance="bad"}', values: '9x6'}
      - {series: 'flotilla_blobs_misplaced{instance="rebalancing"}', values: '9x4 0 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5h, exp_samples: []}
      - expr: *firing
        eval_time: 6h
        exp_samples:
          - {labels: '{alertname="FlotillaBlobsMisplaced", instance="bad"}', value: 1}

  - name: no scrub ends within two weeks
    interval: 1h
    input_series:
      - {series: 'flotilla_scrub_verified_timestamp_seconds{instance="stuck"}', values: '1x340'}
      - {series: 'flotilla_scrub_verified_timestamp_seconds{instance="never"}', values: '0x340'}
      - {series: 'flotilla_scrub_verified_timestamp_seconds{instance="new"}', values: '_x100 0x240'}
      - {series: 'flotilla_scrub_verified_timestamp_seconds{instance="fine"}', values: '0x99 1x199 604800x40'}
    promql_expr_test:
      - {expr: *firing, eval_time: 335h, exp_samples: []}
      - expr: *firing
        eval_time: 337h
        exp_samples:
          - {labels: '{alertname="FlotillaScrubOverdue", instance="stuck"}', value: 1}
          - {labels: '{alertname="FlotillaScrubOverdue", instance="never"}', value: 1}

  - name: an outside timer stops making backups
    interval: 1d
    input_series:
      - {series: 'flotilla_backup_last_good_timestamp_seconds{job="stopped"}', values: '0+86400x6 518400x3'}
      - {series: 'flotilla_backup_last_good_timestamp_seconds{job="daily"}', values: '0+86400x10'}
      - {series: 'flotilla_backup_last_good_timestamp_seconds{job="by-hand"}', values: '0 80000 90000x8'}
      - {series: 'flotilla_backup_last_good_timestamp_seconds{job="never"}', values: '0x10'}
      - {series: 'flotilla_backup_last_good_timestamp_seconds{job="scheduled"}', values: '0+86400x6 518400x3'}
      - {series: 'flotilla_backup_interval_seconds{job="stopped"}', values: '0x10'}
      - {series: 'flotilla_backup_interval_seconds{job="daily"}', values: '0x10'}
      - {series: 'flotilla_backup_interval_seconds{job="by-hand"}', values: '0x10'}
      - {series: 'flotilla_backup_interval_seconds{job="never"}', values: '0x10'}
      - {series: 'flotilla_backup_interval_seconds{job="scheduled"}', values: '604800x10'}
    promql_expr_test:
      - expr: &by_job count by (alertname, job) (ALERTS{alertstate="firing", alertname!="FlotillaMetricsMissing"})
        eval_time: 8d
        exp_samples: []
      - expr: *by_job
        eval_time: 9d
        exp_samples:
          - {labels: '{alertname="FlotillaBackupsStopped", job="stopped"}', value: 1}
