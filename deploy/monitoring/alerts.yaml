# Prometheus alert rules for Flotilla; docs/metrics.md says how to install them.
# Alerts keep the labels of their scrape target, so one copy of this file serves any number of clusters.
groups:
  - name: flotilla-nodes
    rules:
      - alert: FlotillaNodeDown
        expr: up{job=~".*flotilla.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: docs/troubleshooting.md#flotillanodedown

      - alert: FlotillaMetricsMissing
        expr: absent(flotilla_raft_has_leader)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus has no metrics of any Flotilla node."
          runbook_url: docs/troubleshooting.md#flotillametricsmissing

      - alert: FlotillaNoLeader
        expr: flotilla_raft_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no leader, and refuses pushes and changes."
          runbook_url: docs/troubleshooting.md#flotillanoleader

      - alert: FlotillaRaftStopped
        expr: flotilla_raft_stopped == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has stopped applying changes."
          runbook_url: docs/troubleshooting.md#flotillaraftstopped

      - alert: FlotillaSnapshotsFailing
        expr: increase(flotilla_raft_snapshot_errors_total[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot write a snapshot of its state."
          runbook_url: docs/troubleshooting.md#flotillasnapshotsfailing

      - alert: FlotillaClockWrong
        expr: flotilla_clock_wrong == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is more than 5 s off."
          runbook_url: docs/troubleshooting.md#flotillaclockwrong

      - alert: FlotillaPeerUnreachable
        expr: flotilla_peer_suspects > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reach every other node."
          runbook_url: docs/troubleshooting.md#flotillapeerunreachable

      - alert: FlotillaNodeLost
        expr: flotilla_nodes_lost > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} counts {{ $value }} nodes in {{ $labels.region }} as lost."
          runbook_url: docs/troubleshooting.md#flotillanodelost

      # Where `for` is longer than the range, a single burst of events does not fire the alert.
      - alert: FlotillaPeersRefused
        expr: increase(flotilla_peer_refused_total[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps refusing peers ({{ $labels.reason }})."
          runbook_url: docs/troubleshooting.md#flotillapeersrefused

      - alert: FlotillaNodeLagging
        expr: increase(flotilla_visibility_timeouts_total[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Changes through {{ $labels.instance }} keep waiting for a slow node."
          runbook_url: docs/troubleshooting.md#flotillanodelagging

      - alert: FlotillaFetchesUncoordinated
        expr: increase(flotilla_fills_ungoverned_total[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps fetching blobs without a lease."
          runbook_url: docs/troubleshooting.md#flotillafetchesuncoordinated

      - alert: FlotillaCertificateExpiring
        expr: flotilla_certificate_expiry_seconds - time() < 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.purpose }} certificate of {{ $labels.instance }} expires within a week."
          runbook_url: docs/troubleshooting.md#flotillacertificateexpiring

  - name: flotilla-pulls
    rules:
      - alert: FlotillaPullsFailing
        expr: |
          sum without (kind, result) (rate(flotilla_pulls_total{result="error"}[5m]))
            / sum without (kind, result) (rate(flotilla_pulls_total[5m])) > 0.01
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "More than 1% of the pulls from {{ $labels.instance }} fail."
          runbook_url: docs/troubleshooting.md#flotillapullsfailing

      - alert: FlotillaServingStale
        expr: sum without (kind, result) (increase(flotilla_pulls_total{result="stale"}[10m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps serving tags that it could not check upstream."
          runbook_url: docs/troubleshooting.md#flotillaservingstale

      # This gauge and the next change only with a request, so they say nothing about an unused upstream. Some errors
      # pause no requests, so their share counts too.
      - alert: FlotillaUpstreamFailing
        expr: |
          flotilla_upstream_circuit_open == 1
            and sum without (code) (increase(flotilla_upstream_requests_total[15m])) > 0
          or sum without (code) (increase(flotilla_upstream_requests_total{code=~"5.."}[4m]))
            / sum without (code) (increase(flotilla_upstream_requests_total[4m])) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Requests from {{ $labels.instance }} to {{ $labels.upstream }} keep failing."
          runbook_url: docs/troubleshooting.md#flotillaupstreamfailing

      - alert: FlotillaUpstreamRateLimitLow
        expr: |
          flotilla_upstream_ratelimit_remaining < 20
            and sum without (code) (increase(flotilla_upstream_requests_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has fewer than 20 requests left at {{ $labels.upstream }}."
          runbook_url: docs/troubleshooting.md#flotillaupstreamratelimitlow

  - name: flotilla-storage
    rules:
      - alert: FlotillaDiskFullOrFailing
        expr: |
          increase(flotilla_passthrough_total{reason=~"disk_.*"}[10m]) > 0
            or label_replace(min_over_time(flotilla_storage_disk_failed[2m]) == 1, "reason", "disk_failed", "", "")
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot store blobs ({{ $labels.reason }})."
          runbook_url: docs/troubleshooting.md#flotilladiskfullorfailing

      # Eviction starts at storage.high_watermark, 90% by default. Keep this threshold above it.
      - alert: FlotillaCacheCrowdedOut
        expr: sum without (class) (flotilla_storage_bytes) >= 0.95 * flotilla_storage_capacity_bytes
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Files that cannot be evicted fill the disk of {{ $labels.instance }}."
          runbook_url: docs/troubleshooting.md#flotillacachecrowdedout

      - alert: FlotillaBlobsDamaged
        expr: increase(flotilla_blobs_damaged_total[1d]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} found damaged or missing blobs in the last day."
          runbook_url: docs/troubleshooting.md#flotillablobsdamaged

      - alert: FlotillaBlobsUnrecoverable
        expr: flotilla_blobs_unrecoverable > 0 or flotilla_blobs_lost > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} knows of durable blobs that have no good copy."
          runbook_url: docs/troubleshooting.md#flotillablobsunrecoverable

      - alert: FlotillaBlobsUnderReplicated
        expr: flotilla_blobs_under_replicated > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lacks blobs that one more failure would lose."
          runbook_url: docs/troubleshooting.md#flotillablobsunderreplicated

      - alert: FlotillaBlobsMisplaced
        expr: flotilla_blobs_misplaced > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has lacked some of its blobs for six hours."
          runbook_url: docs/troubleshooting.md#flotillablobsmisplaced

      # The gauge is 0 until the first scrub ends, for which a new node also gets two weeks.
      - alert: FlotillaScrubOverdue
        expr: |
          time() - (flotilla_scrub_verified_timestamp_seconds > 0) > 14 * 86400
            or (flotilla_scrub_verified_timestamp_seconds == 0
              and flotilla_scrub_verified_timestamp_seconds offset 14d == 0)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has not verified all its blobs in two weeks."
          runbook_url: docs/troubleshooting.md#flotillascruboverdue

  # Every node reports the cluster's values, except for flotilla_bucket_up.
  - name: flotilla-backups-and-bucket
    rules:
      # `min` ignores a node that is cut off, and so has not heard of the last backups.
      - alert: FlotillaBackupOverdue
        expr: min without (instance, pod) (flotilla_backup_overdue) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Scheduled backups have stopped, or have never succeeded."
          runbook_url: docs/troubleshooting.md#flotillabackupoverdue

      # The cluster does not know the interval of an outside timer. Backups on five of the last 21 days count as one.
      - alert: FlotillaBackupsStopped
        expr: |
          time() - max without (instance, pod) (flotilla_backup_last_good_timestamp_seconds) > 2 * 86400
            and changes(max without (instance, pod) (flotilla_backup_last_good_timestamp_seconds)[21d:1d]) >= 5
            and max without (instance, pod) (flotilla_backup_interval_seconds) == 0
        labels:
          severity: warning
        annotations:
          summary: "Backups were made regularly, but the last one is more than two days old."
          runbook_url: docs/troubleshooting.md#flotillabackupsstopped

      - alert: FlotillaBucketUnreachable
        expr: flotilla_bucket_up == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use the bucket."
          runbook_url: docs/troubleshooting.md#flotillabucketunreachable

      # A long backlog is normal after the bucket is turned on, as long as it shrinks.
      - alert: FlotillaBucketUploadsStuck
        expr: |
          max without (instance, pod) (min_over_time(flotilla_bucket_waiting_blobs[30m])) > 0
            and max without (instance, pod) (min_over_time(flotilla_bucket_waiting_blobs[30m]))
              >= max without (instance, pod) (min_over_time(flotilla_bucket_waiting_blobs[30m] offset 30m))
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Blobs wait for their upload to the bucket, and their number is not falling."
          runbook_url: docs/troubleshooting.md#flotillabucketuploadsstuck

      - alert: FlotillaBucketObjectsDamaged
        expr: max without (instance, pod) (flotilla_bucket_damaged_blobs) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Damaged or missing objects in the bucket have not been replaced."
          runbook_url: docs/troubleshooting.md#flotillabucketobjectsdamaged

  - name: flotilla-background
    rules:
      # `for` would start anew with each restart and each change of the leader, so this counts minutes instead.
      - alert: FlotillaJobOverdue
        expr: |
          last_over_time(flotilla_job_overdue_seconds[15m]) > 0
            and count_over_time((flotilla_job_overdue_seconds > 0)[1h:1m]) >= 5
        labels:
          severity: warning
        annotations:
          summary: "The periodic job {{ $labels.task }} on {{ $labels.instance }} has not succeeded in time."
          runbook_url: docs/troubleshooting.md#flotillajoboverdue

      - alert: FlotillaConfigNotApplied
        expr: flotilla_config_warnings > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The configuration of {{ $labels.instance }} is not in effect as written."
          runbook_url: docs/troubleshooting.md#flotillaconfignotapplied

      - alert: FlotillaPanicked
        expr: increase(flotilla_panics_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A request or a job on {{ $labels.instance }} hit a bug in the last hour."
          runbook_url: docs/troubleshooting.md#flotillapanicked

      - alert: FlotillaNodeCrashed
        expr: time() - (flotilla_crash_noticed_timestamp_seconds > 0) < 3600
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} started in the last hour without having stopped cleanly."
          runbook_url: docs/troubleshooting.md#flotillanodecrashed

      # Every node reports the cluster's value.
      - alert: FlotillaRegionWithoutNodes
        expr: min without (instance, pod) (flotilla_replication_regions_without_nodes) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A region that should get copies has no active node."
          runbook_url: docs/troubleshooting.md#flotillaregionwithoutnodes

      - alert: FlotillaReplicationLagging
        expr: flotilla_replication_lag_seconds > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "An image has waited over 15 minutes for {{ $labels.instance }} to replicate it."
          runbook_url: docs/troubleshooting.md#flotillareplicationlagging

      # Every node reports the cluster's values.
      - alert: FlotillaRemoteBehind
        expr: >-
          max without (instance, pod) (flotilla_remote_max_lag_seconds) > 3600
          or min without (instance, pod) (flotilla_replication_unserved_destinations) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Another registry is over an hour behind its replication rule, or has no remote."
          runbook_url: docs/troubleshooting.md#flotillaremotebehind

      - alert: FlotillaRemoteDiffers
        expr: max without (instance, pod) (flotilla_remote_differences) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Remote {{ $labels.remote }} differs from this cluster, or could not be compared."
          runbook_url: docs/troubleshooting.md#flotillaremotediffers

      - alert: FlotillaRecoveryRegionBlocksChanges
        expr: flotilla_dr_lease_lapsed == 1 or increase(flotilla_dr_unacknowledged_total[5m]) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Changes through {{ $labels.instance }} wait for a disaster recovery region."
          runbook_url: docs/troubleshooting.md#flotillarecoveryregionblockschanges

      # Every node reports the cluster's value.
      - alert: FlotillaScanDatabaseOld
        expr: max without (instance, pod) (flotilla_scan_database_age_seconds) > 3 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The vulnerability database is more than three days old."
          runbook_url: docs/troubleshooting.md#flotillascandatabaseold

      - alert: FlotillaSigningFailed
        expr: max without (instance, pod, result) (increase(flotilla_signings_total{result="failed"}[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A pushed image could not be signed in the last hour."
          runbook_url: docs/troubleshooting.md#flotillasigningfailed

      - alert: FlotillaSigningStuck
        expr: min without (instance, pod) (flotilla_signing_waiting_images) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Pushed images have been waiting for their signatures for 15 minutes."
          runbook_url: docs/troubleshooting.md#flotillasigningstuck

      - alert: FlotillaImageReportsOutdated
        expr: min without (instance, pod) (flotilla_image_reporters_outdated) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A Kubernetes cluster has stopped reporting all its images."
          runbook_url: docs/troubleshooting.md#flotillaimagereportsoutdated

      - alert: FlotillaEventsLost
        expr: |
          sum without (result) (increase(flotilla_event_deliveries_total{result="dead"}[1h])) > 0
            or increase(flotilla_events_missed_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} gave up delivering events in the last hour."
          runbook_url: docs/troubleshooting.md#flotillaeventslost

      - alert: FlotillaAuditRecordsLost
        expr: increase(flotilla_audit_lost_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not write audit records in the last hour."
          runbook_url: docs/troubleshooting.md#flotillaauditrecordslost
