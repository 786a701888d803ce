//! All configurable limits, with their units, their defaults and what a client sees when it reaches one.
//!
//! `ops/config/mod.rs` builds one [`Limits`] value. The engine and the protocols read only that. Fixed memory limits
//! are constants in this module. `limits/budget.rs` adds up the memory that all limits allow.
//!
//! `ops/config/mod.rs` and the assertions in this module keep the limits consistent with each other:
//!
//! - A request body is at most `MESSAGE_BYTES_MAX` long, so that offsets into it fit in 32 bits.
//! - The largest allowed message fits in the receive buffers (`receiving_bytes_max`).
//! - The largest allowed message, plus `FRAMING_BYTES`, fits in one connection's write queue (`write_queue_bytes_max`)
//!   and in a core's delivery buffers (`delivery_bytes_max`), so it can always be delivered.
//! - The limit on one write queue does not exceed the limit on all write queues (`backlog_bytes_max`).
//! - The replay buffers are large enough (`replay_bytes_min`) to hold any accepted event after evicting older ones.

mod budget;
mod devices;
mod live_sessions;

use std::time::Duration;

pub(crate) use crate::limits::budget::MemoryBudget;
pub(crate) use crate::limits::devices::{
    DEVICE_BODY_BYTES_MAX, DEVICE_NAME_BYTES_MAX, DEVICE_TEXT_BYTES_MAX, DeviceLimits, REGISTRATION_BYTES_MAX,
};
pub(crate) use crate::limits::live_sessions::SessionKind;

/// The configurable limits. Counts and sizes are at least 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    // ── engine ──
    /// Maximum open connections. Further ones get 503 with `Retry-After`.
    pub connections_max: usize,
    /// Maximum bytes queued for one connection; beyond it, the client is a slow consumer. An empty queue accepts any
    /// one message.
    pub write_queue_bytes_max: usize,
    /// Maximum total bytes in slow consumers' backlogs. Above it, consumers with large, stalled backlogs are closed.
    pub backlog_bytes_max: usize,
    /// Maximum bytes of delivery blocks per core. Above it, the oldest block's unsent bytes move to backlogs.
    pub delivery_bytes_max: usize,
    /// Maximum total bytes of partly received requests and messages. Above it, only one connection is read. The others
    /// wait up to `body_time`, then get 503 or close code 1013. Each connection may always buffer
    /// [`RECEIVE_BYTES_FREE`] bytes.
    pub receiving_bytes_max: usize,
    /// Maximum total bytes of hellos, subscriptions with their positions, and claims. Above it, subscriptions and
    /// hellos larger than [`CONNECTION_BYTES`] are refused, and a connection that adds a claim keeps only its newest.
    pub subscription_bytes_max: usize,
    /// Maximum bytes of a request line and headers. A larger request gets 431, or 414 if the line alone is too long.
    pub head_bytes_max: usize,
    /// Timeout from a request's first byte to the end of its headers. A slower request gets 408.
    pub head_time: Duration,
    /// Time for receiving a body or a WebSocket message. After it, the sender must sustain
    /// [`BODY_BYTES_PER_SECOND_MIN`], or it gets 408 or close code 1008.
    pub body_time: Duration,
    /// Idle timeout of a new or keep-alive HTTP connection, which is closed silently.
    pub keep_alive_time: Duration,
    /// Idle time after which an event stream gets a heartbeat comment.
    pub heartbeat_interval: Duration,
    /// Shutdown timeout, after which the process exits with status 1. It starts after the grace period of
    /// [`Self::drain_work_time`].
    pub drain_time: Duration,
    /// Time over which a shutdown first closes streams and WebSockets. Zero closes all at once.
    pub drain_spread: Duration,
    /// Range of the random reconnect delay sent to clients closed by `drain_spread` or by an operator.
    pub retry_spread: Duration,
    /// How long the relay goes on serving after it has reported that it is shutting down.
    pub drain_delay: Duration,
    /// Whether a connection that uses one session moves to the core that owns that session.
    pub session_affinity: bool,
    /// Whether SSE streams and WebSockets are compressed for clients that offer it.
    pub compression: bool,
    /// Shared compressors per core. Further groups of consumers get events compressed without history.
    pub compressors_max: usize,
    /// The memory that each core may use for the compressed frames of long WebSocket messages. A message that does not
    /// fit in half of it is sent uncompressed.
    pub long_frames_bytes_max: usize,

    // ── activity relay ──
    /// Maximum bytes of a POST body or WebSocket message. A larger one gets 413 or close code 1009.
    pub body_bytes_max: usize,
    /// Maximum events per NDJSON batch. A larger batch gets 413 `too-many-events`.
    pub batch_events_max: usize,
    /// Whether events must match the full schema. Otherwise the looser rules of the reference relay apply.
    pub strict_validation: bool,
    /// Whether connections use TLS, which adds to the memory that each may hold.
    pub tls: bool,
    /// Whether each command is logged with its principal. Set when scoped tokens are configured.
    pub logs_commands: bool,
    /// Whether clients without a token may read, which needs a read rate for each of their addresses.
    pub anonymous_clients: bool,
    /// Whether the relay is part of a cluster.
    pub cluster: bool,
    /// Memory for events waiting to be stored in NATS.
    pub cluster_publish_bytes_max: usize,
    /// Memory for history read from NATS.
    pub cluster_cold_bytes_max: usize,
    /// Events retained per session. The lowest position is evicted first.
    pub buffer_events_max: usize,
    /// Sessions retained. The least recently written is evicted first.
    pub sessions_max: usize,
    /// Maximum sessions per subscription in a `closing` frame, which also sizes each WebSocket's position log. A frame
    /// that omits sessions has `truncated`.
    pub closing_sessions_max: usize,
    /// Maximum total bytes of replay buffers. The least recently written sessions are evicted.
    pub replay_bytes_max: usize,
    /// Maximum resume positions per subscription. A request with more gets 400 or `limit-exceeded`.
    pub from_positions_max: usize,
    /// Maximum subscriptions per WebSocket. Further ones get `limit-exceeded`.
    pub subscriptions_per_connection_max: usize,
    /// Maximum claims per connection. Above it, the oldest claim is released.
    pub claims_per_connection_max: usize,
    /// Maximum values per filter. A larger filter gets `limit-exceeded`.
    pub filter_scalars_max: usize,
    /// Timeout from the upgrade to the hello, after which the client gets `hello-required` and close code 1008.
    pub hello_time: Duration,
    /// Maximum bytes of a hello. A larger one gets `invalid-hello` and close code 1008 as soon as the excess is known.
    pub hello_bytes_max: usize,
    /// Whether activity events are kept on disk.
    pub history: bool,
    /// Whether `POST /events` may carry commands.
    pub post_commands: bool,
    /// The shortest time between two writes of events to one consumer of the activity relay.
    pub write_delay: Duration,

    // ── session transport ──
    /// Whether the session transport is enabled and counts toward the memory budget.
    pub sessions: bool,
    /// Maximum open sessions. Opening another gets 503 with `Retry-After`. The same number of ended sessions is
    /// remembered.
    pub open_sessions_max: usize,
    /// Maximum total bytes of session logs, pending deliveries and subscriptions. Above it, the largest log is trimmed.
    /// If none can be, subscriptions are rejected and tracked events become dead letters at once.
    pub session_bytes_max: usize,
    /// Maximum subscriptions per session. Further ones get `subscription.rejected`.
    pub session_subscriptions_max: usize,
    /// Pending deliveries per subscription. A full subscription takes no more events.
    pub session_pending_max: usize,
    /// How long a session stays open without a stream or a POST.
    pub session_grace_time: Duration,
    /// A session ends with `session_timeout` after this long without an event. Zero disables it.
    pub session_idle_time: Duration,
    /// The grace time of sessions recovered at startup.
    pub session_recovery_time: Duration,
    /// The default heartbeat interval of a session's streams.
    pub session_heartbeat: Duration,
    /// How long a tracked subscription lasts without a client. Zero ends it when its session times out.
    pub subscription_expiry: Duration,
    /// Tracked subscriptions of timed-out sessions. Above this limit, the oldest expire early.
    pub dormant_subscriptions_max: usize,
    /// A tracked event that is posted again within this time is delivered only once. Zero disables deduplication.
    pub session_dedup_window: Duration,
    /// Memory for recognizing repeated events. When it is full, the oldest are forgotten early.
    pub session_dedup_bytes_max: usize,
    /// Maximum bytes of stored dead letters whose event had no subscriber. Above it, the tenant that holds the most
    /// gets `rate_limited`, and loses its oldest such letters to those of other tenants.
    pub session_unmatched_bytes_max: usize,
    /// How long a named worker keeps its leases after its stream has ended.
    pub session_reconnect_time: Duration,

    // ── device relay ──
    /// The device relay's limits.
    pub devices: DeviceLimits,
}

/// Bytes per second, and burst, that each connection may publish while heavier publishers are under backpressure; see
/// [`Limits::allowance_bytes`].
pub(crate) const ALLOWANCE_BYTES: usize = 32 << 10;
/// The capacity of a core's fan-out lane, in units of [`Limits::stage_bytes`].
pub(crate) const FANOUT_STAGES: usize = 4;
/// Queued bytes above which a consumer can cause backpressure; see [`Limits::large_queue_threshold_bytes`].
pub(crate) const HEAVY_BYTES: usize = 1 << 20;
/// How long after its last progress a consumer with a full socket still counts as reading.
pub(crate) const READING_TIME: Duration = Duration::from_secs(2);
/// How long a lagging consumer that keeps reading can cause backpressure, so that a trickle cannot slow publishers
/// forever.
pub(crate) const CATCH_UP_TIME: Duration = Duration::from_secs(15);
/// The minimum rate of a body or message after `body_time`. A slower sender gets 408 or close code 1008.
pub(crate) const BODY_BYTES_PER_SECOND_MIN: usize = 1024;
/// The window over which [`BODY_BYTES_PER_SECOND_MIN`] is measured. Earlier bytes earn no credit.
pub(crate) const BODY_RATE_TIME: Duration = Duration::from_secs(10);
/// Bytes that each connection may buffer even when `receiving_bytes_max` is exhausted.
pub(crate) const RECEIVE_BYTES_FREE: usize = 16 << 10;
/// The minimum rate of the one connection that may read beyond `receiving_bytes_max` (the *favoured* one). Below it, a
/// waiting connection takes its place.
pub(crate) const FAVOUR_BYTES_PER_SECOND_MIN: usize = 64 << 10;
/// How long the favoured connection may stay below [`FAVOUR_BYTES_PER_SECOND_MIN`].
pub(crate) const FAVOUR_TIME: Duration = Duration::from_secs(1);
/// Connections that may hold memory beyond `receiving_bytes_max`: the favoured one and one predecessor. To admit
/// another, a predecessor gets 503 or close code 1013.
pub(crate) const BORROWERS_MAX: usize = 2;
/// Maximum headers per request. A request with more gets 431.
pub(crate) const HEADER_FIELDS_MAX: usize = 100;
/// Maximum fragments per WebSocket message. A message with more gets close code 1009.
///
/// Client libraries choose the size of fragments, so this allows one for each byte of the largest default message.
/// Fragments take no memory, and the upload timeout ends a message that does not grow.
pub(crate) const FRAGMENTS_MAX: u32 = 32 << 20;
/// Idle time after which a WebSocket peer is pinged.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a WebSocket peer has to answer a ping when another connection competes for its commands.
pub(crate) const PROBE_TIME: Duration = Duration::from_secs(10);
/// A probed peer whose TCP stack has also answered nothing for this long is disconnected.
pub(crate) const PROBE_ACK_TIME: Duration = Duration::from_secs(9);
/// A core that oversleeps by this much counts as paused, and restarts its WebSocket peers' idle timeouts.
pub(crate) const STANDSTILL_MIN: Duration = Duration::from_secs(2);
/// The resolution of connection timers. Timeouts are far longer, and timers wake a core at most 125 times a second.
pub(crate) const TIMER_TICK_MS: u64 = 8;
/// The idle timeout of a WebSocket. Also closes any connection whose peer acknowledges or reads nothing for this long
/// (`TCP_USER_TIMEOUT`).
pub(crate) const PEER_SILENCE_MAX: Duration = Duration::from_secs(90);
/// Timeout for the peer to confirm a close.
pub(crate) const CLOSE_TIME: Duration = Duration::from_secs(1);
/// Bytes of a refused upload that are read and discarded, so that the client can read the error.
pub(crate) const DISCARD_BYTES_MAX: usize = 64 << 20;
/// How long a refused upload is read and discarded.
pub(crate) const DISCARD_TIME: Duration = Duration::from_secs(5);
/// Maximum nesting of JSON arrays and objects.
pub(crate) const JSON_DEPTH_MAX: usize = 128;
/// Ends the name of a *live session*, which holds the deltas of the session that has the rest of the name.
pub(crate) const LIVE_SUFFIX: &str = "~live";
/// Evicted sessions that are remembered, to report a gap on resume.
pub(crate) const TOMBSTONES_MAX: usize = 4096;
/// Tombstones, names included, use at most `replay_bytes_max` divided by this. The oldest are forgotten first.
pub(crate) const TOMBSTONES_SHARE: usize = 16;
/// Memory per connection for subscriptions, and the same amount for claims. Above it, a subscription gets
/// `limit-exceeded`, or the oldest claim is released. See [`Limits::connection_subscription_bytes_max`].
pub(crate) const CONNECTION_SUBSCRIPTION_BYTES_MAX: usize = 16 << 20;
/// `closing` frames omit sessions with longer names, to bound the memory of each consumer's positions.
pub(crate) const CLOSING_NAME_BYTES_MAX: usize = 4 << 10;
/// Maximum bytes of log lines queued for standard error. Further lines are dropped and counted. As many bytes may be in
/// the writer's batch.
pub(crate) const LOG_BYTES_MAX: usize = 256 << 10;
/// The sustained log rate of each level, about 700 MB a day. Further lines are dropped and counted.
pub(crate) const LOG_BYTES_PER_SECOND: u64 = 8 << 10;
/// The burst size of each log level.
pub(crate) const LOG_BURST_BYTES: usize = 1 << 20;
/// Timeout for flushing the log at exit.
pub(crate) const LOG_EXIT_TIME: Duration = Duration::from_millis(500);
/// Maximum cores, so that a set of cores fits in a `u64`.
pub(crate) const CORES_MAX: usize = 64;
/// Maximum bytes of a roster or a `GET /connections` response, so that it fits in a write queue beside other output and
/// is copied in one iteration. Above it, entries are omitted from the clients that have the most.
pub(crate) const LISTING_BYTES_MAX: usize = 8 << 20;
/// Rosters and `GET /connections` omit sessions with longer names, and are then marked as truncated.
pub(crate) const LISTED_NAME_BYTES_MAX: usize = 64 << 10;
/// Bytes of a write queue, at most half of it, that droppable `debug` and `info` events may not use.
pub(crate) const QUEUE_RESERVE_BYTES: usize = 64 << 10;
/// Bytes that extra framing may add to one message in a write queue.
pub(crate) const FRAMING_BYTES: usize = 64 << 10;
/// The largest `body_bytes_max`. Offsets have 32 bits; a quarter of their range leaves space for framing and for other
/// messages in the same block.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// Maximum-size events that replay memory must hold per core: the one being admitted, and headroom while segments are
/// compacted and freed.
pub(crate) const REPLAY_EVENTS_PER_CORE_MIN: usize = 4;
/// Maximum length of a configured token. Tokens are padded to this size for comparison.
pub(crate) const TOKEN_BYTES_MAX: usize = 1024;
/// Budgeted memory per open session, excluding its log.
pub(crate) const SESSION_BYTES: usize = 1 << 10;
/// Budgeted memory for database writes and the smallest default of deduplication: twice the store's queue limit.
pub(crate) const STORE_BYTES: usize = 128 << 20;
/// The default of [`Limits::long_frames_bytes_max`].
pub(crate) const LONG_FRAMES_BYTES_MAX: usize = 8 << 20;
/// The smallest default of [`Limits::session_dedup_bytes_max`], which holds 1,024 deliveries on each of 64 cores.
/// It is part of the budget for database writes, so that a small budget pays for it with no other limit.
pub(crate) const DEDUP_BYTES_INCLUDED: usize = 8 << 20;
/// The largest `connections_max`.
pub(crate) const CONNECTIONS_MAX: usize = 1_000_000;
/// Budgeted memory per connection: slab entry, subscription and class membership.
pub(crate) const CONNECTION_BYTES: usize = 1 << 10;

const _: () = assert!(MESSAGE_BYTES_MAX + FRAMING_BYTES < u32::MAX as usize / 2);
const _: () = assert!(CORES_MAX <= u64::BITS as usize);
const _: () = assert!(TOKEN_BYTES_MAX.is_multiple_of(size_of::<u64>()));
const _: () = assert!(PING_INTERVAL.as_secs() * 2 < PEER_SILENCE_MAX.as_secs());
const _: () = assert!(PROBE_TIME.as_secs() * 2 < PING_INTERVAL.as_secs());
const _: () = assert!(REPLAY_EVENTS_PER_CORE_MIN >= 2);

/// How much of a connection's write queue a push may fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueShare {
    /// All but [`QUEUE_RESERVE_BYTES`], for droppable events.
    Unreserved,
    /// The whole queue.
    Whole,
}

impl QueueShare {
    /// Returns the usable bytes of a queue of `queue_bytes_max`.
    #[must_use]
    pub(crate) fn usable_bytes(self, queue_bytes_max: usize) -> usize {
        match self {
            Self::Unreserved => queue_bytes_max - QUEUE_RESERVE_BYTES.min(queue_bytes_max / 2),
            Self::Whole => queue_bytes_max,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        let body_bytes_max = 16 << 20;
        let sessions_max = 10_000;
        Self {
            connections_max: 100_000,
            write_queue_bytes_max: body_bytes_max + FRAMING_BYTES,
            backlog_bytes_max: 512 << 20,
            delivery_bytes_max: 64 << 20,
            receiving_bytes_max: 512 << 20,
            subscription_bytes_max: 512 << 20,
            head_bytes_max: 64 << 10,
            head_time: Duration::from_secs(10),
            body_time: Duration::from_secs(30),
            keep_alive_time: Duration::from_secs(75),
            heartbeat_interval: Duration::from_secs(15),
            drain_time: Duration::from_secs(5),
            drain_spread: Duration::ZERO,
            retry_spread: Duration::from_secs(5),
            drain_delay: Duration::ZERO,
            session_affinity: true,
            compression: false,
            compressors_max: 32,
            long_frames_bytes_max: LONG_FRAMES_BYTES_MAX,
            body_bytes_max,
            batch_events_max: 10_000,
            strict_validation: false,
            tls: false,
            logs_commands: false,
            anonymous_clients: false,
            cluster: false,
            cluster_publish_bytes_max: 32 << 20,
            cluster_cold_bytes_max: 192 << 20,
            buffer_events_max: 10_000,
            sessions_max,
            closing_sessions_max: 500,
            replay_bytes_max: 1 << 30,
            from_positions_max: sessions_max,
            subscriptions_per_connection_max: 4096,
            claims_per_connection_max: 10_000,
            filter_scalars_max: 1024,
            hello_time: Duration::from_secs(10),
            hello_bytes_max: 64 << 10,
            history: false,
            post_commands: false,
            write_delay: Duration::ZERO,
            sessions: false,
            open_sessions_max: 50_000,
            session_bytes_max: 256 << 20,
            session_subscriptions_max: 256,
            session_pending_max: 100_000,
            session_grace_time: Duration::from_secs(30),
            session_idle_time: Duration::from_secs(300),
            session_recovery_time: Duration::from_secs(300),
            session_heartbeat: Duration::from_secs(15),
            subscription_expiry: Duration::from_secs(7 * 86_400),
            dormant_subscriptions_max: 50_000,
            session_dedup_window: Duration::from_secs(120),
            session_dedup_bytes_max: 64 << 20,
            session_unmatched_bytes_max: 64 << 20,
            session_reconnect_time: Duration::from_secs(5),
            devices: DeviceLimits::default(),
        }
    }
}

impl Limits {
    /// Returns the largest body or message that any enabled protocol accepts.
    #[must_use]
    pub(crate) const fn largest_message_bytes(&self) -> usize {
        let frame_bytes_max = if self.devices.on { self.devices.frame_bytes_max } else { 0 };
        if frame_bytes_max > self.body_bytes_max { frame_bytes_max } else { self.body_bytes_max }
    }

    /// Returns how long the port may stay open after a shutdown signal, for protocols to finish their work. `None`
    /// closes it at once.
    #[must_use]
    pub(crate) fn drain_work_time(&self) -> Option<Duration> {
        self.devices.on.then_some(self.devices.drain_time)
    }

    /// Returns the capacity of each stage between publishers and write queues: an owner's ingest lane, and its work per
    /// iteration. It is much smaller than a write queue, so that events in flight cannot overflow one when backpressure
    /// starts.
    #[must_use]
    pub(crate) fn stage_bytes(&self) -> usize {
        (self.write_queue_bytes_max / 16).clamp(4 << 10, 512 << 10)
    }

    /// Returns the capacity of a core's fan-out lane.
    #[must_use]
    pub(crate) fn fanout_bytes_max(&self) -> usize {
        FANOUT_STAGES * self.stage_bytes()
    }

    /// Returns the total backlog at which all publishers of a backpressure group must wait while a consumer with a
    /// backlog is still reading. That keeps such a consumer from being disconnected for lack of memory.
    #[must_use]
    pub(crate) fn group_backlog_bytes_max(&self) -> usize {
        self.backlog_bytes_max / 4 * 3
    }

    /// Returns the queued bytes above which a consumer is checked for backpressure in each iteration.
    #[must_use]
    pub(crate) fn large_queue_threshold_bytes(&self) -> usize {
        HEAVY_BYTES.min(self.write_queue_bytes_max / 8)
    }

    /// Returns the publishing rate while a lagging consumer catches up: half a write queue per [`READING_TIME`].
    #[must_use]
    pub(crate) fn slowed_bytes_per_second(&self) -> usize {
        self.write_queue_bytes_max / 2 / READING_TIME.as_secs() as usize
    }

    /// Returns the bytes that light publishers may borrow beyond [`Self::slowed_bytes_per_second`], to be repaid at
    /// that rate.
    #[must_use]
    pub(crate) fn overdraft_bytes(&self) -> usize {
        self.write_queue_bytes_max / 8
    }

    /// Returns [`ALLOWANCE_BYTES`], capped at one stage.
    #[must_use]
    pub(crate) fn allowance_bytes(&self) -> usize {
        ALLOWANCE_BYTES.min(self.stage_bytes())
    }

    /// Returns [`LISTING_BYTES_MAX`], capped at half a write queue.
    #[must_use]
    pub(crate) fn listing_bytes_max(&self) -> usize {
        (self.write_queue_bytes_max / 2).min(LISTING_BYTES_MAX)
    }

    /// Returns the size of a replay page, which fits in a write queue and in the CPU cache.
    #[must_use]
    pub(crate) fn page_bytes(&self) -> usize {
        (self.write_queue_bytes_max / 2).min(64 << 10)
    }

    /// Returns the minimum `replay_bytes_max`. With less, a core might not fit a maximum-size event even after evicting
    /// all other sessions.
    #[must_use]
    pub(crate) fn replay_bytes_min(cores: usize, body_bytes_max: usize) -> usize {
        cores.saturating_mul(REPLAY_EVENTS_PER_CORE_MIN).saturating_mul(body_bytes_max)
    }

    /// Returns the minimum `session_bytes_max`: two maximum-size events per core.
    #[must_use]
    pub(crate) fn session_bytes_min(&self, cores: usize) -> usize {
        if self.sessions { cores.saturating_mul(self.body_bytes_max).saturating_mul(2) } else { 1 }
    }

    /// Returns [`CONNECTION_SUBSCRIPTION_BYTES_MAX`], raised to one message so that any accepted message can be a
    /// subscription.
    #[must_use]
    pub(crate) fn connection_subscription_bytes_max(&self) -> usize {
        self.body_bytes_max.max(CONNECTION_SUBSCRIPTION_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limits_are_consistent() {
        let limits = Limits::default();
        let largest = limits.largest_message_bytes() + FRAMING_BYTES;
        assert!(largest <= limits.write_queue_bytes_max);
        assert!(limits.write_queue_bytes_max <= limits.backlog_bytes_max);
        assert!(largest <= limits.delivery_bytes_max);
        assert!(limits.largest_message_bytes() <= limits.receiving_bytes_max);
        assert!(limits.body_bytes_max <= MESSAGE_BYTES_MAX);
        assert!(Limits::replay_bytes_min(16, limits.body_bytes_max) <= limits.replay_bytes_max);
        assert_eq!(limits.from_positions_max, limits.sessions_max);
    }
}
