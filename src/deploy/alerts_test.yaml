# alerts_test.yaml: checks that each alert is silent on a healthy relay and fires on a failing one. Run it with
# `promtool test rules alerts_test.yaml`.

rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="aep-relay", instance="r"}', values: 1x10 0x20 }
    alert_rule_test:
      - { alertname: AepRelayDown, eval_time: 10m }
      - alertname: AepRelayDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "Prometheus cannot scrape r. Check that the relay is running and that the scrape token is correct."
              runbook: docs/guide/monitoring.md#the-relay-does-not-start-or-is-unreachable
  - interval: 1m
    input_series:
      - { series: 'aep_relay_not_ready{job="aep-relay", instance="r"}', values: 0x10 1x30 }
    alert_rule_test:
      - { alertname: AepRelayNotReady, eval_time: 15m }
      - alertname: AepRelayNotReady
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r is not ready: it is draining, an event loop is stuck, it has no JWT keys, or an operator ran aep-relay ready off."
              runbook: docs/guide/monitoring.md#health-checks
  - interval: 1m
    input_series:
      - { series: 'aep_relay_jwt_issuers_without_keys{job="aep-relay", instance="r"}', values: 1 0x9 1x10 }
    alert_rule_test:
      - { alertname: AepRelayJwtKeysMissing, eval_time: 5m }
      - alertname: AepRelayJwtKeysMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r has no keys for a JWT issuer, and cannot accept its tokens. The log says why the keys were not fetched."
              runbook: docs/reference/access-control.md#keys
  - interval: 1m
    input_series:
      - { series: 'aep_relay_hanging_cores{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayCoreHangs, eval_time: 10m }
      - alertname: AepRelayCoreHangs
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "An event loop on r is stuck, and its clients are not served. Check the log and restart the relay."
              runbook: docs/guide/monitoring.md#health-checks
  - interval: 1m
    input_series:
      - { series: 'aep_relay_refused_total{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayRefuses, eval_time: 10m }
      - alertname: AepRelayRefuses
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r is refusing connections. Raise --max-connections or the file descriptor limit."
              runbook: docs/guide/monitoring.md#connections-are-refused
  - interval: 1m
    input_series:
      - { series: 'aep_relay_limit_used{job="aep-relay", instance="r", what="max-connections"}', values: 80x10 95x20 }
      - { series: 'aep_relay_limit{job="aep-relay", instance="r", what="max-connections"}', values: 100x30 }
      - { series: 'aep_relay_limit_used{job="aep-relay", instance="r", what="buffer-bytes"}', values: 100x30 }
      - { series: 'aep_relay_limit{job="aep-relay", instance="r", what="buffer-bytes"}', values: 100x30 }
    alert_rule_test:
      - { alertname: AepRelayLimitNear, eval_time: 10m }
      - alertname: AepRelayLimitNear
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r, what: max-connections }
            exp_annotations:
              summary: "r uses over 90% of its max-connections limit. Raise the limit or reduce the load."
              runbook: docs/reference/settings.md
  - interval: 1m
    input_series:
      - { series: 'process_open_fds{job="aep-relay", instance="r"}', values: 80x10 95x20 }
      - { series: 'process_max_fds{job="aep-relay", instance="r"}', values: 100x30 }
      - { series: 'aep_relay_build_info{job="aep-relay", instance="r", version="1"}', values: 1x30 }
    alert_rule_test:
      - { alertname: AepRelayDescriptorsShort, eval_time: 10m }
      - alertname: AepRelayDescriptorsShort
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r uses over 90% of its file descriptors. Raise LimitNOFILE or ulimit -n."
              runbook: docs/reference/configuration.md#file-descriptors
  - interval: 1m
    input_series:
      - { series: 'aep_relay_core_busy_seconds_total{job="aep-relay", instance="r", core="0"}', values: 0+30x60 }
      - { series: 'aep_relay_core_busy_seconds_total{job="aep-relay", instance="r", core="1"}', values: 0+30x20 600+60x40 }
    alert_rule_test:
      - { alertname: AepRelayCoreBusy, eval_time: 20m }
      - alertname: AepRelayCoreBusy
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r, core: "1" }
            exp_annotations:
              summary: "Core 1 of r is over 95% busy, which can be normal with fan-out. Add cores if the delivery latency rises too. AEP_WRITE_DELAY saves CPU time."
              runbook: docs/reference/benchmarks.md#cpu-use-is-not-headroom
  - interval: 1m
    input_series:
      - { series: 'aep_relay_turn_seconds_count{job="aep-relay", instance="r"}', values: 0+100x10 1101+100x20 }
      - { series: 'aep_relay_turn_seconds_bucket{job="aep-relay", instance="r", le="1.0"}', values: 0+100x30 }
    alert_rule_test:
      - { alertname: AepRelayCoreHeld, eval_time: 10m }
      - alertname: AepRelayCoreHeld
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "An event loop on r was blocked for over a second. Check for CPU throttling, swapping or very large events."
              runbook: docs/reference/operations.md#logs
  - interval: 1m
    input_series:
      - { series: 'aep_relay_delivery_seconds_bucket{job="aep-relay", instance="r", le="0.1"}', values: 0+100x20 2000+90x20 }
      - { series: 'aep_relay_delivery_seconds_bucket{job="aep-relay", instance="r", le="1.0"}', values: 0+100x40 }
      - { series: 'aep_relay_delivery_seconds_bucket{job="aep-relay", instance="r", le="+Inf"}', values: 0+100x40 }
    alert_rule_test:
      - { alertname: AepRelayDeliverySlow, eval_time: 20m }
      - alertname: AepRelayDeliverySlow
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "The p99 delivery latency on r is over 250 ms. Check the load with aep-relay top."
              runbook: docs/guide/monitoring.md#publishing-is-slow
  - interval: 1m
    input_series:
      - { series: 'aep_relay_congested_turns_total{job="aep-relay", instance="r"}', values: 0+10x20 200+50x20 }
      - { series: 'aep_relay_turns_total{job="aep-relay", instance="r"}', values: 0+100x40 }
    alert_rule_test:
      - { alertname: AepRelayPublishersWait, eval_time: 20m }
      - alertname: AepRelayPublishersWait
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r is slowing publishers down because deliveries cannot keep up. Run aep-relay connections --behind."
              runbook: docs/guide/monitoring.md#publishing-is-slow
  - interval: 1m
    input_series:
      - { series: 'aep_relay_slow_consumers_total{job="aep-relay", instance="r"}', values: 0+1x20 20+5x20 }
      - { series: 'aep_relay_connections{job="aep-relay", instance="r", kind="sse", core="0"}', values: 100x40 }
      - { series: 'aep_relay_connections{job="aep-relay", instance="r", kind="websocket", core="1"}', values: 100x40 }
      - { series: 'aep_relay_connections{job="aep-relay", instance="r", kind="http", core="1"}', values: 1000x40 }
    alert_rule_test:
      - { alertname: AepRelayConsumersCut, eval_time: 20m }
      - alertname: AepRelayConsumersCut
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r disconnects over 1% of its consumers per minute for reading too slowly. List them with aep-relay slow."
              runbook: docs/guide/monitoring.md#slow-consumers
  - interval: 1m
    input_series:
      - { series: 'aep_relay_replay_exhausted_total{job="aep-relay", instance="r"}', values: 3x10 4x20 }
    alert_rule_test:
      - { alertname: AepRelayGaps, eval_time: 10m }
      - alertname: AepRelayGaps
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "Consumers of r tried to resume from events that are no longer buffered. Raise --buffer or --buffer-bytes."
              runbook: docs/guide/monitoring.md#events-are-late-missing-or-repeated
  - interval: 1m
    input_series:
      - { series: 'aep_relay_config_reloads_total{job="aep-relay", instance="r", outcome="applied"}', values: 0+1x30 }
      - { series: 'aep_relay_config_reloads_total{job="aep-relay", instance="r", outcome="refused"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayReloadRefused, eval_time: 10m }
      - alertname: AepRelayReloadRefused
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r, outcome: refused }
            exp_annotations:
              summary: "r rejected a configuration reload and kept its previous settings. The log gives the reason."
              runbook: docs/reference/configuration.md#reload
  - interval: 1m
    input_series:
      - { series: 'aep_relay_store_failures_total{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayStoreFails, eval_time: 10m }
      - alertname: AepRelayStoreFails
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r cannot write to its data directory. Check free disk space and file ownership."
              runbook: docs/reference/session-store.md#the-data-directory
  - interval: 1m
    input_series:
      - { series: 'aep_relay_history_write_errors_total{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayHistoryNotWritten, eval_time: 10m }
      - alertname: AepRelayHistoryNotWritten
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r cannot write its history, so it refuses publishers. Check free disk space and the log."
              runbook: docs/reference/history.md#a-slow-or-full-disk
  - interval: 1m
    input_series:
      - { series: 'aep_relay_history_read_errors_total{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayHistoryNotRead, eval_time: 10m }
      - alertname: AepRelayHistoryNotRead
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r cannot read part of its history. Check the log, and restore a backup if history.db is damaged."
              runbook: docs/reference/history.md#damaged-files
  - interval: 1m
    input_series:
      - { series: 'aep_relay_session_dead_letters_total{job="aep-relay", instance="r"}', values: 7x10 8x20 }
    alert_rule_test:
      - { alertname: AepRelayDeadLetters, eval_time: 10m }
      - alertname: AepRelayDeadLetters
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r moved deliveries to the dead-letter queue. Inspect them with aep-relay dlq list."
              runbook: docs/guide/work-queues.md#handle-dead-letters
  - interval: 1m
    input_series:
      - { series: 'aep_relay_active_sessions_evicted_total{job="aep-relay", instance="r"}', values: 7x10 8x20 }
    alert_rule_test:
      - { alertname: AepRelayActiveSessionsEvicted, eval_time: 10m }
      - alertname: AepRelayActiveSessionsEvicted
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r evicts sessions that are still active, so consumers that resume them miss events. Raise AEP_MAX_SESSIONS."
              runbook: docs/guide/monitoring.md#events-are-late-missing-or-repeated
  - interval: 1m
    input_series:
      - { series: 'aep_relay_session_queue_full_total{job="aep-relay", instance="r"}', values: 7x10 8x20 }
    alert_rule_test:
      - { alertname: AepRelayQueueFull, eval_time: 10m }
      - alertname: AepRelayQueueFull
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r rejected tasks because their queue was full. The log names the session. Add workers, or raise AEP_SESSION_MAX_PENDING."
              runbook: docs/reference/protocol-sessions.md#retried-posts-and-full-subscriptions
  - interval: 1m
    input_series:
      - { series: 'aep_relay_unusable_files{job="aep-relay", instance="r"}', values: 0x4 1x10 }
    alert_rule_test:
      - { alertname: AepRelayFileUnusable, eval_time: 5m }
      - alertname: AepRelayFileUnusable
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r cannot use a changed certificate, key, token or map file, and still uses its previous content. The log names the file."
              runbook: docs/reference/configuration.md#reload
  - interval: 1m
    input_series:
      - { series: 'aep_relay_unowned_keys{job="aep-relay", instance="r"}', values: 1x9 0x9 1x40 }
    alert_rule_test:
      - { alertname: AepRelayUnownedEvents, eval_time: 9m }
      - { alertname: AepRelayUnownedEvents, eval_time: 45m }
      - alertname: AepRelayUnownedEvents
        eval_time: 55m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r has events of keys that belong to another cell, so clients can neither read nor erase them. The log names the keys and the remedy."
              runbook: docs/reference/cells.md#the-map
  - interval: 1m
    input_series:
      - { series: 'aep_relay_account_failures_total{job="aep-relay", instance="r"}', values: 0x3 2x10 8+6x15 }
    alert_rule_test:
      - { alertname: AepRelayAccountDatabaseFails, eval_time: 5m }
      - { alertname: AepRelayAccountDatabaseFails, eval_time: 8m }
      - alertname: AepRelayAccountDatabaseFails
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r cannot use its account database, so devices cannot sign in. The log has the database error."
              runbook: docs/reference/device-relay.md#outages-and-failover
  - interval: 1m
    input_series:
      - { series: 'aep_relay_pushes_total{job="aep-relay", instance="r", outcome="sent"}', values: 0+50x20 1000x30 }
      - { series: 'aep_relay_pushes_total{job="aep-relay", instance="r", outcome="refused"}', values: 0+1x20 70+50x30 }
    alert_rule_test:
      - { alertname: AepRelayPushesRefused, eval_time: 20m }
      - alertname: AepRelayPushesRefused
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "Over 20% of the pushes from r are refused. Check --push-topic and the APNs and FCM credentials in Gorush."
              runbook: docs/reference/device-relay.md#push-delivery
  - interval: 1m
    input_series:
      - { series: 'aep_relay_pushes_total{job="aep-relay", instance="r", outcome="sent"}', values: 0+5x30 }
      - { series: 'aep_relay_pushes_total{job="aep-relay", instance="r", outcome="given-up"}', values: 0x10 1x20 }
      - { series: 'aep_relay_pushes_total{job="aep-relay", instance="r", outcome="dropped"}', values: 0x30 }
    alert_rule_test:
      - { alertname: AepRelayPushesLost, eval_time: 10m }
      - alertname: AepRelayPushesLost
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r discarded pushes because retries ran out or the queue was full. Check Gorush."
              runbook: docs/reference/device-relay.md#push-delivery
  - interval: 1m
    input_series:
      - { series: 'aep_relay_push_queue{job="aep-relay", instance="r"}', values: 3x30 }
      - { series: 'aep_relay_pushes_total{job="aep-relay", instance="r", outcome="sent"}', values: 0+5x10 50x20 }
    alert_rule_test:
      - { alertname: AepRelayPushQueueStalled, eval_time: 10m }
      - alertname: AepRelayPushQueueStalled
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r has queued pushes but is sending none. Check that Gorush is reachable at --push-url."
              runbook: docs/reference/device-relay.md#push-delivery
  - interval: 1m
    input_series:
      - { series: 'aep_relay_cluster_lag_seconds{job="aep-relay", instance="r"}', values: 0x10 30x20 }
    alert_rule_test:
      - { alertname: AepRelayClusterLagging, eval_time: 10m }
      - alertname: AepRelayClusterLagging
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r is cut off from NATS or cannot keep up with the stream. Its log has the cause."
              runbook: docs/reference/cluster.md#failures
  - interval: 1m
    input_series:
      - { series: 'aep_relay_cluster_members{job="aep-relay", instance="r"}', values: 3x10 2x20 }
    alert_rule_test:
      - { alertname: AepRelayClusterMemberLost, eval_time: 10m }
      - alertname: AepRelayClusterMemberLost
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r sees fewer relays in the cluster than before. The admin page lists the members."
              runbook: docs/reference/cluster.md#failures
  - interval: 1m
    input_series:
      - { series: 'aep_relay_cluster_gaps_total{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayClusterGap, eval_time: 10m }
      - alertname: AepRelayClusterGap
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r found records missing from the NATS stream. Check AEP_CLUSTER_BYTES and the NATS storage."
              runbook: docs/reference/cluster.md#failures
  - interval: 1m
    input_series:
      - { series: 'aep_relay_cluster_rejected_total{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayClusterInvalidRecords, eval_time: 10m }
      - alertname: AepRelayClusterInvalidRecords
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r skipped invalid records. Check what else publishes to the NATS stream."
              runbook: docs/reference/cluster.md#failures
  - interval: 1m
    input_series:
      # 14 days and 10 minutes after the start of the test.
      - { series: 'aep_relay_tls_certificate_expiry_seconds{job="aep-relay", instance="r"}', values: 1210200x30 }
      - { series: 'aep_relay_tls_certificate_expiry_seconds{job="aep-relay", instance="plain"}', values: 0x30 }
    alert_rule_test:
      - { alertname: AepRelayCertificateExpiring, eval_time: 5m }
      - alertname: AepRelayCertificateExpiring
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "The TLS certificate of r is overdue for renewal. Renew it and reload the relay."
              runbook: docs/guide/deployment.md#serve-tls
  - interval: 1m
    input_series:
      # Certificates for six days: a new one, and one that has 36 hours and 10 minutes left.
      - { series: 'aep_relay_tls_certificate_expiry_seconds{job="aep-relay", instance="new"}', values: 518400x30 }
      - { series: 'aep_relay_tls_certificate_lifetime_seconds{job="aep-relay", instance="new"}', values: 518400x30 }
      - { series: 'aep_relay_tls_certificate_expiry_seconds{job="aep-relay", instance="short"}', values: 130200x30 }
      - { series: 'aep_relay_tls_certificate_lifetime_seconds{job="aep-relay", instance="short"}', values: 518400x30 }
      # A certificate for 90 days that has 14 days and 10 minutes left.
      - { series: 'aep_relay_tls_certificate_expiry_seconds{job="aep-relay", instance="long"}', values: 1210200x30 }
      - { series: 'aep_relay_tls_certificate_lifetime_seconds{job="aep-relay", instance="long"}', values: 7776000x30 }
    alert_rule_test:
      - { alertname: AepRelayCertificateExpiring, eval_time: 5m }
      - alertname: AepRelayCertificateExpiring
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: short }
            exp_annotations:
              summary: "The TLS certificate of short is overdue for renewal. Renew it and reload the relay."
              runbook: docs/guide/deployment.md#serve-tls
          - exp_labels: { severity: warning, job: aep-relay, instance: long }
            exp_annotations:
              summary: "The TLS certificate of long is overdue for renewal. Renew it and reload the relay."
              runbook: docs/guide/deployment.md#serve-tls
  - interval: 1m
    input_series:
      - { series: 'aep_relay_lease_role{job="aep-relay", instance="r", role="standby"}', values: 1x30 }
      - { series: 'aep_relay_lease_remaining_seconds{job="aep-relay", instance="r"}', values: 9x10 0x20 }
      - { series: 'aep_relay_lease_role{job="aep-relay", instance="no-lease", role="standby"}', values: 0x30 }
      - { series: 'aep_relay_lease_remaining_seconds{job="aep-relay", instance="no-lease"}', values: 0x30 }
    alert_rule_test:
      - { alertname: AepRelayNoActiveRelay, eval_time: 10m }
      - alertname: AepRelayNoActiveRelay
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r is a standby and sees no active relay. Check PostgreSQL; the relay's log has the cause."
              runbook: docs/reference/session-store.md#takeover
  - interval: 1m
    input_series:
      - { series: 'aep_relay_lease_losses_total{job="aep-relay", instance="r"}', values: 0x10 1x20 }
    alert_rule_test:
      - { alertname: AepRelayLeaseLost, eval_time: 10m }
      - alertname: AepRelayLeaseLost
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r lost its lease and disconnected its workers. Check its connection to PostgreSQL."
              runbook: docs/reference/session-store.md#takeover
  - interval: 1m
    input_series:
      # Full after 200 minutes.
      - { series: 'aep_relay_disk_free_bytes{job="aep-relay", instance="r"}', values: 4000000000-20000000x200 }
      - { series: 'aep_relay_disk_size_bytes{job="aep-relay", instance="r"}', values: 4000000000x200 }
      - { series: 'aep_relay_disk_free_bytes{job="aep-relay", instance="steady"}', values: 1000000000x200 }
      - { series: 'aep_relay_disk_size_bytes{job="aep-relay", instance="steady"}', values: 4000000000x200 }
      - { series: 'aep_relay_disk_free_bytes{job="aep-relay", instance="no-disk"}', values: 0x200 }
      - { series: 'aep_relay_disk_size_bytes{job="aep-relay", instance="no-disk"}', values: 0x200 }
    alert_rule_test:
      - { alertname: AepRelayDiskFilling, eval_time: 130m }
      - alertname: AepRelayDiskFilling
        eval_time: 145m
        exp_alerts:
          - exp_labels: { severity: critical, job: aep-relay, instance: r }
            exp_annotations:
              summary: "The data directory of r will be full within an hour, and publishers will be refused. Drop dead letters with aep-relay dlq, lower AEP_HISTORY_BYTES, or enlarge the volume."
              runbook: docs/reference/history.md#a-slow-or-full-disk
      - { alertname: AepRelayDiskLow, eval_time: 155m }
      - alertname: AepRelayDiskLow
        eval_time: 165m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "The data directory of r has under 20% free space. Drop dead letters with aep-relay dlq, lower AEP_HISTORY_BYTES, or enlarge the volume."
              runbook: docs/reference/history.md#a-slow-or-full-disk
  - interval: 1m
    input_series:
      - { series: 'aep_relay_session_fingerprints_dropped_total{job="aep-relay", instance="r"}', values: 7x10 8x20 }
    alert_rule_test:
      - { alertname: AepRelayDeduplicationFull, eval_time: 10m }
      - alertname: AepRelayDeduplicationFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r forgets tasks before the deduplication window ends, so a retried POST can repeat them. Raise AEP_SESSION_DEDUP_BYTES."
              runbook: docs/reference/session-store.md#size-the-memory
  - interval: 1m
    input_series:
      - { series: 'aep_relay_dropped_total{job="aep-relay", instance="r"}', values: 0x4 90000x9 90001+1x9 90010x10 }
    alert_rule_test:
      - { alertname: AepRelayEventsDropped, eval_time: 6m }
      - { alertname: AepRelayEventsDropped, eval_time: 11m }
      - alertname: AepRelayEventsDropped
        eval_time: 22m
        exp_alerts:
          - exp_labels: { severity: warning, job: aep-relay, instance: r }
            exp_annotations:
              summary: "r keeps dropping events for consumers that read too slowly. List them with aep-relay slow."
              runbook: docs/guide/monitoring.md#slow-consumers
      - { alertname: AepRelayEventsDropped, eval_time: 30m }
