//! Released functions that only other programs call.

use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::store::accounts::handle::{AccountsHandle, SlotPool};
use crate::store::accounts::ids::UserId;
use crate::store::accounts::jwt::JwtDetails;
use crate::store::accounts::query::AccountQuery;
use crate::store::push::{Push, PushHandle, PushJoinHandle, PushLimits, start_with_options};
use crate::store::{DeliveryQuery, Edit, OpenStore, QueryResult, StoreError, StoreHandle};

impl AccountsHandle {
    /// Queues a query, whose result is sent to `core` with `token`. Returns false if the queue is full.
    #[must_use]
    pub fn submit_query(&self, core: CoreId, token: u64, question: AccountQuery) -> bool {
        self.submit_query_with_jwt(core, token, question, JwtDetails::default(), SlotPool::General)
    }
}

impl StoreHandle {
    /// Queues edits for one transaction. The `kept` edits are retried if it fails, and the `posted` edits are dropped.
    pub fn commit(&self, core: CoreId, ticket: u64, posted: Vec<Edit>, kept: Vec<Edit>) {
        self.commit_with_delivery_edits(core, ticket, posted, kept, Vec::new());
    }
}

impl OpenStore {
    /// Runs a query on the calling thread.
    ///
    /// # Errors
    /// The database cannot be read.
    pub fn run_query(&self, question: &DeliveryQuery) -> Result<QueryResult, StoreError> {
        self.backend
            .database()
            .run_delivery_query(question)
            .map_err(|error| self.backend.error_with_database_path(error))
    }
}

impl PushHandle {
    /// Queues a push that belongs to no account. All such pushes count as one account's.
    pub fn send(&self, push: Push) {
        self.send_for_account(UserId::NIL, None, &push);
    }
}

/// Starts the push thread for the Gorush server at the URL `server`. The thread ends soon after the last handle is
/// dropped.
///
/// # Errors
/// A thread cannot be started.
pub fn start(
    server: &str,
    limits: PushLimits,
    metrics: Arc<CoreMetrics>,
) -> Result<(PushHandle, PushJoinHandle), StoreError> {
    start_with_options(server, None, None, limits, metrics)
}
