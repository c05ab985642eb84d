# Unit tests of the alert rules, for `promtool test rules`. Each check lists every alert that fires at that time, so the
# other instances show when a rule must stay quiet. `1x5` is six samples, and `0+1x5` counts from 0 to 5.
rule_files: [../../../../../deploy/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a node is down for five minutes, under either job name
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="static"}', values: '0x10'}
      - {series: 'up{job="cache-flotilla", namespace="cache", pod="cache-flotilla-0", instance="pod"}', values: '0x10'}
      - {series: 'up{job="flotilla", instance="restarted"}', values: '0x3 1x6'}
      - {series: 'up{job="postgres", instance="other"}', values: '0x10'}
    promql_expr_test:
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing", alertname!="FlotillaMetricsMissing"})
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeDown", instance="static"}', value: 1}
          - {labels: '{alertname="FlotillaNodeDown", instance="pod"}', value: 1}

  - name: the metrics of the last node disappear
    interval: 1m
    input_series:
      - {series: 'flotilla_raft_has_leader{instance="first"}', values: '1 stale'}
      - {series: 'flotilla_raft_has_leader{instance="last"}', values: '1x9 stale'}
    alert_rule_test:
      - {alertname: FlotillaMetricsMissing, eval_time: 14m, exp_alerts: []}
      - alertname: FlotillaMetricsMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus has no metrics of any Flotilla node.
              runbook_url: docs/troubleshooting.md#flotillametricsmissing

  - name: there is no leader for longer than an election
    interval: 1m
    input_series:
      - {series: 'flotilla_raft_has_leader{instance="bad"}', values: '1 0x5'}
      - {series: 'flotilla_raft_has_leader{instance="election"}', values: '1 0 1x4'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaNoLeader", instance="bad"}', value: 1}

  - name: a node stops applying the log
    interval: 1m
    input_series:
      - {series: 'flotilla_raft_stopped{instance="bad"}', values: '0 1'}
      - {series: 'flotilla_raft_stopped{instance="fine"}', values: '0 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaRaftStopped", instance="bad"}', value: 1}

  - name: snapshots fail again and again
    interval: 1m
    input_series:
      - {series: 'flotilla_raft_snapshot_errors_total{instance="bad"}', values: '0+6x30'}
      - {series: 'flotilla_raft_snapshot_errors_total{instance="once"}', values: '0 6x29'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FlotillaSnapshotsFailing", instance="bad"}', value: 1}

  - name: a clock stays wrong
    interval: 1m
    input_series:
      - {series: 'flotilla_clock_wrong{instance="bad"}', values: '1x10'}
      - {series: 'flotilla_clock_wrong{instance="fine"}', values: '0x10'}
      - {series: 'flotilla_clock_wrong{instance="brief"}', values: '1x4 0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaClockWrong", instance="bad"}', value: 1}

  - name: a peer is unreachable for longer than a restart
    interval: 1m
    input_series:
      - {series: 'flotilla_peer_suspects{instance="bad"}', values: '1x15'}
      - {series: 'flotilla_peer_suspects{instance="fine"}', values: '0x15'}
      - {series: 'flotilla_peer_suspects{instance="brief"}', values: '1x9 0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FlotillaPeerUnreachable", instance="bad"}', value: 1}

  - name: a node stays lost after it has stopped being a suspect
    interval: 1m
    input_series:
      - {series: 'flotilla_nodes_lost{instance="n1", region="dr"}', values: '0x14 1x60'}
      - {series: 'flotilla_nodes_lost{instance="n1", region="home"}', values: '0x75'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeLost", instance="n1"}', value: 1}

  - name: peers are refused again and again
    interval: 1m
    input_series:
      - {series: 'flotilla_peer_refused_total{instance="bad", reason="expired"}', values: '0+1x30'}
      - {series: 'flotilla_peer_refused_total{instance="once", reason="expired"}', values: '0 50x29'}
      - {series: 'flotilla_peer_refused_total{instance="earlier", reason="expired"}', values: '7x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FlotillaPeersRefused", instance="bad"}', value: 1}
    alert_rule_test:
      - alertname: FlotillaPeersRefused
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, instance: bad, reason: expired}
            exp_annotations:
              summary: bad keeps refusing peers (expired).
              runbook_url: docs/troubleshooting.md#flotillapeersrefused

  - name: changes wait for a node again and again
    interval: 1m
    input_series:
      - {series: 'flotilla_visibility_timeouts_total{instance="bad"}', values: '0+1x30'}
      - {series: 'flotilla_visibility_timeouts_total{instance="once"}', values: '0 50x29'}
      - {series: 'flotilla_visibility_timeouts_total{instance="earlier"}', values: '7x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeLagging", instance="bad"}', value: 1}

  - name: fills run without a lease again and again
    interval: 1m
    input_series:
      - {series: 'flotilla_fills_ungoverned_total{instance="bad"}', values: '0+1x30'}
      - {series: 'flotilla_fills_ungoverned_total{instance="once"}', values: '0 50x29'}
      - {series: 'flotilla_fills_ungoverned_total{instance="earlier"}', values: '7x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FlotillaFetchesUncoordinated", instance="bad"}', value: 1}

  - name: a certificate enters its last week
    interval: 1m
    input_series:
      - {series: 'flotilla_certificate_expiry_seconds{instance="bad", purpose="http"}', values: '604890x2'}
      - {series: 'flotilla_certificate_expiry_seconds{instance="bad", purpose="peer"}', values: '7776000x2'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaCertificateExpiring", instance="bad"}', value: 1}
    alert_rule_test:
      - alertname: FlotillaCertificateExpiring
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, instance: bad, purpose: http}
            exp_annotations:
              summary: The http certificate of bad expires within a week.
              runbook_url: docs/troubleshooting.md#flotillacertificateexpiring

  - name: more than 1% of the pulls fail
    interval: 1m
    input_series:
      - {series: 'flotilla_pulls_total{instance="bad", kind="blob", result="error"}', values: '0+2x20'}
      - {series: 'flotilla_pulls_total{instance="bad", kind="manifest", result="hit"}', values: '0+98x20'}
      - {series: 'flotilla_pulls_total{instance="rare", kind="blob", result="error"}', values: '0+1x20'}
      - {series: 'flotilla_pulls_total{instance="rare", kind="manifest", result="hit"}', values: '0+199x20'}
      - {series: 'flotilla_pulls_total{instance="once", kind="blob", result="error"}', values: '0 50x19'}
      - {series: 'flotilla_pulls_total{instance="idle", kind="blob", result="error"}', values: '0x20'}
      - {series: 'flotilla_pulls_total{instance="typos", kind="manifest", result="error"}', values: '0x20'}
      - {series: 'flotilla_pulls_total{instance="typos", kind="manifest", result="notfound"}', values: '0+50x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="FlotillaPullsFailing", instance="bad"}', value: 1}

  - name: stale tags are served again and again
    interval: 1m
    input_series:
      - {series: 'flotilla_pulls_total{instance="bad", kind="manifest", result="stale"}', values: '0+1x30'}
      - {series: 'flotilla_pulls_total{instance="once", kind="manifest", result="stale"}', values: '0 50x29'}
      - {series: 'flotilla_pulls_total{instance="earlier", kind="manifest", result="stale"}', values: '7x30'}
      - {series: 'flotilla_pulls_total{instance="fine", kind="manifest", result="hit"}', values: '0+9x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FlotillaServingStale", instance="bad"}', value: 1}

  - name: the circuit of an upstream that is in use stays open
    interval: 1m
    input_series:
      - {series: 'flotilla_upstream_circuit_open{instance="bad", upstream="quay.io"}', values: '1x10'}
      - series: 'flotilla_upstream_requests_total{instance="bad", upstream="quay.io", code="connect"}'
        values: '0+1x10'
      - {series: 'flotilla_upstream_circuit_open{instance="brief", upstream="quay.io"}', values: '1x3 0x6'}
      - series: 'flotilla_upstream_requests_total{instance="brief", upstream="quay.io", code="connect"}'
        values: '0+1x10'
      - {series: 'flotilla_upstream_circuit_open{instance="unused", upstream="quay.io"}', values: '1x10'}
      - series: 'flotilla_upstream_requests_total{instance="unused", upstream="quay.io", code="connect"}'
        values: '5x10'
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FlotillaUpstreamFailing", instance="bad"}', value: 1}
    alert_rule_test:
      - alertname: FlotillaUpstreamFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: bad, upstream: quay.io}
            exp_annotations:
              summary: Requests from bad to quay.io keep failing.
              runbook_url: docs/troubleshooting.md#flotillaupstreamfailing

  - name: an upstream keeps answering with errors that pause no requests
    interval: 1m
    input_series:
      - {series: 'flotilla_upstream_requests_total{instance="bad", upstream="quay.io", code="500"}', values: '0+9x10'}
      - {series: 'flotilla_upstream_requests_total{instance="bad", upstream="quay.io", code="401"}', values: '0+1x10'}
      - {series: 'flotilla_upstream_requests_total{instance="once", upstream="quay.io", code="500"}', values: '0 9x10'}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FlotillaUpstreamFailing", instance="bad"}', value: 1}

  - name: a recent answer reports few remaining requests
    interval: 1m
    input_series:
      - {series: 'flotilla_upstream_ratelimit_remaining{instance="bad", upstream="quay.io"}', values: '20 19x20'}
      - {series: 'flotilla_upstream_requests_total{instance="bad", upstream="quay.io", code="200"}', values: '0 1x20'}
      - {series: 'flotilla_upstream_ratelimit_remaining{instance="fine", upstream="quay.io"}', values: '21 20x20'}
      - {series: 'flotilla_upstream_requests_total{instance="fine", upstream="quay.io", code="200"}', values: '0+1x21'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaUpstreamRateLimitLow", instance="bad"}', value: 1}
      - {expr: *firing, eval_time: 20m, exp_samples: []}
    alert_rule_test:
      - alertname: FlotillaUpstreamRateLimitLow
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, instance: bad, upstream: quay.io}
            exp_annotations:
              summary: bad has fewer than 20 requests left at quay.io.
              runbook_url: docs/troubleshooting.md#flotillaupstreamratelimitlow

  - name: the first blob cannot be stored because of the disk
    interval: 1m
    input_series:
      - {series: 'flotilla_passthrough_total{instance="full", reason="disk_full"}', values: '0 1x15'}
      - {series: 'flotilla_passthrough_total{instance="broken", reason="disk_failed"}', values: '0 1x15'}
      - {series: 'flotilla_passthrough_total{instance="fine", reason="unproven"}', values: '0+1x15'}
      - {series: 'flotilla_storage_disk_failed{instance="idle"}', values: '1x5 0x10'}
      - {series: 'flotilla_storage_disk_failed{instance="fine"}', values: '0x15'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskFullOrFailing", instance="full"}', value: 1}
          - {labels: '{alertname="FlotillaDiskFullOrFailing", instance="broken"}', value: 1}
          - {labels: '{alertname="FlotillaDiskFullOrFailing", instance="idle"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: blobs stay above the high watermark
    interval: 1m
    input_series:
      - {series: 'flotilla_storage_bytes{instance="bad", class="sealed"}', values: '90x60'}
      - {series: 'flotilla_storage_bytes{instance="bad", class="partial"}', values: '6x60'}
      - {series: 'flotilla_storage_capacity_bytes{instance="bad"}', values: '100x60'}
      - {series: 'flotilla_storage_bytes{instance="evicting", class="sealed"}', values: '90x60'}
      - {series: 'flotilla_storage_capacity_bytes{instance="evicting"}', values: '100x60'}
      - {series: 'flotilla_storage_bytes{instance="within its reserve", class="sealed"}', values: '0x60'}
      - {series: 'flotilla_storage_capacity_bytes{instance="within its reserve"}', values: '0x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m, exp_samples: []}
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="FlotillaCacheCrowdedOut", instance="bad"}', value: 1}
          - {labels: '{alertname="FlotillaCacheCrowdedOut", instance="within its reserve"}', value: 1}

  - name: a durable blob has no good copy
    interval: 1m
    input_series:
      - {series: 'flotilla_blobs_unrecoverable{instance="damaged"}', values: '1x5'}
      - {series: 'flotilla_blobs_lost{instance="lost"}', values: '1x5'}
      - {series: 'flotilla_blobs_unrecoverable{instance="both"}', values: '1x5'}
      - {series: 'flotilla_blobs_lost{instance="both"}', values: '1x5'}
      - {series: 'flotilla_blobs_lost{instance="brief"}', values: '1x3 0 0'}
      - {series: 'flotilla_blobs_unrecoverable{instance="fine"}', values: '0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaBlobsUnrecoverable", instance="damaged"}', value: 1}
          - {labels: '{alertname="FlotillaBlobsUnrecoverable", instance="lost"}', value: 1}
          - {labels: '{alertname="FlotillaBlobsUnrecoverable", instance="both"}', value: 1}

  - name: a second copy is missing for half an hour
    interval: 1m
    input_series:
      - {series: 'flotilla_blobs_under_replicated{instance="bad"}', values: '1x35'}
      - {series: 'flotilla_blobs_under_replicated{instance="fine"}', values: '0x35'}
      - {series: 'flotilla_blobs_under_replicated{instance="brief"}', values: '1x29 0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 29m, exp_samples: []}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="FlotillaBlobsUnderReplicated", instance="bad"}', value: 1}

  - name: an image waits over 15 minutes for replication
    interval: 1m
    input_series:
      - {series: 'flotilla_replication_lag_seconds{instance="bad"}', values: '901x10'}
      - {series: 'flotilla_replication_lag_seconds{instance="fine"}', values: '900x10'}
      - {series: 'flotilla_replication_lag_seconds{instance="brief"}', values: '901x4 900x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicationLagging", instance="bad"}', value: 1}

  - name: a remote is over an hour behind, or is missing
    interval: 1m
    input_series:
      - {series: 'flotilla_remote_max_lag_seconds{job="behind", instance="a"}', values: '3601x10'}
      - {series: 'flotilla_remote_max_lag_seconds{job="behind", instance="b"}', values: '3601x10'}
      - {series: 'flotilla_remote_max_lag_seconds{job="fine", instance="c"}', values: '3600x10'}
      - {series: 'flotilla_replication_unserved_destinations{job="fine", instance="c"}', values: '1x3 0x6'}
      - {series: 'flotilla_replication_unserved_destinations{job="missing", instance="d"}', values: '1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname="FlotillaRemoteBehind"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaRemoteBehind", job="behind"}', value: 1}
          - {labels: '{alertname="FlotillaRemoteBehind", job="missing"}', value: 1}

  - name: a remote keeps differing
    interval: 1m
    input_series:
      - {series: 'flotilla_remote_differences{remote="lasting", instance="a"}', values: '1x20'}
      - {series: 'flotilla_remote_differences{remote="passing", instance="a"}', values: '1x9 0x10'}
    promql_expr_test:
      - expr: count by (alertname, remote) (ALERTS{alertstate="firing", alertname="FlotillaRemoteDiffers"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FlotillaRemoteDiffers", remote="lasting"}', value: 1}

  - name: changes wait for a recovery region
    interval: 1m
    input_series:
      - {series: 'flotilla_dr_lease_lapsed{instance="fence"}', values: '0 1x9'}
      - {series: 'flotilla_dr_unacknowledged_total{instance="fence"}', values: '0+1x10'}
      - {series: 'flotilla_dr_lease_lapsed{instance="sync"}', values: '0x10'}
      - {series: 'flotilla_dr_unacknowledged_total{instance="sync"}', values: '0 1x9'}
      - {series: 'flotilla_dr_lease_lapsed{instance="brief"}', values: '0 1 0x8'}
      - {series: 'flotilla_dr_unacknowledged_total{instance="brief"}', values: '3x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaRecoveryRegionBlocksChanges", instance="fence"}', value: 1}
          - {labels: '{alertname="FlotillaRecoveryRegionBlocksChanges", instance="sync"}', value: 1}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FlotillaRecoveryRegionBlocksChanges", instance="fence"}', value: 1}

  - name: an old database raises one alert for its cluster
    interval: 1m
    input_series:
      - {series: 'flotilla_scan_database_age_seconds{instance="a", pod="a", namespace="old"}', values: '259201x60'}
      - {series: 'flotilla_scan_database_age_seconds{instance="b", pod="b", namespace="old"}', values: '259201x60'}
      - {series: 'flotilla_scan_database_age_seconds{instance="c", pod="c", namespace="fine"}', values: '259200x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m, exp_samples: []}
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="FlotillaScanDatabaseOld"}', value: 1}

  - name: signing fails once in one cluster, and is stuck in another
    interval: 1m
    input_series:
      - {series: 'flotilla_signings_total{instance="a", namespace="failed", result="failed"}', values: '3 4x70'}
      - {series: 'flotilla_signings_total{instance="b", namespace="failed", result="failed"}', values: '3 4x70'}
      - {series: 'flotilla_signings_total{instance="c", namespace="fine", result="signed"}', values: '0+1x70'}
      - {series: 'flotilla_signing_waiting_images{instance="c", namespace="fine"}', values: '5x10 0 5x10 0x50'}
      - {series: 'flotilla_signing_waiting_images{instance="d", namespace="stuck"}', values: '1x70'}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="FlotillaSigningFailed"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="FlotillaSigningFailed"}', value: 1}
          - {labels: '{alertname="FlotillaSigningStuck"}', value: 1}
      - expr: *firing
        eval_time: 62m
        exp_samples:
          - {labels: '{alertname="FlotillaSigningStuck"}', value: 1}

  - name: an event is given up or missed
    interval: 1m
    input_series:
      - {series: 'flotilla_event_deliveries_total{instance="dead", result="dead"}', values: '0 1x70'}
      - {series: 'flotilla_events_missed_total{instance="missed"}', values: '0 1x70'}
      - {series: 'flotilla_event_deliveries_total{instance="retrying", result="failed"}', values: '0+1x70'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaEventsLost", instance="dead"}', value: 1}
          - {labels: '{alertname="FlotillaEventsLost", instance="missed"}', value: 1}
      - {expr: *firing, eval_time: 62m, exp_samples: []}

  - name: an audit record is lost
    interval: 1m
    input_series:
      - {series: 'flotilla_audit_lost_total{instance="bad"}', values: '0 1x70'}
      - {series: 'flotilla_audit_lost_total{instance="restarted"}', values: '4 0x70'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaAuditRecordsLost", instance="bad"}', value: 1}
      - {expr: *firing, eval_time: 62m, exp_samples: []}

  - name: scheduled backups are overdue in the view of every node
    interval: 1m
    input_series:
      - {series: 'flotilla_backup_overdue{job="stopped", instance="a"}', values: '1x6'}
      - {series: 'flotilla_backup_overdue{job="stopped", instance="b"}', values: '1x6'}
      - {series: 'flotilla_backup_overdue{job="fine", instance="cut-off"}', values: '1x6'}
      - {series: 'flotilla_backup_overdue{job="fine", instance="c"}', values: '0x6'}
    promql_expr_test:
      - expr: &by_job count by (alertname, job) (ALERTS{alertstate="firing", alertname!="FlotillaMetricsMissing"})
        eval_time: 4m
        exp_samples: []
      - expr: *by_job
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaBackupOverdue", job="stopped"}', value: 1}

  - name: a node cannot use the bucket for five minutes
    interval: 1m
    input_series:
      - {series: 'flotilla_bucket_up{instance="bad"}', values: '0x6'}
      - {series: 'flotilla_bucket_up{instance="brief"}', values: '0x2 1x3'}
      - {series: 'flotilla_bucket_up{instance="fine"}', values: '1x6'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaBucketUnreachable", instance="bad"}', value: 1}

  - name: the backlog of uploads does not shrink
    interval: 5m
    input_series:
      - {series: 'flotilla_bucket_waiting_blobs{job="outage", instance="a"}', values: '0+3x20'}
      - {series: 'flotilla_bucket_waiting_blobs{job="one", instance="a"}', values: '0 1 4 1 1 9 1x4 5 1x3 7 1x5'}
      - {series: 'flotilla_bucket_waiting_blobs{job="turned-on", instance="a"}', values: '0 9000-10x19'}
      - {series: 'flotilla_bucket_waiting_blobs{job="busy", instance="a"}', values: '0 2x3 0 3x3 0 4x3 0 5x4'}
    promql_expr_test:
      - {expr: *by_job, eval_time: 85m, exp_samples: []}
      - expr: *by_job
        eval_time: 100m
        exp_samples:
          - {labels: '{alertname="FlotillaBucketUploadsStuck", job="outage"}', value: 1}
          - {labels: '{alertname="FlotillaBucketUploadsStuck", job="one"}', value: 1}

  - name: damaged objects are not replaced
    interval: 1m
    input_series:
      - {series: 'flotilla_bucket_damaged_blobs{job="bad", instance="a"}', values: '2x31'}
      - {series: 'flotilla_bucket_damaged_blobs{job="repaired", instance="a"}', values: '2x9 0x21'}
    promql_expr_test:
      - {expr: *by_job, eval_time: 29m, exp_samples: []}
      - expr: *by_job
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="FlotillaBucketObjectsDamaged", job="bad"}', value: 1}

  - name: a reporter of images stays silent
    interval: 1m
    input_series:
      - {series: 'flotilla_image_reporters_outdated{job="silent", instance="a"}', values: '1x16'}
      - {series: 'flotilla_image_reporters_outdated{job="back", instance="a"}', values: '1x5 0x10'}
    promql_expr_test:
      - {expr: *by_job, eval_time: 14m, exp_samples: []}
      - expr: *by_job
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FlotillaImageReportsOutdated", job="silent"}', value: 1}

  - name: a periodic job is overdue, also on a node that keeps restarting or losing the leadership
    interval: 1m
    input_series:
      - {series: 'flotilla_job_overdue_seconds{instance="failing", task="lifecycle"}', values: '60+60x20'}
      - {series: 'flotilla_job_overdue_seconds{instance="failing", task="scrub"}', values: '0x20'}
      - series: 'flotilla_job_overdue_seconds{instance="restarting", task="lifecycle"}'
        values: '9 9 stale _ 9 9 stale _ 9 9 stale _ 9 9 stale _ 9 9 stale _ 9'
      - series: 'flotilla_job_overdue_seconds{instance="flapping", task="lifecycle"}'
        values: '9 9 0 0 9 9 0 0 9 9 0 0 9 9 0 0 9 9 9 0 9'
      - {series: 'flotilla_job_overdue_seconds{instance="follower", task="lifecycle"}', values: '9x9 0x10'}
      - {series: 'flotilla_job_overdue_seconds{instance="elected", task="lifecycle"}', values: '0x16 9000 9060 0 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m, exp_samples: []}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="FlotillaJobOverdue", instance="failing"}', value: 1}
          - {labels: '{alertname="FlotillaJobOverdue", instance="restarting"}', value: 1}
          - {labels: '{alertname="FlotillaJobOverdue", instance="flapping"}', value: 1}

  - name: a configuration stays unapplied
    interval: 1m
    input_series:
      - {series: 'flotilla_config_warnings{instance="bad"}', values: '1x20'}
      - {series: 'flotilla_config_warnings{instance="brief"}', values: '1x10 0x10'}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FlotillaConfigNotApplied", instance="bad"}', value: 1}

  - name: a panic is reported for an hour
    interval: 1m
    input_series:
      - {series: 'flotilla_panics_total{instance="bad"}', values: '0 1x70'}
      - {series: 'flotilla_panics_total{instance="fine"}', values: '0x70'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaPanicked", instance="bad"}', value: 1}
      - {expr: *firing, eval_time: 65m, exp_samples: []}

  - name: a crash is reported for an hour
    interval: 1m
    input_series:
      - {series: 'flotilla_crash_noticed_timestamp_seconds{instance="bad"}', values: '0 60x70'}
      - {series: 'flotilla_crash_noticed_timestamp_seconds{instance="fine"}', values: '0x70'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeCrashed", instance="bad"}', value: 1}
      - {expr: *firing, eval_time: 65m, exp_samples: []}

  - name: a rule's region may be without nodes while it is set up
    interval: 1m
    input_series:
      - {series: 'flotilla_replication_regions_without_nodes{job="bad", instance="a"}', values: '1x20'}
      - {series: 'flotilla_replication_regions_without_nodes{job="brief", instance="b"}', values: '1x10 0x10'}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FlotillaRegionWithoutNodes"}', value: 1}
