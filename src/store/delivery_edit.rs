//! Changes and queries that are private to this crate, because [`Edit`](super::Edit) and [`Question`] are released
//! types that cannot get new variants.

mod decode;

use std::sync::Arc;

use super::rows::{EndedSessionRow, Question, RejectionRow, SessionStateRow};

/// The size of one record of [`RecentEventsRow`]: a session and a fingerprint, as three little-endian numbers.
const RECENT_EVENT_BYTES: usize = 24;

/// A change that is applied after the other edits of its commit, and is dropped if the commit fails.
#[derive(Debug)]
pub(crate) enum ExtraEdit {
    SaveLease(LeaseRow),
    ReleaseLease(ReleaseRow),
    /// Does what `Edit::AcknowledgeDeadLetters` does, but spares dead letters with another sequence.
    AcknowledgeDeadLetter {
        session: Arc<str>,
        tenant: Option<Arc<str>>,
        event_id: String,
        sequence: u64,
    },
    /// Adds the row, and deletes the rows that have left its window.
    SaveRecentEvents(RecentEventsRow),
}

impl ExtraEdit {
    /// Returns its approximate size in memory, which counts towards the queue limit.
    pub(super) fn weight(&self) -> usize {
        let texts = match self {
            Self::SaveRecentEvents(row) => row.records.len(),
            Self::AcknowledgeDeadLetter { event_id, .. } => event_id.len(),
            Self::SaveLease(_) | Self::ReleaseLease(_) => 0,
        };
        size_of::<Self>() + texts
    }
}

/// The named worker that received one attempt of a pending delivery.
#[derive(Debug)]
pub(crate) struct LeaseRow {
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
#[derive(Debug)]
pub(crate) struct ReleaseRow {
    /// The session's incarnation.
    pub(crate) session: u64,
    pub(crate) sequence: u64,
    pub(crate) subscription: u32,
    /// How many workers have failed while they held it.
    pub(crate) worker_failures: u8,
}

/// The fingerprints of the events that one core accepted in one commit. A row per event would double a task's writes.
#[derive(Debug)]
pub(crate) struct RecentEventsRow {
    accepted_at_ms: u64,
    window_ms: u64,
    records: Vec<u8>,
}

impl RecentEventsRow {
    pub(crate) const fn new(accepted_at_ms: u64, window_ms: u64) -> Self {
        Self { accepted_at_ms, window_ms, records: Vec::new() }
    }

    /// Creates a row that was read from the database, which does not store the window.
    pub(super) const fn stored(accepted_at_ms: u64, records: Vec<u8>) -> Self {
        Self { accepted_at_ms, window_ms: 0, records }
    }

    pub(crate) const fn accepted_at_ms(&self) -> u64 {
        self.accepted_at_ms
    }

    pub(super) const fn window_ms(&self) -> u64 {
        self.window_ms
    }

    pub(super) fn records(&self) -> &[u8] {
        &self.records
    }

    /// Adds a fingerprint that belongs to the session with this incarnation.
    pub(crate) fn push(&mut self, session: u64, [high, low]: [u64; 2]) {
        self.records.extend_from_slice([session, high, low].map(u64::to_le_bytes).as_flattened());
    }

    /// Iterates over the sessions and fingerprints.
    pub(crate) fn events(&self) -> impl ExactSizeIterator<Item = (u64, [u64; 2])> {
        self.records.as_chunks::<RECENT_EVENT_BYTES>().0.iter().map(|record| {
            let number = |index: usize| u64::from_le_bytes(record.as_chunks().0[index]);
            (number(0), [number(1), number(2)])
        })
    }
}

#[derive(Debug)]
pub(crate) enum StoreQuery {
    Released(Question),
    /// Answered with `Found::DeadLetters`.
    SessionLetters(SessionLetters),
    /// Answered with `Found::Count`: how many dead letters all the pages have.
    SessionLetterCount(SessionLetters),
}

/// A page of one session's dead letters.
#[derive(Debug, Clone)]
pub(crate) struct SessionLetters {
    /// The session's name.
    pub(crate) session: String,
    /// `None` selects the sessions of that name in every tenant.
    pub(crate) tenant: Option<String>,
    /// The page begins after this id.
    pub(crate) after: String,
    pub(crate) limit: usize,
    /// The size limit of the page. The first dead letter is returned even if it is larger.
    pub(crate) bytes_max: usize,
}

/// The stored state that [`Recovered`](super::Recovered), a released type, has no fields for.
#[derive(Debug, Default)]
pub(crate) struct RecoveredState {
    pub(crate) sessions: Vec<SessionStateRow>,
    /// Oldest first.
    pub(crate) ended: Vec<EndedSessionRow>,
    /// Nacks that no further attempt has followed.
    pub(crate) rejections: Vec<RejectionRow>,
    /// The leases of current attempts, oldest first.
    pub(crate) leases: Vec<LeaseRow>,
    /// The deliveries that were held during a worker's failure.
    pub(crate) suspects: Vec<ReleaseRow>,
    /// Oldest first.
    pub(crate) recent: Vec<RecentEventsRow>,
    /// In order of sequence.
    pub(crate) history: Vec<HistorySpanRow>,
}

/// Up to 16,384 events of a replayable log that arrived in the same quarter of an hour.
#[derive(Debug)]
pub(crate) struct HistorySpanRow {
    pub(crate) session: u64,
    pub(crate) last_sequence: u64,
    pub(crate) last_arrived_at_ms: u64,
    pub(crate) events: u64,
}
