//! The table of all metrics that cores and named threads count.
//!
//! A row's doc comment is the help text, and the metric's name is `aep_relay_` plus the field's name, or plus the name
//! after `as`. A row's type is [`Counter`], [`Gauge`] or [`Histogram`], or [`Counters`] or [`Gauges`] for one value per
//! member of a label.

use super::labels::{
    AdminAction, AdminOutcome, CommandOutcome, ConnectionKind, Ending, Endpoint, EvictionCause, Label, LaggingOver,
    LeaseRole, PushOutcome, RejectionCode, ReloadOutcome, RemovalReason, StatusClass, TokenRefusal,
};
use super::value::{AgeGauge, Counter, Counters, Gauge, Gauges, Histogram, MetricValue};

/// Describes one field of [`CoreMetrics`] for the exposition.
pub(super) struct MetricRow {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) value: fn(&CoreMetrics) -> &dyn MetricValue,
}

/// Declares [`CoreMetrics`] and [`ROWS`].
macro_rules! table {
    ($(#[doc = $help:literal] $field:ident $(as $name:ident)?: $kind:ty,)*) => {
        /// The metrics of one core or thread, written by it alone.
        #[derive(Debug, Default)]
        // Two cores' counters never share a cache line, nor the pair of lines that is prefetched together.
        #[repr(align(128))]
        pub struct CoreMetrics {
            $(#[doc = $help] pub(crate) $field: $kind,)*
        }

        /// All metrics, in the order of the exposition.
        pub(super) const ROWS: &[MetricRow] =
            &[$(MetricRow { name: [$(stringify!($name),)? stringify!($field)][0], help: $help, value: |set| &set.$field },)*];
    };
}

table! {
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
    requests: Counters<(Endpoint, StatusClass)>,
    /// Time from receiving a complete publish request to queueing its 202 response, including fan-out to cores.
    publish_seconds: Histogram,
    /// Time that an event waits for its core to write it, excluding slow consumers and AEP_WRITE_DELAY.
    delivery_seconds: Histogram,
    /// Connections with a full socket buffer, by the further bytes that wait in the relay.
    lagging: Gauges<LaggingOver>,
    /// Bytes read from sockets.
    network_receive_bytes: Counter,
    /// Bytes written to sockets.
    network_transmit_bytes: Counter,
    /// Socket write calls that wrote at least one byte.
    writes: Counter,
    /// Event loop iterations.
    iterations as turns: Counter,
    /// Duration of event loop iterations, excluding waits for I/O. Expect under 10 ms unless events reach 1 MiB.
    iteration_seconds as turn_seconds: Histogram,
    /// Event loop iterations that ended with backpressure on publishers.
    congested_iterations as congested_turns: Counter,
    /// Bytes of inter-core messages waiting to be processed.
    mailbox_bytes: Gauge,
    /// Bytes of shared buffers that hold events being delivered.
    delivery_block_bytes: Gauge,
    /// Bytes held in the backlogs of slow consumers.
    backlog_bytes: Gauge,
    /// Bytes of requests, bodies and messages being received, and of large ones that wait to be processed.
    receiving_bytes: Gauge,
    /// Bytes used to store hello messages, subscriptions and session claims.
    subscription_bytes as remembered_bytes: Gauge,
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
    /// Dead letters deleted to stay within the limit of 1,000,000 or within AEP_SESSION_UNMATCHED_BYTES.
    dead_letters_pushed_out: Counter,
    /// Events without a subscriber that were rejected because AEP_SESSION_UNMATCHED_BYTES was full.
    dead_letters_refused: Counter,
    /// Duration of account database queries, including time in the queue.
    account_query_seconds as account_question_seconds: Histogram,
    /// Account database queries queued or in flight.
    account_queries as account_questions: Gauge,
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
    admin_actions: Counters<(AdminAction, AdminOutcome)>,
    /// 1 while /readyz reports that the relay is not ready, otherwise 0.
    not_ready: Gauge,
    /// Cores whose event loop has been stuck for five seconds. Requires the admin listener or the systemd watchdog.
    hanging_cores: Gauge,
    /// Configuration reloads.
    config_reloads: Counters<ReloadOutcome>,
    /// Keys of other cells whose events this relay retains. Clients can neither read nor erase those events.
    unowned_keys: Gauge,

    /// Bytes queued for connections that use compression, before compression.
    compression_input_bytes: Counter,
    /// Bytes produced for connections that use compression.
    compression_output_bytes: Counter,
    /// Shared compressors in use, at most AEP_COMPRESSORS per core.
    compressors: Gauge,
    /// Bytes that were lent to sockets with sendfile instead of being copied. See AEP_SENDFILE.
    sendfile_bytes: Counter,
    /// Kernel memory held by unacknowledged output, in sockets with at least 8 KiB. Measured about once a second.
    socket_bytes: Gauge,
    /// Connections that AEP_SESSION_AFFINITY moved to another core.
    connections_moved: Counter,

    /// Requests whose scoped token or JWT was refused. The reason unavailable counts 503 responses.
    tokens_refused: Counters<TokenRefusal>,
    /// Configured JWT issuers for which the relay has no verification key.
    jwt_issuers_without_keys: Gauge,
    /// Changed or missing certificate, key, token and map files that the relay cannot use. It keeps their old content.
    unusable_files: Gauge,
    /// Whole validity period of the certificate that expires first in the TLS chain; 0 without TLS.
    tls_certificate_lifetime_seconds: Gauge,

    /// Sessions that AEP_MAX_SESSIONS evicted within about a minute of an event. Not counted with AEP_HISTORY.
    active_sessions_evicted: Counter,

    /// Sessions that were erased on request.
    sessions_erased: Counter,

    /// Questions that wait for an answer.
    open_questions: Gauge,
    /// Age of the oldest open question by its event's time, or 0.
    oldest_question_seconds: AgeGauge,
    /// Open questions whose session a connected agent claims, except those that wait in a terminal.
    answerable_questions: Gauge,
    /// Age of the oldest answerable question by its event's time, or 0.
    oldest_answerable_question_seconds: AgeGauge,
    /// Open questions that were dropped from a full table.
    questions_dropped: Counter,

    /// Events written to the stored history.
    history_events: Counter,
    /// Events that were refused because the stored history could not be written.
    history_events_refused: Counter,
    /// Events removed from the stored history.
    history_events_removed: Counters<RemovalReason>,
    /// Bytes of JSON removed from the stored history.
    history_removed_bytes: Counters<RemovalReason>,
    /// Failed attempts to write the stored history.
    history_write_errors: Counter,
    /// Pages of replays and history requests that were read from the stored history.
    history_pages: Counter,
    /// Reads of the stored history that failed or met a damaged event.
    history_read_errors: Counter,
    /// Size of history.db, without its write-ahead log.
    history_bytes: Gauge,
    /// How far back every principal's stored history reaches. It stays below AEP_HISTORY_AGE if the size limit is hit.
    history_span_seconds: Gauge,
    /// Free disk space that the stored history keeps for removing events. With less, it refuses new events.
    history_disk_reserve_bytes: Gauge,

    /// Size of the data directory's file system, or 0 if no database is stored there.
    disk_size_bytes: Gauge,
    /// Available space on the data directory's file system.
    disk_free_bytes: Gauge,

    /// Events rejected because every matching tracked subscription was full. Producers must post them again.
    session_queue_full: Counter,
    /// Times that a session, stream or replay skipped an event because its expires_at had passed.
    session_expired_skipped: Counter,
    /// Fingerprints dropped early because AEP_SESSION_DEDUP_BYTES was full. A retry of such an event is delivered again.
    session_fingerprints_dropped: Counter,
    /// Age of the oldest task waiting in any work queue, or 0. A retry's age counts from its previous attempt.
    session_oldest_waiting_seconds: AgeGauge,

    /// 1 for this relay's failover role. Both values are 0 on a relay without a lease.
    lease_role: Gauges<LeaseRole>,
    /// Time left on the lease at the last check. 0 if it is free, its holder is loading, or the check failed.
    lease_remaining_seconds: Gauge,
    /// Times that this relay took the lease.
    lease_takeovers: Counter,
    /// Times that this relay lost the lease other than by shutting down.
    lease_losses: Counter,
    /// Attempts to read, take or renew the lease that failed with a database error.
    lease_errors: Counter,
}

impl CoreMetrics {
    /// Returns the open connections of all kinds.
    #[must_use]
    pub(crate) fn open_connections(&self) -> u64 {
        ConnectionKind::members().map(|kind| self.connections.value(kind)).sum()
    }
}
