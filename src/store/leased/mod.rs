//! A delivery store in PostgreSQL, which several relays share. Only the relay that holds the store's lease writes.
//!
//! | File | Job |
//! |---|---|
//! | `schema.rs` | The tables and their migrations |
//! | `connection.rs` | Runs statements for one named store |
//! | `lease.rs` | Takes, renews and releases the lease |
//! | `backend.rs` | Commits under the lease, and resolves commits whose outcome is unknown |
//! | `edit_batch.rs`, `change_statements.rs` | Turn a commit's edits into a few statements |
//! | `dead_letters.rs`, `queries.rs`, `read.rs` | Dead letters, queries and recovery |
//! | `access_without_lease.rs`, `sqlite_import.rs` | Access for commands, without the lease |

mod access_without_lease;
mod backend;
mod change_statements;
mod connection;
mod dead_letters;
mod edit_batch;
mod lease;
mod queries;
mod read;
mod schema;
mod sqlite_import;
#[cfg(test)]
pub(super) mod tests;

use std::error::Error;
use std::sync::Arc;

use crossbeam_channel::{Receiver, unbounded};

use super::DEAD_LETTERS_MAX;
use super::backend::StoreBackend;
use super::handle::{StoreHandle, StoreRequest};
use super::query::StoreResponse;
use super::recovered_state::RecoveredState;
use super::rows::PendingRow;
use super::worker::StoreWorker;
use crate::base::lease_term::LeaseTerm;
use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use backend::PostgresBackend;

pub(crate) use super::error::SqlError;
pub(crate) use access_without_lease::OfflineStore;
pub(crate) use connection::StoreLocation;
pub(crate) use lease::{LeaseGrant, LeaseSnapshot, StoreLease};

/// A store that this relay may write for one term of the lease.
pub(crate) struct LeasedStore {
    backend: PostgresBackend,
    queue: Receiver<StoreRequest>,
    handle: StoreHandle,
}

impl LeasedStore {
    /// Connects, and stops every earlier holder from committing.
    pub(crate) fn open(grant: &LeaseGrant, term: Arc<LeaseTerm>) -> Result<Self, SqlError> {
        let (sender, queue) = unbounded();
        Ok(Self {
            backend: PostgresBackend::open(grant, term, DEAD_LETTERS_MAX)?,
            queue,
            handle: StoreHandle::new(sender),
        })
    }

    /// Limits the bytes of the dead letters of events that had no subscriber.
    pub(crate) fn limit_unmatched_bytes(&mut self, bytes_max: usize) {
        self.backend.letter_limits().set_bytes_max(bytes_max as u64);
    }

    pub(crate) fn store_handle(&self) -> StoreHandle {
        self.handle.clone()
    }

    /// Loads everything but the pending deliveries, and reserves each session's next `sequence_block` sequences.
    pub(crate) fn recover(&mut self, sequence_block: u64, recent_max: usize) -> Result<RecoveredState, Box<dyn Error>> {
        self.backend.recover(sequence_block, recent_max)
    }

    /// Passes every pending delivery to `take`, ordered by session and sequence.
    pub(crate) fn for_each_pending_delivery(&mut self, take: &mut dyn FnMut(PendingRow)) -> Result<(), Box<dyn Error>> {
        self.backend.for_each_pending_delivery(take)
    }

    /// Serves the handles on the calling thread, until they are all dropped or the term ends. Calls `on_ready` first.
    pub(crate) fn run(
        self,
        metrics: Arc<CoreMetrics>,
        answer: impl FnMut(CoreId, StoreResponse),
        on_ready: impl FnOnce(),
    ) {
        let Self { backend, queue, handle } = self;
        let worker = StoreWorker::new(backend, queue, handle.health(), metrics, answer);
        drop(handle);
        on_ready();
        worker.run();
    }
}
