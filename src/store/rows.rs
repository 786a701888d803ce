//! What is stored, row by row, and what the cores say of it.
//!
//! Numbers stand in the file as signed 64-bit integers and come back as they were. Times are milliseconds of the Unix
//! epoch. Words (modes) are the protocol's; nothing here reads them.

mod decode;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

/// A session that lives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRow {
    /// The key: random, a new one each time the session is opened anew.
    pub incarnation: u64,
    /// What clients call it.
    pub name: String,
    /// Whose it is.
    pub tenant: Option<String>,
    /// The negotiated heartbeat interval.
    pub heartbeat_ms: u64,
    /// Sequences below it may have been used.
    pub sequence_reserved: u64,
    /// From that sequence on all entries of its log are kept; none: only what is pending.
    pub replayable_since: Option<u64>,
    /// When it was opened.
    pub created_at_ms: u64,
}

/// A subscription of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionRow {
    /// The session's incarnation.
    pub session: u64,
    /// The key within the session.
    pub number: u32,
    /// What clients call it.
    pub id: String,
    /// The source that subscribed.
    pub source: String,
    /// Its filter, as JSON.
    pub filter: String,
    /// How it is delivered to.
    pub mode: Cow<'static, str>,
    /// When it was made.
    pub created_at_ms: u64,
    /// The highest sequence delivered to it.
    pub last_sequence: u64,
}

/// An entry of a session's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventRow {
    /// The session's incarnation.
    pub session: u64,
    /// The key within the session.
    pub sequence: u64,
    /// The `id` of the event.
    pub event_id: String,
    /// How it is delivered.
    pub mode: Cow<'static, str>,
    /// When it came.
    pub arrived_at_ms: u64,
    /// From when on it is not delivered.
    pub expires_at_ms: Option<u64>,
    /// Whether it belongs to a log that is kept whole: only these are found by their id.
    pub replayable: bool,
    /// The event as it was posted, as JSON.
    pub posted: Arc<[u8]>,
}

/// A delivery that is not settled.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingRow {
    /// The session's incarnation.
    pub session: u64,
    /// Of the event within the session.
    pub sequence: u64,
    /// Number of the subscription within the session.
    pub subscription: u32,
    /// The `id` of the event.
    pub event_id: String,
    /// The sequence delivered to the subscription before it.
    pub previous_sequence: u64,
    /// Attempts made.
    pub attempts: u32,
    /// When the last one was made.
    pub last_attempt_at_ms: Option<u64>,
    /// From when on it is not delivered.
    pub expires_at_ms: Option<u64>,
    /// How it is tried again, if not by default.
    pub policy: Option<PolicyRow>,
}

/// How a delivery is tried again.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PolicyRow {
    /// Attempts before it is given up.
    pub max_attempts: u32,
    /// Between the first failed attempt and the second.
    pub backoff_ms: u64,
    /// By what each delay exceeds the one before.
    pub backoff_multiplier: f64,
    /// No delay is longer.
    pub max_backoff_ms: u64,
    /// How long an attempt waits for its ack.
    pub ack_timeout_ms: u64,
}

/// A delivery that was given up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterRow {
    /// The key; sorts by age.
    pub id: String,
    /// What clients called the session.
    pub session: String,
    /// Whose it was.
    pub tenant: Option<String>,
    /// The session's incarnation.
    pub incarnation: u64,
    /// What clients called the subscription.
    pub subscription_id: String,
    /// The `id` of the event.
    pub event_id: String,
    /// When it was given up.
    pub created_at_ms: u64,
    /// All that there is to say of it, the event included, as JSON.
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
    pub is_ready: bool,
    /// When the last client left, if the session has timed out.
    pub dormant_since_ms: Option<u64>,
}

/// The name of a session that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedSessionRow {
    /// The session's name.
    pub name: String,
    /// Whether a client closed it. Otherwise it timed out.
    pub is_closed: bool,
    /// When it ended.
    pub ended_at_ms: u64,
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
    pub attempt: u32,
    /// When the nack arrived.
    pub at_ms: u64,
    /// The consumer's error, as JSON.
    pub error: String,
    /// Whether another attempt may follow.
    pub retryable: bool,
}

/// A change of rows. Done twice, it changes nothing more; of what is not there, nothing.
#[derive(Debug, Clone, PartialEq)]
pub enum Edit {
    /// Adds it or puts it in its place. What is saved of a session that is not in the file is lost with a restart; so
    /// each commit that needs a new session saves it, until one has succeeded.
    SaveSession(SessionRow),
    /// Deletes the session of that incarnation with its subscriptions, pending deliveries and events.
    EndSession(u64),
    /// Adds it or puts it in its place.
    SaveSubscription(SubscriptionRow),
    /// The subscription was delivered to, up to that sequence.
    Reach {
        /// The session's incarnation.
        session: u64,
        /// Number of the subscription.
        subscription: u32,
        /// Its new `last_sequence`.
        sequence: u64,
    },
    /// Deletes a subscription with its pending deliveries.
    DropSubscription {
        /// The session's incarnation.
        session: u64,
        /// Number of the subscription.
        subscription: u32,
    },
    /// Adds the event, unless its sequence is stored already.
    SaveEvent(EventRow),
    /// Deletes those events that no delivery is pending of. Some thousands at a time, since commits wait for it.
    DropEvents {
        /// The session's incarnation.
        session: u64,
        /// Their sequences.
        sequences: Range<u64>,
    },
    /// Adds it or puts it in its place.
    Track(PendingRow),
    /// An attempt was made.
    Attempt {
        /// The session's incarnation.
        session: u64,
        /// Of the event.
        sequence: u64,
        /// Number of the subscription.
        subscription: u32,
        /// Attempts made, this one included.
        attempts: u32,
        /// When.
        at_ms: u64,
    },
    /// Deletes a pending delivery.
    Settle {
        /// The session's incarnation.
        session: u64,
        /// Of the event.
        sequence: u64,
        /// Number of the subscription.
        subscription: u32,
    },
    /// Adds it. If there are too many, the session that has the most loses its oldest.
    SaveDeadLetter(DeadLetterRow),
    /// Deletes the dead letter of that id.
    DropDeadLetter(String),
    /// Updates the transport state of a stored session.
    SaveSessionState(SessionStateRow),
    /// Records the end of a session, and deletes such records that are more than an hour older.
    SaveEndedSession(EndedSessionRow),
    /// Records a nack.
    Reject(RejectionRow),
    /// Deletes a session's dead letters of an event that it has acknowledged after all, except unsent ones.
    AcknowledgeDeadLetters {
        /// The session's name.
        session: String,
        /// The session's tenant.
        tenant: Option<String>,
        /// The `id` of the event.
        event_id: String,
    },
}

impl Edit {
    /// The bytes it takes while it waits.
    pub(super) fn weight(&self) -> usize {
        let texts = match self {
            Self::SaveSession(row) => row.name.len() + row.tenant.as_ref().map_or(0, String::len),
            Self::SaveSubscription(row) => row.id.len() + row.source.len() + row.filter.len(),
            Self::SaveEvent(row) => row.weight(),
            Self::Track(row) => row.event_id.len(),
            Self::SaveDeadLetter(row) => row.weight(),
            Self::DropDeadLetter(id) => id.len(),
            Self::SaveEndedSession(row) => row.name.len(),
            Self::Reject(row) => row.error.len(),
            Self::AcknowledgeDeadLetters { session, event_id, .. } => session.len() + event_id.len(),
            Self::EndSession(_)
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

impl EventRow {
    /// Bytes of its texts.
    pub(super) fn weight(&self) -> usize {
        self.event_id.len() + self.posted.len()
    }
}

impl DeadLetterRow {
    /// Bytes of its texts.
    pub(super) fn weight(&self) -> usize {
        let names = self.id.len() + self.session.len() + self.tenant.as_ref().map_or(0, String::len);
        names + self.subscription_id.len() + self.event_id.len() + self.payload.len()
    }
}

/// What is asked of the store. It sees all that was committed before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// The events of a session, by sequence.
    Events {
        /// The session's incarnation.
        session: u64,
        /// Their sequences.
        sequences: Range<u64>,
        /// Bytes of events that the answer may have; the first one always comes.
        bytes_max: usize,
    },
    /// The lowest sequence that an event id has among the replayable events of a session.
    SequenceOf {
        /// The session's incarnation.
        session: u64,
        /// The `id` of the event.
        event_id: String,
    },
    /// Dead letters, by id.
    DeadLetters {
        /// Whose; none: everybody's.
        tenant: Option<String>,
        /// Only those behind that id.
        after: Option<String>,
        /// So many at most.
        limit: usize,
        /// Bytes of dead letters that the answer may have; the first one always comes.
        bytes_max: usize,
    },
    /// The dead letter of that id.
    DeadLetter(String),
    /// The number of this tenant's dead letters.
    DeadLetterCount(String),
}

/// The rows that were asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// To [`Question::Events`].
    Events {
        /// The first of them.
        rows: Vec<EventRow>,
        /// Whether there are more.
        more: bool,
    },
    /// To [`Question::SequenceOf`].
    Sequence(Option<u64>),
    /// To [`Question::DeadLetterCount`].
    Count(u64),
    /// To [`Question::DeadLetters`] and [`Question::DeadLetter`].
    DeadLetters {
        /// The first of them.
        rows: Vec<DeadLetterRow>,
        /// Whether there are more.
        more: bool,
    },
}

/// What a core is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreAnswer {
    /// All that the core posted up to that ticket, and was not told of before, is durable.
    Committed {
        /// The newest of them.
        ticket: u64,
    },
    /// What was posted with these tickets has not happened. What is kept will.
    Failed {
        /// The newest of them.
        ticket: u64,
    },
    /// The answer to a question.
    Answered {
        /// As it was asked with.
        token: u64,
        /// None: the file could not be read.
        found: Option<Found>,
    },
}
