//! The queries that the store runs, their results, and the responses that the store thread sends to the cores.

use std::ops::Range;

use super::rows::{DeadLetterRow, EventRow};

/// A query to the store. It sees all earlier commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StoreQuery {
    /// A page of a session's events, ordered by sequence.
    Events {
        /// The session's incarnation.
        session: u64,
        /// The range to read.
        sequences: Range<u64>,
        /// The size limit of the page. The first event is returned even if it is larger.
        bytes_max: usize,
        /// Whether a first event above `bytes_max` is withheld. The result is then its size, as [`QueryResult::Count`].
        only_if_small: bool,
    },
    /// The lowest sequence that an event id has among the replayable events of a session.
    SequenceOf {
        /// The session's incarnation.
        session: u64,
        /// The `id` of the event.
        event_id: String,
    },
    /// A page of dead letters, ordered by id.
    DeadLetters {
        /// The tenant to select, or `None` for all dead letters.
        tenant: Option<String>,
        /// The page begins after this id.
        after: Option<String>,
        /// The maximum number of dead letters.
        limit: usize,
        /// The size limit of the page. The first dead letter is returned even if it is larger.
        bytes_max: usize,
    },
    /// The dead letter with this id.
    DeadLetter(String),
    /// The number of this tenant's dead letters.
    DeadLetterCount(String),
    /// A page of one session's dead letters.
    SessionLetters(SessionDeadLetterQuery),
    /// The number of dead letters on all pages of that query.
    SessionLetterCount(SessionDeadLetterQuery),
}

impl StoreQuery {
    /// Returns whether the result may hold the largest event.
    pub(super) const fn may_have_large_result(&self) -> bool {
        !matches!(
            self,
            Self::Events { only_if_small: true, .. }
                | Self::SessionLetterCount(_)
                | Self::SequenceOf { .. }
                | Self::DeadLetterCount(_)
        )
    }

    /// Replaces a result that is too large for this query with its size.
    pub(super) fn limit_result(&self, found: QueryResult) -> QueryResult {
        match self {
            Self::Events { bytes_max, only_if_small: true, .. } if found.event_bytes() > *bytes_max => {
                QueryResult::Count(found.event_bytes() as u64)
            }
            _ => found,
        }
    }
}

/// A page of one session's dead letters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionDeadLetterQuery {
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

/// The result of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryResult {
    /// The result of [`StoreQuery::Events`].
    Events {
        /// The page.
        rows: Vec<EventRow>,
        /// Whether there are more.
        more: bool,
    },
    /// The result of [`StoreQuery::SequenceOf`].
    Sequence(Option<u64>),
    /// The result of a count, or the size of a withheld event.
    Count(u64),
    /// The result of a query for dead letters.
    DeadLetters {
        /// The page.
        rows: Vec<DeadLetterRow>,
        /// Whether there are more.
        more: bool,
    },
}

impl QueryResult {
    /// Returns the size of the events that it contains.
    pub(crate) fn event_bytes(&self) -> usize {
        let Self::Events { rows, .. } = self else { return 0 };
        rows.iter().map(|row| row.posted.len()).sum()
    }
}

/// The store thread's response to a core.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreResponse {
    /// The core's posted edits since the previous commit result, up to `ticket`, are durable.
    Committed {
        /// The core's newest ticket in the transaction.
        ticket: u64,
    },
    /// The core's posted edits since the previous commit result, up to `ticket`, were dropped. Kept edits are retried.
    Failed {
        /// The core's newest ticket in the transaction.
        ticket: u64,
    },
    /// The response to a query.
    Answered {
        /// The token that was sent with the query.
        token: u64,
        /// The result, or `None` if the database could not be read.
        found: Option<QueryResult>,
    },
}
