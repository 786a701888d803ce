# alerts.yaml: alerting rules for Prometheus. List this file under `rule_files`, and scrape the relay as the job `aep-relay`:
#
#   scrape_configs:
#     - job_name: aep-relay
#       authorization: { credentials_file: /etc/prometheus/aep-relay.token }  # a copy of --metrics-token-file
#       static_configs: [{ targets: ["127.0.0.1:8787"] }]
#
# A `critical` alert needs immediate action. A `warning` can wait until the next working day.
# Each `runbook` names the page of the manual that has the remedy. The release archive includes those pages.

groups:
  - name: aep-relay
    rules:
      - alert: AepRelayDown
        expr: up{job="aep-relay"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}. Check that the relay is running and that the scrape token is correct."
          runbook: docs/guide/monitoring.md#the-relay-does-not-start-or-is-unreachable
      - alert: AepRelayNotReady
        expr: aep_relay_not_ready == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not ready: it is draining, an event loop is stuck, it has no JWT keys, or an operator ran aep-relay ready off."
          runbook: docs/guide/monitoring.md#health-checks
      - alert: AepRelayJwtKeysMissing
        expr: aep_relay_jwt_issuers_without_keys > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no keys for a JWT issuer, and cannot accept its tokens. The log says why the keys were not fetched."
          runbook: docs/reference/access-control.md#keys
      - alert: AepRelayCoreHangs
        expr: aep_relay_hanging_cores > 0
        labels: { severity: critical }
        annotations:
          summary: "An event loop on {{ $labels.instance }} is stuck, and its clients are not served. Check the log and restart the relay."
          runbook: docs/guide/monitoring.md#health-checks
      - alert: AepRelayRefuses
        expr: increase(aep_relay_refused_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is refusing connections. Raise --max-connections or the file descriptor limit."
          runbook: docs/guide/monitoring.md#connections-are-refused
      # The max-sessions and buffer-bytes limits are excluded, because it is normal for old events to fill them.
      - alert: AepRelayLimitNear
        expr: aep_relay_limit_used{what!~"max-sessions|buffer-bytes"} / aep_relay_limit > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses over 90% of its {{ $labels.what }} limit. Raise the limit or reduce the load."
          runbook: docs/reference/settings.md
      - alert: AepRelayActiveSessionsEvicted
        expr: increase(aep_relay_active_sessions_evicted_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} evicts sessions that are still active, so consumers that resume them miss events. Raise AEP_MAX_SESSIONS."
          runbook: docs/guide/monitoring.md#events-are-late-missing-or-repeated
      - alert: AepRelayDescriptorsShort
        expr: process_open_fds / process_max_fds > 0.9 and on (job, instance) aep_relay_build_info
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses over 90% of its file descriptors. Raise LimitNOFILE or ulimit -n."
          runbook: docs/reference/configuration.md#file-descriptors
      - alert: AepRelayCoreBusy
        expr: rate(aep_relay_core_busy_seconds_total[5m]) > 0.95
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Core {{ $labels.core }} of {{ $labels.instance }} is over 95% busy, which can be normal with fan-out. Add cores if the delivery latency rises too. AEP_WRITE_DELAY saves CPU time."
          runbook: docs/reference/benchmarks.md#cpu-use-is-not-headroom
      - alert: AepRelayCoreHeld
        expr: increase(aep_relay_turn_seconds_count[5m]) - ignoring (le) increase(aep_relay_turn_seconds_bucket{le="1.0"}[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "An event loop on {{ $labels.instance }} was blocked for over a second. Check for CPU throttling, swapping or very large events."
          runbook: docs/reference/operations.md#logs
      - alert: AepRelayDeliverySlow
        expr: histogram_quantile(0.99, rate(aep_relay_delivery_seconds_bucket[5m])) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The p99 delivery latency on {{ $labels.instance }} is over 250 ms. Check the load with aep-relay top."
          runbook: docs/guide/monitoring.md#publishing-is-slow
      - alert: AepRelayPublishersWait
        expr: rate(aep_relay_congested_turns_total[5m]) / rate(aep_relay_turns_total[5m]) > 0.2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is slowing publishers down because deliveries cannot keep up. Run aep-relay connections --behind."
          runbook: docs/guide/monitoring.md#publishing-is-slow
      - alert: AepRelayConsumersCut
        expr: |
          60 * rate(aep_relay_slow_consumers_total[5m])
            > 0.01 * sum without (kind, core) (aep_relay_connections{kind!="http"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} disconnects over 1% of its consumers per minute for reading too slowly. List them with aep-relay slow."
          runbook: docs/guide/monitoring.md#slow-consumers
      # A single burst does not fire this alert.
      - alert: AepRelayEventsDropped
        expr: increase(aep_relay_dropped_total[2m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps dropping events for consumers that read too slowly. List them with aep-relay slow."
          runbook: docs/guide/monitoring.md#slow-consumers
      - alert: AepRelayGaps
        expr: increase(aep_relay_replay_exhausted_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Consumers of {{ $labels.instance }} tried to resume from events that are no longer buffered. Raise --buffer or --buffer-bytes."
          runbook: docs/guide/monitoring.md#events-are-late-missing-or-repeated
      - alert: AepRelayReloadRefused
        expr: increase(aep_relay_config_reloads_total{outcome="refused"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejected a configuration reload and kept its previous settings. The log gives the reason."
          runbook: docs/reference/configuration.md#reload
      - alert: AepRelayDiskLow
        expr: aep_relay_disk_free_bytes < 0.2 * aep_relay_disk_size_bytes
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The data directory of {{ $labels.instance }} has under 20% free space. Drop dead letters with aep-relay dlq, lower AEP_HISTORY_BYTES, or enlarge the volume."
          runbook: docs/reference/history.md#a-slow-or-full-disk
      # The history refuses events while up to 56 MiB are still free.
      - alert: AepRelayDiskFilling
        expr: |
          predict_linear(aep_relay_disk_free_bytes[15m], 3600) < 64 * 2^20
            and aep_relay_disk_free_bytes < 0.4 * aep_relay_disk_size_bytes
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The data directory of {{ $labels.instance }} will be full within an hour, and publishers will be refused. Drop dead letters with aep-relay dlq, lower AEP_HISTORY_BYTES, or enlarge the volume."
          runbook: docs/reference/history.md#a-slow-or-full-disk
      - alert: AepRelayStoreFails
        expr: increase(aep_relay_store_failures_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write to its data directory. Check free disk space and file ownership."
          runbook: docs/reference/session-store.md#the-data-directory
      - alert: AepRelayHistoryNotWritten
        expr: increase(aep_relay_history_write_errors_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write its history, so it refuses publishers. Check free disk space and the log."
          runbook: docs/reference/history.md#a-slow-or-full-disk
      - alert: AepRelayHistoryNotRead
        expr: increase(aep_relay_history_read_errors_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot read part of its history. Check the log, and restore a backup if history.db is damaged."
          runbook: docs/reference/history.md#damaged-files
      - alert: AepRelayDeadLetters
        expr: increase(aep_relay_session_dead_letters_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} moved deliveries to the dead-letter queue. Inspect them with aep-relay dlq list."
          runbook: docs/guide/work-queues.md#handle-dead-letters
      - alert: AepRelayQueueFull
        expr: increase(aep_relay_session_queue_full_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejected tasks because their queue was full. The log names the session. Add workers, or raise AEP_SESSION_MAX_PENDING."
          runbook: docs/reference/protocol-sessions.md#retried-posts-and-full-subscriptions
      - alert: AepRelayDeduplicationFull
        expr: increase(aep_relay_session_fingerprints_dropped_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} forgets tasks before the deduplication window ends, so a retried POST can repeat them. Raise AEP_SESSION_DEDUP_BYTES."
          runbook: docs/reference/session-store.md#size-the-memory
      # The counter keeps rising during an outage. A brief failover does not fire this alert.
      - alert: AepRelayAccountDatabaseFails
        expr: increase(aep_relay_account_failures_total[2m]) > 0
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot use its account database, so devices cannot sign in. The log has the database error."
          runbook: docs/reference/device-relay.md#outages-and-failover
      - alert: AepRelayFileUnusable
        expr: aep_relay_unusable_files > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use a changed certificate, key, token or map file, and still uses its previous content. The log names the file."
          runbook: docs/reference/configuration.md#reload
      # Every move leaves an old copy until its last step.
      - alert: AepRelayUnownedEvents
        expr: aep_relay_unowned_keys > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has events of keys that belong to another cell, so clients can neither read nor erase them. The log names the keys and the remedy."
          runbook: docs/reference/cells.md#the-map
      # Renewal is usually due when a third of the lifetime is left, which for a short-lived certificate is under 14 days.
      - alert: AepRelayCertificateExpiring
        expr: |
          (aep_relay_tls_certificate_expiry_seconds > 0) - time() < 14 * 86400
            unless aep_relay_tls_certificate_expiry_seconds - time() > aep_relay_tls_certificate_lifetime_seconds / 4
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} is overdue for renewal. Renew it and reload the relay."
          runbook: docs/guide/deployment.md#serve-tls
      # Some refusals are normal, because uninstalling the app invalidates its push token.
      - alert: AepRelayPushesRefused
        expr: |
          sum without (outcome) (increase(aep_relay_pushes_total{outcome="refused"}[15m]))
            > 0.2 * sum without (outcome) (increase(aep_relay_pushes_total[15m])) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Over 20% of the pushes from {{ $labels.instance }} are refused. Check --push-topic and the APNs and FCM credentials in Gorush."
          runbook: docs/reference/device-relay.md#push-delivery
      - alert: AepRelayPushesLost
        expr: sum without (outcome) (increase(aep_relay_pushes_total{outcome=~"given-up|dropped"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} discarded pushes because retries ran out or the queue was full. Check Gorush."
          runbook: docs/reference/device-relay.md#push-delivery
      - alert: AepRelayPushQueueStalled
        expr: aep_relay_push_queue > 0 unless ignoring (outcome) increase(aep_relay_pushes_total{outcome="sent"}[2m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has queued pushes but is sending none. Check that Gorush is reachable at --push-url."
          runbook: docs/reference/device-relay.md#push-delivery
      - alert: AepRelayClusterLagging
        expr: aep_relay_cluster_lag_seconds >= 5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is cut off from NATS or cannot keep up with the stream. Its log has the cause."
          runbook: docs/reference/cluster.md#failures
      - alert: AepRelayClusterMemberLost
        expr: aep_relay_cluster_members < min_over_time(aep_relay_cluster_members[5m] offset 10m)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} sees fewer relays in the cluster than before. The admin page lists the members."
          runbook: docs/reference/cluster.md#failures
      - alert: AepRelayClusterGap
        expr: increase(aep_relay_cluster_gaps_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} found records missing from the NATS stream. Check AEP_CLUSTER_BYTES and the NATS storage."
          runbook: docs/reference/cluster.md#failures
      - alert: AepRelayClusterInvalidRecords
        expr: increase(aep_relay_cluster_rejected_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} skipped invalid records. Check what else publishes to the NATS stream."
          runbook: docs/reference/cluster.md#failures
      - alert: AepRelayNoActiveRelay
        expr: aep_relay_lease_remaining_seconds == 0 and ignoring (role) aep_relay_lease_role{role="standby"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is a standby and sees no active relay. Check PostgreSQL; the relay's log has the cause."
          runbook: docs/reference/session-store.md#takeover
      - alert: AepRelayLeaseLost
        expr: increase(aep_relay_lease_losses_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} lost its lease and disconnected its workers. Check its connection to PostgreSQL."
          runbook: docs/reference/session-store.md#takeover
