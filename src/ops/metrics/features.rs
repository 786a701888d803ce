//! The metrics that were added after [`CoreMetrics`](super::CoreMetrics) was released.
//!
//! A core counts through `Outbox::extra_metrics`. Another thread gets its own set from `Metrics::thread_feature_metrics`.

use std::sync::LazyLock;

use super::value::AgeGauge;
use super::{Counter, Counters, Gauge, Gauges, MetricRow, StatusClass};

table! {
    /// The feature metrics of one core or thread, written by it alone.
    #[non_exhaustive]
    pub struct FeatureMetrics, rows FEATURE_ROWS, fields pub(crate),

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

    /// Responses on the routes that have a `RouteLabel`. They are reported as further series of `requests`.
    route_requests: Counters<(routes::RouteLabel, StatusClass)>,

    /// Requests whose scoped token or JWT was refused. The reason unavailable counts 503 responses.
    tokens_refused: Counters<refusals::TokenRefusal>,
    /// Configured JWT issuers for which the relay has no verification key.
    jwt_issuers_without_keys: Gauge,
    /// Changed or missing certificate, key and token files that the relay cannot use. It keeps their previous content.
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
    history_events_removed: Counters<removals::RemovalReason>,
    /// Bytes of JSON removed from the stored history.
    history_removed_bytes: Counters<removals::RemovalReason>,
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
    lease_role: Gauges<roles::LeaseRole>,
    /// Time left on the lease at the last check. 0 if it is free, its holder is loading, or the check failed.
    lease_remaining_seconds: Gauge,
    /// Times that this relay took the lease.
    lease_takeovers: Counter,
    /// Times that this relay lost the lease other than by shutting down.
    lease_losses: Counter,
    /// Attempts to read, take or renew the lease that failed with a database error.
    lease_errors: Counter,
}

pub(super) mod routes {
    use crate::ops::metrics::labels::{Label, labels};

    labels! {
        /// The `endpoint` label of a route that the released `Endpoint` has no member for.
        pub RouteLabel as "endpoint" {
            /// `/history`.
            History => "history",
            /// `/questions`.
            Questions => "questions",
        }
    }
}

pub(super) mod removals {
    use crate::ops::metrics::labels::{Label, labels};

    labels! {
        /// Why events were removed from the stored history.
        pub(crate) RemovalReason as "reason" {
            /// They were older than `AEP_HISTORY_AGE`.
            Age => "age",
            /// The history had reached `AEP_HISTORY_BYTES`.
            Size => "size",
            /// Their session was erased.
            Erasure => "erasure",
        }
    }
}

pub(super) mod roles {
    use crate::ops::metrics::labels::{Label, labels};

    labels! {
        /// A relay's role on a store's lease.
        pub(crate) LeaseRole as "role" {
            /// The relay holds the lease and serves the store.
            Active => "active",
            /// The relay waits to take over.
            Standby => "standby",
        }
    }
}

pub(super) mod refusals {
    use crate::ops::metrics::labels::{Label, labels};

    labels! {
        /// Why a scoped token was refused.
        pub(crate) TokenRefusal as "reason" {
            /// Neither a configured token nor a JWT.
            Unknown => "unknown",
            /// A JWT that cannot be decoded, or has an invalid standard claim.
            Malformed => "malformed",
            /// `iss` is not a configured issuer.
            Issuer => "issuer",
            /// No key has the JWT's `kid`.
            UnknownKey => "unknown-key",
            /// The signature is wrong.
            Signature => "signature",
            /// A logout token, or a token that is bound to a key.
            Kind => "token-type",
            /// `aud` is not a configured audience.
            Audience => "audience",
            /// The claims do not meet `require`.
            Require => "require",
            /// The grants are malformed or too many.
            Grants => "grants",
            /// `nbf` is in the future.
            NotYetValid => "not-yet-valid",
            /// `exp` has passed.
            Expired => "expired",
            /// The token was revoked, or lost a grant during a request.
            Revoked => "revoked",
            /// The token could not be checked, and the client was told to retry.
            Unavailable => "unavailable",
        }
    }
}

impl FeatureMetrics {
    /// Returns a set that no exposition includes.
    pub(crate) fn unexported_instance() -> &'static Self {
        static UNREPORTED: LazyLock<FeatureMetrics> = LazyLock::new(FeatureMetrics::default);
        &UNREPORTED
    }
}
