//! The queries that the store answers.

use super::rows::{DeliveryQuery, QueryResult};

/// Any query. [`DeliveryQuery`] is released and cannot gain variants, so a new query goes here.
#[derive(Debug)]
pub(crate) enum StoreQuery {
    Released(DeliveryQuery),
    /// A query for events. If even the first exceeds `bytes_max`, the answer is its size as `QueryResult::Count`.
    IfSmall(DeliveryQuery),
    /// Answered with `QueryResult::DeadLetters`.
    SessionLetters(SessionDeadLetterQuery),
    /// Answered with `QueryResult::Count`: how many dead letters all the pages have.
    SessionLetterCount(SessionDeadLetterQuery),
}

impl StoreQuery {
    /// Returns whether the result may hold the largest event.
    pub(super) const fn may_have_large_result(&self) -> bool {
        !matches!(
            self,
            Self::IfSmall(_)
                | Self::SessionLetterCount(_)
                | Self::Released(DeliveryQuery::SequenceOf { .. } | DeliveryQuery::DeadLetterCount(_))
        )
    }

    /// Replaces a result that is too large for this query with its size.
    pub(super) fn limit_result(&self, found: QueryResult) -> QueryResult {
        match self {
            Self::IfSmall(DeliveryQuery::Events { bytes_max, .. }) if found.event_bytes() > *bytes_max => {
                QueryResult::Count(found.event_bytes() as u64)
            }
            _ => found,
        }
    }
}

/// A page of one session's dead letters.
#[derive(Debug, Clone)]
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
