//! Released names that only other programs use, and the admin queries that the released types have no place for.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use crossbeam_channel::Receiver;

use crate::engine::service::ConnId;
use crate::gateway::Gateway;
use crate::gateway::admin_queries::{AdminQuery, ConnectionFilter, ConnectionSortKey, QuerySubject};
use crate::protocol::Protocol;

pub(super) mod root {
    pub use crate::gateway::DisabledProtocol as Absent;
    pub use crate::gateway::admin_queries as watch;
}

pub(super) mod admin_queries {
    pub use crate::gateway::admin_queries::AdminQuery as Inquiry;
    pub use crate::gateway::admin_queries::ConnectionFilter as Selection;
    pub use crate::gateway::admin_queries::ConnectionSortKey as Ranking;
    pub use crate::gateway::admin_queries::QueryResult as Report;
    pub use crate::gateway::admin_queries::QueryRow as ReportRow;
    pub use crate::gateway::admin_queries::QuerySubject as About;
}

impl<A: Protocol, B: Protocol, C: Protocol> Gateway<A, B, C> {
    #[must_use]
    pub fn watched(self, questions: Option<Receiver<AdminQuery>>) -> Self {
        self.with_admin_queries(questions)
    }
}

/// The value of `only` that makes a sorted filter rank by bytes received. The released types have no other place for
/// that key, and no connection has this id.
const BY_INPUT: Option<ConnId> = Some(ConnId { slot: u32::MAX, generation: u32::MAX });

impl ConnectionFilter {
    /// Sorts by bytes received. A core then takes the query's limit as the length of the whole list, and omits the rows
    /// that cannot be in it.
    pub(crate) fn sorted_by_input(self) -> Self {
        Self { only: BY_INPUT, most: Some(ConnectionSortKey::Out), ..self }
    }

    pub(crate) fn is_sorted_by_input(&self) -> bool {
        self.only == BY_INPUT && self.most.is_some()
    }
}

/// The value of `only` that turns a query for connections into one for the busiest sessions. No other released query
/// can be continued at a slot.
const BUSIEST_SESSIONS: Option<ConnId> = Some(ConnId { slot: u32::MAX, generation: u32::MAX - 1 });

impl QuerySubject {
    /// Asks for the `limit` busiest sessions whose name contains `text`, in the slots that begin at `from`.
    pub(crate) fn for_busiest_sessions(text: Option<String>, from: u32, limit: usize) -> Self {
        let which = ConnectionFilter { only: BUSIEST_SESSIONS, text, ..ConnectionFilter::default() };
        Self::Connections { which, from, limit, end: false }
    }

    /// Returns the arguments of [`Self::for_busiest_sessions`], if that made this query.
    pub(crate) fn as_busiest_sessions(&self) -> Option<(&str, u32, usize)> {
        let Self::Connections { which, from, limit, end: false } = self else { return None };
        (which.only == BUSIEST_SESSIONS).then(|| (which.text.as_deref().unwrap_or_default(), *from, *limit))
    }
}
