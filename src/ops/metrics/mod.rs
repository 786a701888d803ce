//! Defines the Prometheus metrics.
//!
//! [`CoreMetrics`] is released and cannot gain fields, so new metrics go in the table in `metrics/features.rs`. In both
//! tables, a row's doc comment is the help text, and the metric's name is `aep_relay_` plus the field's name. A row's
//! type is [`Counter`], [`Gauge`] or [`Histogram`], or [`Counters`] or [`Gauges`] for one value per member of a label.
//!
//! Each core and each named thread is the only writer of its own [`CoreMetrics`], so counting is a plain load and store
//! without contention. A scrape sums the sets. Connections and busy time are reported per core, to show the balance
//! between cores.
//!
//! Labels are enums, never client text, so clients cannot add series. `metrics/limit_usage.rs` reports the usage of
//! limits, and `metrics/process.rs` the `process_` metrics. `metrics/metrics_doc_tests.rs` generates
//! `docs/reference/metrics.md` from the exposition.

/// Declares a set of metrics: the struct, and the list of its rows for the exposition.
macro_rules! table {
    (
        $(#[$meta:meta])* pub struct $name:ident, rows $rows:ident, fields $visibility:vis,
        $(#[doc = $help:literal] $field:ident: $kind:ty,)*
    ) => {
        $(#[$meta])*
        #[derive(Debug, Default)]
        // Two cores' counters never share a cache line, nor the pair of lines that is prefetched together.
        #[repr(align(128))]
        pub struct $name {
            $(#[doc = $help] $visibility $field: $kind,)*
        }

        pub(in crate::ops::metrics) const $rows: &[MetricRow<$name>] = &[$(MetricRow {
            name: stringify!($field),
            help: $help,
            value: |set| &set.$field,
        },)*];
    };
}

mod exposition;
mod features;
mod labels;
mod limit_usage;
#[cfg(all(test, target_os = "linux"))]
mod metrics_doc_tests;
mod process;
mod value;

use std::sync::Arc;
use std::sync::atomic::Ordering;

pub use exposition::Format;
pub(crate) use features::FeatureMetrics;
pub(crate) use features::refusals::TokenRefusal;
pub(crate) use features::removals::RemovalReason;
pub(crate) use features::roles::LeaseRole;
pub(crate) use features::routes::RouteLabel;
pub use labels::{
    AdminAction, AdminLabels, AdminOutcome, CommandOutcome, ConnectionKind, Ending, Endpoint, EvictionCause, Label,
    LaggingOver, PushOutcome, RejectionCode, ReloadOutcome, RequestLabels, StatusClass,
};
pub use value::{Counter, Counters, Gauge, Gauges, Histogram};

use crate::base::write_status::WriteStatuses;
use crate::limits::Limits;
use crate::ops::principals::PrincipalTable;
use limit_usage::LimitRow;
use value::{MetricValue, Sample};

table! {
    /// The metrics of one core, written by that core alone.
    pub struct CoreMetrics, rows ROWS, fields pub,

    /// Open connections.
    connections: Gauges<ConnectionKind>,
    /// Connections accepted.
    accepted: Counter,
    /// Connections rejected with 503 at the connection or file descriptor limit.
    refused: Counter,
    /// New connections moved to a core that had fewer connections.
    handed_over: Counter,
    /// TLS handshakes completed, resumed sessions included.
    tls_handshakes: Counter,
    /// TLS handshakes that resumed an earlier session.
    tls_resumptions: Counter,
    /// TLS handshakes that failed or timed out, including plain HTTP requests. AEP_LOG=debug shows the errors.
    tls_handshake_failures: Counter,
    /// Earliest expiry in the TLS certificate chain, as a Unix time; 0 without TLS.
    tls_certificate_expiry_seconds: Gauge,
    /// Connections closed. For devices, slow-consumer is close code 1013 and conflict is 4002.
    endings: Counters<Ending>,
    /// HTTP requests answered.
    requests: Counters<RequestLabels>,
    /// Time from receiving a complete publish request to queueing its 202 response, including fan-out to cores.
    publish_seconds: Histogram,
    /// Time that an event waits for its core to write it, excluding slow consumers and AEP_WRITE_DELAY.
    delivery_seconds: Histogram,
    /// Connections with a full socket buffer, by the further bytes that wait in the relay.
    lagging: Gauges<LaggingOver>,
    /// Bytes read from sockets.
    bytes_in: Counter,
    /// Bytes written to sockets.
    bytes_out: Counter,
    /// Socket write calls that wrote at least one byte.
    writes: Counter,
    /// Event loop iterations.
    turns: Counter,
    /// Duration of event loop iterations, excluding waits for I/O. Expect under 10 ms unless events reach 1 MiB.
    turn_seconds: Histogram,
    /// Event loop iterations that ended with backpressure on publishers.
    congested_turns: Counter,
    /// Bytes of inter-core messages waiting to be processed.
    mailbox_bytes: Gauge,
    /// Bytes of shared buffers that hold events being delivered.
    delivery_block_bytes: Gauge,
    /// Bytes held in the backlogs of slow consumers.
    backlog_bytes: Gauge,
    /// Bytes of requests, bodies and messages being received, and of large ones that wait to be processed.
    receiving_bytes: Gauge,
    /// Bytes used to store hello messages, subscriptions and session claims.
    remembered_bytes: Gauge,
    /// Activity events accepted, duplicates included.
    events_in: Counter,
    /// Accepted events that AEP_VALIDATE=strict would refuse.
    events_nonconforming: Counter,
    /// Activity events and batches rejected.
    rejected: Counters<RejectionCode>,
    /// Events whose source and id were already in the session's replay buffer.
    duplicates: Counter,
    /// Activity events queued for delivery, counted once per consumer.
    deliveries: Counter,
    /// Debug and info events dropped for slow consumers, counted once per consumer.
    dropped: Counter,
    /// Activity relay consumers disconnected for being too slow.
    slow_consumers: Counter,
    /// Open SSE streams and WebSocket subscriptions on the activity relay.
    subscriptions: Gauge,
    /// Replays started, including those of slow consumers that catch up by cursor.
    replays: Counter,
    /// Gap and replay-exhausted notices sent to consumers that asked for events that are gone.
    replay_exhausted: Counter,
    /// Sessions in the replay buffers.
    sessions: Gauge,
    /// Sessions evicted from the replay buffers, by the limit that was reached.
    sessions_evicted: Counters<EvictionCause>,
    /// Bytes used by replay buffers.
    replay_bytes: Gauge,
    /// Control commands.
    commands: Counters<CommandOutcome>,
    /// Events appended to session logs, counted once per log.
    session_entries: Counter,
    /// Tracked deliveries waiting to be acknowledged.
    session_pending: Gauge,
    /// Retries of tracked deliveries. Many retries with few dead letters suggest too short an ack_timeout_ms.
    session_retries: Counter,
    /// Tracked deliveries that were acknowledged.
    session_acknowledged: Counter,
    /// Tracked deliveries that became dead letters.
    session_dead_letters: Counter,
    /// Events marked at_least_once or replayable that matched no tracked subscription.
    session_unmatched: Counter,
    /// Tracked subscriptions whose session has timed out.
    session_dormant_subscriptions: Gauge,
    /// Absent workers' tracked subscriptions ended by AEP_SUBSCRIPTION_EXPIRY or AEP_SESSION_MAX_DORMANT.
    session_subscriptions_expired: Counter,
    /// Open connections of registered devices.
    device_routes: Gauge,
    /// Timeline updates sent to phones.
    device_updates: Counter,
    /// Updates dropped because a phone's queue or the memory for updates was full, counted once per phone.
    device_updates_dropped: Counter,
    /// Late or duplicate desktop replies, which matched no pending call.
    device_replies_ignored: Counter,
    /// Device frames dropped by the rate limit.
    device_frames_dropped: Counter,
    /// Duration of commits to the delivery database.
    store_commit_seconds: Histogram,
    /// Changes committed to the delivery database.
    store_changes: Counter,
    /// Failed writes to the delivery database.
    store_failures: Counter,
    /// Bytes waiting to be written to the delivery database. Above 64 MiB, posting a tracked event gets 500.
    store_queue_bytes: Gauge,
    /// Dead letters currently stored.
    dead_letters: Gauge,
    /// Dead letters deleted to stay within the limit of 1,000,000.
    dead_letters_pushed_out: Counter,
    /// Duration of account database queries, including time in the queue.
    account_question_seconds: Histogram,
    /// Account database queries queued or in flight.
    account_questions: Gauge,
    /// Account database queries that failed or timed out.
    account_failures: Counter,
    /// Finished push notifications.
    pushes: Counters<PushOutcome>,
    /// Push notifications waiting to be sent to the push server.
    push_queue: Gauge,
    /// Relays whose heartbeats this relay receives, including itself. 0 without a cluster.
    cluster_members: Gauge,
    /// Age in whole seconds of the oldest write that this relay has not read back from NATS.
    cluster_lag_seconds: Gauge,
    /// Records in NATS that this relay has yet to read.
    cluster_lag_records: Gauge,
    /// Bytes of events waiting to be stored in NATS.
    cluster_queue_bytes: Gauge,
    /// Records read from NATS.
    cluster_records: Counter,
    /// Invalid records and lines skipped in the NATS stream.
    cluster_rejected: Counter,
    /// Times that records were missing from the NATS stream.
    cluster_gaps: Counter,
    /// Sessions loaded from NATS so that a consumer could resume.
    cluster_cold_reads: Counter,
    /// Attempts to fetch a JWT issuer's keys from jwks-url.
    jwks_fetches: Counter,
    /// Failed attempts to fetch a JWT issuer's keys.
    jwks_failures: Counter,
    /// Actions requested through the admin API.
    admin_actions: Counters<AdminLabels>,
    /// 1 while /readyz reports that the relay is not ready, otherwise 0.
    not_ready: Gauge,
    /// Cores whose event loop has been stuck for five seconds. Requires the admin listener or the systemd watchdog.
    hanging_cores: Gauge,
    /// Configuration reloads.
    config_reloads: Counters<ReloadOutcome>,
}

struct MetricRow<S> {
    name: &'static str,
    help: &'static str,
    value: fn(&S) -> &dyn MetricValue,
}

impl CoreMetrics {
    /// Returns the open connections of all kinds.
    #[must_use]
    pub fn open_connections(&self) -> u64 {
        ConnectionKind::members().map(|kind| self.connections.value(kind)).sum()
    }
}

/// The usage of one limit.
#[derive(Debug, Clone, Copy)]
pub struct LimitUsage {
    /// The name of the limit's setting.
    pub what: &'static str,
    /// The current usage.
    pub used: u64,
    /// The limit.
    pub max: u64,
}

/// The metrics of all cores and named threads.
#[derive(Debug, Clone)]
pub struct Metrics {
    /// The cores' sets, then the threads'.
    sets: Arc<[Arc<CoreMetrics>]>,
    /// One set for each of `sets`.
    feature_sets: Arc<[Arc<FeatureMetrics>]>,
    cores: usize,
    threads: Arc<[&'static str]>,
    limit_rows: Arc<[LimitRow]>,
    /// `AEP_HISTORY_BYTES`, or 0 without a stored history.
    history_bytes_max: u64,
    principals: Arc<PrincipalTable>,
    write_statuses: Arc<WriteStatuses>,
}

impl Metrics {
    /// Creates zeroed metrics for `cores` cores.
    #[must_use]
    pub fn new(cores: usize) -> Self {
        Self::with_threads(cores, &[])
    }

    /// Creates zeroed metrics for the cores and the named threads.
    #[must_use]
    pub fn with_threads(cores: usize, threads: &[&'static str]) -> Self {
        let sets = (0..cores + threads.len()).map(|_| Arc::default()).collect();
        let feature_sets = (0..cores + threads.len()).map(|_| Arc::default()).collect();
        Self {
            sets,
            feature_sets,
            cores,
            threads: threads.into(),
            limit_rows: Arc::default(),
            history_bytes_max: 0,
            principals: Arc::default(),
            write_statuses: Arc::default(),
        }
    }

    /// Also reports the usage of `limits`.
    #[must_use]
    pub fn with_limits(self, limits: &Limits) -> Self {
        Self { limit_rows: limit_usage::exported_limit_rows(limits, self.cores).into(), ..self }
    }

    /// Sets the limit that [`Self::storage_usage`] reports for the stored history.
    pub(crate) fn with_history_limit(self, history_bytes_max: u64) -> Self {
        Self { history_bytes_max, ..self }
    }

    /// Returns a named thread's set. The values of an unknown thread are not reported.
    #[must_use]
    pub fn thread(&self, name: &str) -> Arc<CoreMetrics> {
        let place = self.threads.iter().position(|thread| *thread == name);
        place.and_then(|place| self.sets.get(self.cores + place)).cloned().unwrap_or_default()
    }

    /// Returns a core's set. The values of an unknown core are not reported.
    #[must_use]
    pub fn core(&self, index: usize) -> Arc<CoreMetrics> {
        self.sets.get(..self.cores).and_then(|cores| cores.get(index)).cloned().unwrap_or_default()
    }

    /// Returns the feature metrics of a named thread. The values of an unknown thread are not reported.
    pub(crate) fn thread_feature_metrics(&self, name: &str) -> Arc<FeatureMetrics> {
        let place = self.threads.iter().position(|thread| *thread == name);
        place.and_then(|place| self.feature_sets.get(self.cores + place)).cloned().unwrap_or_default()
    }

    /// Returns the feature metrics of a core. The values of an unknown core are not reported.
    pub(crate) fn core_feature_metrics(&self, index: usize) -> Arc<FeatureMetrics> {
        self.feature_sets.get(..self.cores).and_then(|cores| cores.get(index)).cloned().unwrap_or_default()
    }

    pub(crate) fn principal_table(&self) -> &Arc<PrincipalTable> {
        &self.principals
    }

    pub(crate) fn write_statuses(&self) -> &WriteStatuses {
        &self.write_statuses
    }

    /// Encodes all metrics for a scrape.
    #[must_use]
    pub fn exposition(&self, format: Format) -> String {
        exposition::encode(self, format)
    }

    /// Updates the reported limits after a reload.
    pub fn set_limits(&self, limits: &Limits) {
        let new = limit_usage::exported_limit_rows(limits, self.cores);
        for (row, new) in self.limit_rows.iter().zip(new) {
            row.max.store(new.max.into_inner(), Ordering::Relaxed);
        }
    }

    /// Returns the usage of each limit given to [`Self::with_limits`].
    pub fn limit_usage(&self) -> impl Iterator<Item = LimitUsage> {
        self.limit_rows.iter().map(|row| LimitUsage {
            what: row.what,
            used: self.sum(row.used),
            max: row.max.load(Ordering::Relaxed) as u64,
        })
    }

    /// Returns the last measured usage of the stored history and of the disk, if the relay has them.
    ///
    /// These are not among the exported limits, whose alert would fire for a history that has reached its normal size.
    pub(crate) fn storage_usage(&self) -> impl Iterator<Item = LimitUsage> {
        let sum = |value: fn(&FeatureMetrics) -> u64| self.feature_sets.iter().map(|set| value(set)).sum::<u64>();
        let history_bytes = sum(|set| set.history_bytes.value());
        let size = sum(|set| set.disk_size_bytes.value());
        let free = sum(|set| set.disk_free_bytes.value());

        let history = LimitUsage { what: "history-bytes", used: history_bytes, max: self.history_bytes_max };
        let disk = LimitUsage { what: "disk-bytes", used: size.saturating_sub(free), max: size };
        [history, disk].into_iter().filter(|usage| usage.max > 0)
    }

    fn per_core_metrics(&self) -> impl Iterator<Item = &CoreMetrics> {
        self.sets.iter().take(self.cores).map(Arc::as_ref)
    }

    /// Sums one value over all sets: `metrics.sum(|core| core.sessions.value())`.
    #[must_use]
    pub fn sum(&self, value: impl Fn(&CoreMetrics) -> u64) -> u64 {
        self.sets.iter().map(|set| value(set)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::time::Duration;

    /// Returns the exposition without the `process_` metrics, which vary.
    fn exposition_without_process_metrics(metrics: &Metrics) -> String {
        let text = metrics.exposition(Format::Text);
        text.lines().filter(|line| !line.contains("process_")).map(|line| format!("{line}\n")).collect()
    }

    #[test]
    fn counts_are_summed_and_connections_are_reported_per_core() {
        let metrics = Metrics::new(2);
        let first = metrics.core(0);
        let second = metrics.core(1);
        first.events_in.add(3);
        second.events_in.add(4);
        second.connections.raise(ConnectionKind::EventStream);
        second.endings.increment(Ending::SlowConsumer);
        first.requests.increment(RequestLabels { endpoint: Endpoint::Events, status: StatusClass::from_status(202) });
        first.turn_seconds.observe(Duration::from_millis(7));
        second.turn_seconds.observe(Duration::from_millis(1500));
        first.sessions.set(5);
        second.sessions.set(6);

        let text = metrics.exposition(Format::OpenMetrics);
        for line in [
            "# HELP aep_relay_events_in Activity events accepted, duplicates included.",
            "# TYPE aep_relay_events_in counter",
            "aep_relay_events_in_total 7",
            "aep_relay_connections{kind=\"sse\",core=\"1\"} 1",
            "aep_relay_connections{kind=\"sse\",core=\"0\"} 0",
            "aep_relay_endings_total{reason=\"slow-consumer\"} 1",
            "aep_relay_requests_total{endpoint=\"events\",status=\"2xx\"} 1",
            "aep_relay_sessions 11",
            "aep_relay_turn_seconds_bucket{le=\"0.005\"} 0",
            "aep_relay_turn_seconds_bucket{le=\"0.01\"} 1",
            "aep_relay_turn_seconds_bucket{le=\"1.0\"} 1",
            "aep_relay_turn_seconds_bucket{le=\"+Inf\"} 2",
            "aep_relay_turn_seconds_count 2",
            "aep_relay_turn_seconds_sum 1.507",
            "aep_relay_core_busy_seconds_total{core=\"0\"} 0.007",
            "aep_relay_core_busy_seconds_total{core=\"1\"} 1.5",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
        assert_eq!(metrics.sum(|core| core.sessions.value()), 11);
    }

    #[test]
    fn a_limit_and_its_usage_have_the_same_label() {
        let limits = Limits { connections_max: 4, delivery_bytes_max: 10, ..Limits::default() };
        let metrics = Metrics::new(2).with_limits(&limits);
        metrics.core(0).connections.raise(ConnectionKind::WebSocket);
        metrics.core(1).connections.raise(ConnectionKind::Http);
        metrics.core(1).delivery_block_bytes.set(7);
        let text = exposition_without_process_metrics(&metrics);
        for line in [
            "aep_relay_limit_used{what=\"max-connections\"} 2",
            "aep_relay_limit{what=\"max-connections\"} 4",
            "aep_relay_limit_used{what=\"delivery-bytes\"} 7",
            "aep_relay_limit{what=\"delivery-bytes\"} 20",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }

    #[test]
    fn a_renamed_metric_is_served_under_both_names() {
        let metrics = Metrics::new(1);
        metrics.core(0).bytes_in.add(5);
        let text = exposition_without_process_metrics(&metrics);
        assert!(text.contains("\naep_relay_network_receive_bytes_total 5\n"), "{text}");
        assert!(text.contains("\n# HELP aep_relay_bytes_in_total Alias of"), "{text}");
        assert!(text.contains("\naep_relay_bytes_in_total 5\n"), "{text}");
    }

    #[test]
    fn exposition_line_count_is_independent_of_metric_values() {
        let metrics = Metrics::new(3);
        let before = exposition_without_process_metrics(&metrics).lines().count();
        let core = metrics.core(1);
        core.requests.increment(RequestLabels { endpoint: Endpoint::Other, status: StatusClass::from_status(777) });
        core.rejected.increment(RejectionCode::InvalidEvent);
        core.bytes_out.add(u64::MAX);
        core.bytes_out.add(u64::MAX);
        assert_eq!(exposition_without_process_metrics(&metrics).lines().count(), before);
    }

    #[test]
    fn every_metric_name_and_help_text_is_valid_in_the_exposition() {
        let mut names = HashSet::new();
        let features = features::FEATURE_ROWS.iter().map(|row| (row.name, row.help));
        for (name, help) in ROWS.iter().map(|row| (row.name, row.help)).chain(features) {
            assert!(names.insert(name), "{name} is defined twice");
            assert!(help.starts_with(' ') && help.ends_with('.'), "{name}: {help:?}");
            assert!(!name.ends_with("_total"), "{name}: the _total suffix is added automatically");
        }
    }

    #[test]
    fn an_unknown_core_is_not_reported() {
        let metrics = Metrics::new(1);
        let before = exposition_without_process_metrics(&metrics);
        metrics.core(1).turns.increment();
        assert_eq!(exposition_without_process_metrics(&metrics), before);
    }

    #[test]
    fn a_named_thread_is_summed_but_not_listed_as_a_core() {
        let metrics = Metrics::with_threads(1, &["first", "second"]);
        let lines = exposition_without_process_metrics(&Metrics::new(1));
        assert_eq!(exposition_without_process_metrics(&metrics), lines);
        metrics.core(0).events_in.add(1);
        metrics.thread("first").events_in.add(2);
        metrics.thread("second").events_in.add(4);
        metrics.thread("third").events_in.add(8);
        metrics.core(1).events_in.add(16);
        assert_eq!(metrics.sum(|set| set.events_in.value()), 7);
        assert_eq!(metrics.thread("second").events_in.value(), 4);
        assert!(exposition_without_process_metrics(&metrics).contains("aep_relay_events_in_total 7\n"));
        assert_eq!(exposition_without_process_metrics(&metrics).lines().count(), lines.lines().count());
    }
}
