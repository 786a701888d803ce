//! Durable storage. One thread writes the session transport's data to a SQLite file, `delivery.db`, or to a store in
//! PostgreSQL that several relays share (`leased/`).
//!
//! Cores send writes ([`Edit`]) and queries ([`StoreQuery`]) to the store thread through a [`StoreHandle`], without
//! blocking. The store thread commits all queued writes in one transaction, then reports the result to each core in a
//! [`StoreResponse`]. Unless writes are failing, a query sees every write that the same core sent before it.
//!
//! The device relay has separate threads: [`accounts`] for its database and [`push`] for push notifications.

pub(crate) mod accounts;
mod backend;
pub(crate) mod backup;
mod data_directory;
mod database;
mod error;
mod handle;
pub(crate) mod history;
pub(crate) mod leased;
mod letter_limits;
mod move_to_postgres;
mod postgres;
pub(crate) mod push;
mod query;
mod recent_events;
mod recovered_state;
mod row_reader;
mod rows;
mod schema;
mod sqlite_backend;
mod temporary_files;
mod worker;

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, unbounded};

use self::backend::StoreBackend;
use self::data_directory::DataDirectory;
use self::handle::StoreRequest;
use self::sqlite_backend::SqliteBackend;
use self::worker::StoreWorker;
use crate::engine::service::CoreId;
use crate::engine::spawn;
use crate::ops::metrics::CoreMetrics;

pub(crate) use data_directory::DiskSpace;
pub(crate) use error::StoreError;
pub(crate) use handle::{QUEUE_BYTES_MAX, StoreHandle};
pub(crate) use move_to_postgres::DeliveryFile;
pub(crate) use query::{QueryResult, SessionDeadLetterQuery, StoreQuery, StoreResponse};
pub(crate) use recent_events::RecentEventsRow;
pub(crate) use recovered_state::RecoveredState;
pub(crate) use rows::no_subscriber::{LetterOutcome, SharedLetterOutcome};
pub(crate) use rows::{
    DeadLetterRow, Edit, EndedSessionRow, EventRow, PendingRow, PolicyRow, RejectionRow, SessionRow, SessionStateRow,
    SubscriptionRow,
};
pub(crate) use rows::{ENDED_KEPT_MS, LeaseRow, ReleaseRow, shared_payload_bytes};

/// The maximum number of dead letters. Above it, the tenant that has the most loses one.
pub(crate) const DEAD_LETTERS_MAX: u64 = 1_000_000;

/// The name of the lock file in the data directory.
const LOCK: &str = "lock";

/// A locked and checked SQLite store whose thread has not started.
#[derive(Debug)]
pub struct OpenStore {
    backend: SqliteBackend,
    queue: Receiver<StoreRequest>,
    handle: StoreHandle,
}

impl OpenStore {
    /// Opens the store in `directory`, and creates both if they are missing. Each session continues at the returned
    /// `sequence_reserved`; the stored value is raised by `sequence_block`. About `recent_max` recent events are
    /// loaded.
    ///
    /// # Errors
    /// The directory is locked or unusable, or the database is damaged, too new, inaccessible or copied to PostgreSQL.
    pub fn open(
        directory: &Path,
        sequence_block: u64,
        recent_max: usize,
    ) -> Result<(Self, RecoveredState), StoreError> {
        let locked = DataDirectory::create_and_lock(directory, LOCK)?;
        move_to_postgres::check_or_clear_mark(directory)?;
        let store = Self::open_in_locked_directory(locked)?;
        let recovered = store.backend.recover(sequence_block, recent_max)?;
        Ok((store, recovered))
    }

    /// Opens an existing store, for queries and changes without the store thread.
    ///
    /// # Errors
    /// As for [`Self::open`], but a copied database opens. If there is no store, nothing is created.
    pub(crate) fn existing(directory: &Path) -> Result<Self, StoreError> {
        let database = data_directory::require_exists(&directory.join(data_directory::DATABASE));
        if database.is_ok() {
            // A database that was copied by hand has no lock file.
            data_directory::create_private_file_if_missing(&directory.join(LOCK))?;
        }
        match DataDirectory::lock(directory, LOCK) {
            Err(in_use @ StoreError::Locked(..)) => Err(in_use),
            locked => database.and(locked).and_then(Self::open_in_locked_directory),
        }
    }

    fn open_in_locked_directory(directory: DataDirectory) -> Result<Self, StoreError> {
        SqliteBackend::open(directory, DEAD_LETTERS_MAX).map(Self::new)
    }

    fn new(backend: SqliteBackend) -> Self {
        let (sender, queue) = unbounded();
        Self { backend, queue, handle: StoreHandle::new(sender) }
    }

    /// Limits the bytes of the dead letters of events that had no subscriber.
    pub(crate) fn limit_unmatched_bytes(&mut self, bytes_max: usize) {
        self.backend.letter_limits().set_bytes_max(bytes_max as u64);
    }

    /// Returns a handle for the cores. Requests are queued until the thread starts.
    #[must_use]
    pub fn handle(&self) -> StoreHandle {
        self.handle.clone()
    }

    /// Passes every pending delivery to `take`, ordered by session and sequence.
    ///
    /// # Errors
    /// The database cannot be read.
    pub(crate) fn each_pending(&self, take: impl FnMut(PendingRow)) -> Result<(), StoreError> {
        self.backend.for_each_pending_delivery(take)
    }

    /// Runs a query without the store's thread.
    pub(crate) fn run_query(&self, query: &StoreQuery) -> Result<QueryResult, StoreError> {
        self.backend.database().query(query).map_err(|error| self.backend.error_with_database_path(error))
    }

    /// Commits one change on the calling thread.
    ///
    /// # Errors
    /// The database cannot be written, and is unchanged.
    pub fn edit(&mut self, edit: &Edit) -> Result<(), StoreError> {
        self.backend.commit_edit(edit)
    }

    /// Writes `address` to the lock file and starts the store thread, which calls `answer` with each result. Once all
    /// handles are dropped, the thread writes the queued changes and ends.
    ///
    /// # Errors
    /// The lock file cannot be written, or the thread cannot be started.
    pub fn start(
        self,
        address: &str,
        metrics: Arc<CoreMetrics>,
        answer: impl FnMut(CoreId, StoreResponse) + Send + 'static,
    ) -> Result<JoinHandle<()>, StoreError> {
        let Self { backend, queue, handle } = self;
        backend.directory().write_address_to_lock_file(address)?;
        let worker = StoreWorker::new(backend, queue, handle.health(), metrics, answer);
        // The thread ends only when all handles are dropped, including this one.
        drop(handle);
        spawn("store", move || worker.run()).map_err(StoreError::Thread)
    }
}

#[cfg(test)]
pub(crate) use worker::simulated_store::SteppedStore;

#[cfg(fuzzing)]
pub use history::fuzzing::fuzz_stored_history;
#[cfg(test)]
mod tests;
