//! The state of sessions and deliveries that is loaded at startup.

use super::recent_events::RecentEventsRow;
use super::row_reader::{FromRow, RowReader};
use super::rows::{EndedSessionRow, LeaseRow, RejectionRow, ReleaseRow, SessionRow, SessionStateRow, SubscriptionRow};

/// The contents of a store at startup, except for the pending deliveries, which are read one by one.
#[derive(Debug, Default)]
pub struct RecoveredState {
    /// Ordered by incarnation as a signed number.
    pub(crate) sessions: Vec<SessionRow>,
    /// Ordered by session and number.
    pub(crate) subscriptions: Vec<SubscriptionRow>,
    pub(crate) session_states: Vec<SessionStateRow>,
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
    /// The events that wait for their first attempt, by the second in which they arrived.
    pub(crate) arrivals: Vec<HistorySpanRow>,
}

/// Events of a session that arrived at about the same time. For a replayable log, these are up to 16,384 events of the
/// same quarter of an hour, so its old events are deleted in steps of up to 15 minutes.
#[derive(Debug)]
pub(crate) struct HistorySpanRow {
    pub(crate) session: u64,
    pub(crate) last_sequence: u64,
    pub(crate) last_arrived_at_ms: u64,
    pub(crate) events: u64,
}

impl FromRow for HistorySpanRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            last_sequence: row.number("newest")?,
            last_arrived_at_ms: row.number("arrived")?,
            events: row.number("events")?,
        })
    }
}
