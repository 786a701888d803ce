//! The stored rows, and the edits that change them.
//!
//! The database stores the bits of a `u64` as a signed integer. Points in time are Unix milliseconds. The store does
//! not interpret delivery modes.

mod decode;
pub(super) mod no_subscriber;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::recent_events::RecentEventsRow;
use no_subscriber::SharedLetterOutcome;

/// A session that has not ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRow {
    /// The primary key: a random number that distinguishes sessions with the same name.
    pub(crate) incarnation: u64,
    /// The name that clients use.
    pub name: String,
    /// The tenant that owns the session.
    pub(crate) tenant: Option<String>,
    /// The negotiated heartbeat interval.
    pub(crate) heartbeat_ms: u64,
    /// Sequences below this one may have been used.
    pub(crate) sequence_reserved: u64,
    /// All events from this sequence on are retained for replay. With `None`, only pending events are retained.
    pub(crate) replayable_since: Option<u64>,
    /// When the session was opened.
    pub(crate) created_at_ms: u64,
}

/// A subscription of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionRow {
    /// The session's incarnation.
    pub session: u64,
    /// The key within the session.
    pub number: u32,
    /// The id that clients use.
    pub id: String,
    /// The source that subscribed.
    pub source: String,
    /// The filter, as JSON.
    pub filter: String,
    /// The delivery mode.
    pub mode: Cow<'static, str>,
    /// When the subscription was created.
    pub(crate) created_at_ms: u64,
    /// The highest sequence delivered to the subscription.
    pub(crate) last_sequence: u64,
}

/// An event in a session log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventRow {
    /// The session's incarnation.
    pub session: u64,
    /// The key within the session.
    pub sequence: u64,
    /// The `id` of the event.
    pub event_id: String,
    /// The delivery mode.
    pub mode: Cow<'static, str>,
    /// When the event arrived.
    pub arrived_at_ms: u64,
    /// When the event expires, after which it is not delivered.
    pub expires_at_ms: Option<u64>,
    /// Whether the event belongs to a replayable log. Only such events can be looked up by id.
    pub replayable: bool,
    /// The event as it was posted, as JSON.
    pub posted: Arc<[u8]>,
}

/// A pending delivery: an event that one subscription has yet to acknowledge.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingRow {
    /// The session's incarnation.
    pub session: u64,
    /// The event's sequence.
    pub sequence: u64,
    /// The subscription's number.
    pub subscription: u32,
    /// The `id` of the event.
    pub event_id: String,
    /// The sequence of the previous event delivered to the subscription.
    pub previous_sequence: u64,
    /// The number of attempts so far.
    pub attempts: u32,
    /// When the last attempt was made.
    pub last_attempt_at_ms: Option<u64>,
    /// When the event expires, after which it is not delivered.
    pub expires_at_ms: Option<u64>,
    /// The retry policy, or `None` for the default.
    pub(crate) policy: Option<PolicyRow>,
}

/// The retry policy of a delivery.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct PolicyRow {
    /// The number of attempts before the delivery becomes a dead letter.
    pub(crate) max_attempts: u32,
    /// The delay after the first failed attempt.
    pub(crate) backoff_ms: u64,
    /// The factor by which each further delay grows.
    pub(crate) backoff_multiplier: f64,
    /// The maximum delay.
    pub(crate) max_backoff_ms: u64,
    /// How long an attempt waits for its ack.
    pub(crate) ack_timeout_ms: u64,
}

/// A dead letter: a delivery that the relay has stopped retrying.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterRow {
    /// The primary key. Older dead letters sort first.
    pub id: String,
    /// The session's name.
    pub session: String,
    /// The session's tenant.
    pub(crate) tenant: Option<String>,
    /// The session's incarnation.
    pub(crate) incarnation: u64,
    /// The subscription's id.
    pub(crate) subscription_id: String,
    /// The `id` of the event, or its key if it had no subscriber (`no_subscriber.rs`).
    pub event_id: String,
    /// When the delivery became a dead letter.
    pub(crate) created_at_ms: u64,
    /// The complete record, including the event, as JSON.
    pub payload: Arc<[u8]>,
}

/// How long the end of a session is remembered, in milliseconds.
pub(crate) const ENDED_KEPT_MS: u64 = 3_600_000;

/// The transport state of a stored session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionStateRow {
    /// The session's incarnation.
    pub session: u64,
    /// Whether a stream has ever attached.
    pub(crate) is_ready: bool,
    /// When the last client left, if the session has timed out.
    pub(crate) dormant_since_ms: Option<u64>,
}

/// The name of a session that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedSessionRow {
    /// The session's name.
    pub name: String,
    /// Whether a client closed it. Otherwise it timed out.
    pub(crate) is_closed: bool,
    /// When it ended.
    pub(crate) ended_at_ms: u64,
}

/// A consumer's nack of one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectionRow {
    /// The session's incarnation.
    pub session: u64,
    /// The event's sequence.
    pub sequence: u64,
    /// The subscription's number.
    pub subscription: u32,
    /// The number of the rejected attempt.
    pub(crate) attempt: u32,
    /// When the nack arrived.
    pub(crate) at_ms: u64,
    /// The consumer's error, as JSON.
    pub error: String,
    /// Whether another attempt may follow.
    pub(crate) retryable: bool,
}

/// The named worker that received one attempt of a pending delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseRow {
    /// The session's incarnation.
    pub(crate) session: u64,
    pub(crate) sequence: u64,
    pub(crate) subscription: u32,
    pub(crate) attempt: u32,
    pub(crate) worker: Arc<str>,
    /// A hash of the event's `task_id`, or 0.
    pub(crate) task_hash: u32,
    pub(crate) timeout_ms: u64,
}

/// A pending delivery whose worker has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseRow {
    /// The session's incarnation.
    pub(crate) session: u64,
    pub(crate) sequence: u64,
    pub(crate) subscription: u32,
    /// Above 0 if a worker has failed while it held it.
    pub(crate) worker_failures: u8,
}

/// A change to the stored rows. Edits are idempotent, and updating or deleting a missing row does nothing.
#[derive(Debug, Clone, PartialEq)]
pub enum Edit {
    /// Inserts or updates a session. Rows of an unsaved session are lost at a restart, so every commit that needs a new
    /// session must include this edit until one has succeeded.
    SaveSession(SessionRow),
    /// Deletes the session with this incarnation, its subscriptions and its pending deliveries. Cleanup deletes its
    /// events later.
    EndSession(u64),
    /// Inserts or replaces a subscription.
    SaveSubscription(SubscriptionRow),
    /// Advances a subscription's cursor, unless it is already higher.
    Reach {
        /// The session's incarnation.
        session: u64,
        /// The subscription's number.
        subscription: u32,
        /// Its new `last_sequence`.
        sequence: u64,
    },
    /// Deletes a subscription with its pending deliveries.
    DropSubscription {
        /// The session's incarnation.
        session: u64,
        /// The subscription's number.
        subscription: u32,
    },
    /// Adds the event, unless its sequence is stored already.
    SaveEvent(EventRow),
    /// Deletes the events in a range that have no pending delivery. Limit the range to a few thousand events, because
    /// the deletion delays other commits.
    DropEvents {
        /// The session's incarnation.
        session: u64,
        /// The range to delete.
        sequences: Range<u64>,
    },
    /// Inserts or replaces a pending delivery.
    Track(PendingRow),
    /// Records a delivery attempt.
    Attempt {
        /// The session's incarnation.
        session: u64,
        /// The event's sequence.
        sequence: u64,
        /// The subscription's number.
        subscription: u32,
        /// The number of attempts, including this one.
        attempts: u32,
        /// When the attempt was made.
        at_ms: u64,
    },
    /// Deletes a pending delivery, and advances the subscription's cursor to it.
    Settle {
        /// The session's incarnation.
        session: u64,
        /// The event's sequence.
        sequence: u64,
        /// The subscription's number.
        subscription: u32,
    },
    /// Adds a dead letter. Above the limit, the tenant that has the most loses one.
    SaveDeadLetter(DeadLetterRow),
    /// Deletes the dead letter with this id.
    DropDeadLetter(String),
    /// Adds the dead letter of an event that had no subscriber, unless its tenant has one with the same key or
    /// the byte limit refuses it (`letter_limits/byte_limit.rs`).
    SaveNoSubscriberLetter {
        /// The dead letter.
        row: Box<DeadLetterRow>,
        /// The store thread clears this if the key is certainly new, which saves the search.
        may_exist: bool,
        /// The store thread sets this before it confirms the commit.
        outcome: SharedLetterOutcome,
    },
    /// Deletes a tenant's dead letter of an event that had no subscriber.
    DropNoSubscriberLetter {
        /// The name of the session to search first.
        session: String,
        /// The tenant.
        tenant: Option<String>,
        /// The letter's key.
        key: String,
    },
    /// Updates the transport state of a stored session.
    SaveSessionState(SessionStateRow),
    /// Records the end of a session, and deletes such records that are more than an hour older.
    SaveEndedSession(EndedSessionRow),
    /// Records a nack.
    Reject(RejectionRow),
    /// Deletes a session's dead letters of an event that it has acknowledged after all, except unsent ones.
    AcknowledgeDeadLetters {
        /// The session's name.
        session: Arc<str>,
        /// The session's tenant.
        tenant: Option<Arc<str>>,
        /// The `id` of the event.
        event_id: String,
        /// The sequence that the ack names, if any. Dead letters with another sequence stay.
        sequence: Option<u64>,
    },
    /// Records the worker that holds the current attempt of a pending delivery.
    SaveLease(LeaseRow),
    /// Clears the worker of a pending delivery.
    ReleaseLease(ReleaseRow),
    /// Adds the row, and deletes the rows that have left its window.
    SaveRecentEvents(RecentEventsRow),
}

impl Edit {
    /// Returns its approximate size in memory, which counts towards the queue limit.
    pub(super) fn approximate_bytes(&self) -> usize {
        let texts = match self {
            Self::SaveSession(row) => row.name.len() + row.tenant.as_ref().map_or(0, String::len),
            Self::SaveSubscription(row) => row.id.len() + row.source.len() + row.filter.len(),
            Self::SaveEvent(row) => row.approximate_bytes(),
            Self::Track(row) => row.event_id.len(),
            Self::SaveDeadLetter(row) => row.approximate_bytes(),
            Self::DropDeadLetter(id) => id.len(),
            Self::SaveNoSubscriberLetter { row, .. } => size_of::<DeadLetterRow>() + row.approximate_bytes(),
            Self::DropNoSubscriberLetter { session, key, .. } => session.len() + key.len(),
            Self::SaveEndedSession(row) => row.name.len(),
            Self::Reject(row) => row.error.len(),
            Self::AcknowledgeDeadLetters { session, event_id, .. } => session.len() + event_id.len(),
            Self::SaveRecentEvents(row) => row.encoded_records().len(),
            Self::EndSession(_)
            | Self::SaveLease(_)
            | Self::ReleaseLease(_)
            | Self::SaveSessionState(_)
            | Self::Reach { .. }
            | Self::DropSubscription { .. }
            | Self::DropEvents { .. }
            | Self::Attempt { .. }
            | Self::Settle { .. } => 0,
        };
        size_of::<Self>() + texts
    }
}

/// Returns the size of the payloads that take no memory, because they share that of the preceding event row.
pub(crate) fn shared_payload_bytes(edits: &[Edit]) -> usize {
    let mut previous = None;
    let mut bytes = 0;
    for edit in edits {
        if let Edit::SaveEvent(row) = edit
            && previous.replace(&row.posted).is_some_and(|other| Arc::ptr_eq(other, &row.posted))
        {
            bytes += row.posted.len();
        }
    }
    bytes
}

impl EventRow {
    /// Returns the size that counts towards queue and page limits.
    pub(super) fn approximate_bytes(&self) -> usize {
        self.event_id.len() + self.posted.len()
    }
}

impl DeadLetterRow {
    /// Returns the size that counts towards queue and page limits.
    pub(super) fn approximate_bytes(&self) -> usize {
        let names = self.id.len() + self.session.len() + self.tenant.as_ref().map_or(0, String::len);
        names + self.subscription_id.len() + self.event_id.len() + self.payload.len()
    }
}
