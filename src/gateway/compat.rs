//! The released names of renamed items, which keep callers compiling. New code uses the current names.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use crossbeam_channel::Receiver;

use crate::gateway::Gateway;
use crate::gateway::admin_queries::AdminQuery;
use crate::protocol::Protocol;

pub mod root {
    pub use crate::gateway::DisabledProtocol as Absent;
    pub use crate::gateway::admin_queries as watch;
}

pub mod admin_queries {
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
