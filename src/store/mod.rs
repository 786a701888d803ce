//! Durable storage. One thread writes the session transport's data to a SQLite file, `delivery.db`, or to a store in
//! PostgreSQL that several relays share (`leased/`).
//!
//! Cores send writes ([`Edit`]) and queries ([`Question`]) to the database thread through a [`StoreHandle`], without
//! blocking. The database thread commits all waiting writes in one transaction, then reports the result to each core in
//! a [`StoreAnswer`]. A query sees every write that the same core sent before it.
//!
//! The device relay has separate threads: [`accounts`] for its database and [`push`] for push notifications.

pub mod accounts;
mod backend;
pub(crate) mod backup;
mod database;
mod decode;
mod directory;
mod error;
mod extra;
mod file;
mod handle;
pub(crate) mod leased;
mod postgres;
pub mod push;
mod rows;
mod schema;
mod worker;

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, unbounded};

use self::database::Database;
use self::directory::DataDirectory;
use self::file::FileBackend;
use self::handle::Asking;
use self::worker::Worker;
use crate::engine::service::CoreId;
use crate::engine::spawn;
use crate::ops::metrics::CoreMetrics;

pub use error::StoreError;
pub(crate) use extra::{ExtraEdit, LeaseRow, RecentEventsRow, RecoveredState, ReleaseRow, SessionLetters, StoreQuery};
pub use handle::{QUEUE_BYTES_MAX, StoreHandle};
pub(crate) use rows::ENDED_KEPT_MS;
pub use rows::{
    DeadLetterRow, Edit, EndedSessionRow, EventRow, Found, PendingRow, PolicyRow, Question, RejectionRow, SessionRow,
    SessionStateRow, StoreAnswer, SubscriptionRow,
};

/// Dead letters kept; beyond it, the session that has the most loses its oldest.
pub const DEAD_LETTERS_MAX: u64 = 1_000_000;

/// The file that one process has locked.
const LOCK: &str = "lock";

/// A store that is locked, sound and readable, and has no thread yet.
#[derive(Debug)]
pub struct OpenStore {
    directory: DataDirectory,
    database: Database,
    queue: Receiver<Asking>,
    handle: StoreHandle,
}

/// What a store held when it was opened, apart from pending deliveries ([`OpenStore::each_pending`]).
#[derive(Debug)]
pub struct Recovered {
    /// By incarnation.
    pub sessions: Vec<SessionRow>,
    /// By session and number.
    pub subscriptions: Vec<SubscriptionRow>,
}

impl OpenStore {
    /// Opens the store of a directory, and makes both where there is none. A session goes on with the
    /// `sequence_reserved` that is returned; in the file it is already higher by `sequence_block`.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub fn open(directory: &Path, sequence_block: u64) -> Result<(Self, Recovered), StoreError> {
        let store = Self::locked(DataDirectory::make(directory, LOCK)?)?;
        let recovered = store.database.recover(sequence_block);
        let (sessions, subscriptions) = recovered.map_err(|error| store.refused(error))?;
        Ok((store, Recovered { sessions, subscriptions }))
    }

    /// Opens the store that a directory has, to look something up or to change it without a thread.
    ///
    /// # Errors
    /// See [`StoreError`]. Nothing is made where there is no store.
    pub fn existing(directory: &Path) -> Result<Self, StoreError> {
        let database = directory::require(&directory.join(directory::DATABASE));
        if database.is_ok() {
            // A backup has no lock file.
            directory::create_private(&directory.join(LOCK))?;
        }
        match DataDirectory::lock(directory, LOCK) {
            Err(in_use @ StoreError::Locked(..)) => Err(in_use),
            locked => database.and(locked).and_then(Self::locked),
        }
    }

    fn locked(mut directory: DataDirectory) -> Result<Self, StoreError> {
        // Also with a full disk a store can be opened.
        directory.release();
        let path = directory.database();
        directory::create_private(&path)?;
        let connection = schema::open(&path)?;
        directory.watch(&path);
        let database = Database::new(connection, DEAD_LETTERS_MAX).map_err(|error| StoreError::File(path, error))?;
        Ok(Self::new(directory, database))
    }

    fn new(directory: DataDirectory, database: Database) -> Self {
        let (sender, queue) = unbounded();
        Self { directory, database, queue, handle: StoreHandle::new(sender) }
    }

    /// What the cores reach the store with. What they send waits for its thread.
    #[must_use]
    pub fn handle(&self) -> StoreHandle {
        self.handle.clone()
    }

    /// Hands over every pending delivery, by session and sequence.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn each_pending(&self, take: impl FnMut(PendingRow)) -> Result<(), StoreError> {
        self.database.each_pending(take).map_err(|error| self.refused(error))
    }

    /// Loads session states, leases, nacks, the age of replayable history, and about `recent_max` recent events.
    pub(crate) fn state(&self, recent_max: usize) -> Result<RecoveredState, StoreError> {
        database::state::load(&self.database, recent_max).map_err(|error| self.refused(error))
    }

    /// Runs a query without the store's thread.
    pub(crate) fn query(&self, query: &StoreQuery) -> Result<Found, StoreError> {
        self.database.query(query).map_err(|error| self.refused(error))
    }

    /// Answers a question.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn answer(&self, question: &Question) -> Result<Found, StoreError> {
        self.database.answer(question).map_err(|error| self.refused(error))
    }

    /// Makes a change; it is durable on return.
    ///
    /// # Errors
    /// The file cannot be written, and is as it was.
    pub fn edit(&mut self, edit: &Edit) -> Result<(), StoreError> {
        self.database.edit(std::iter::once(edit)).map_err(|error| self.refused(error))
    }

    fn refused(&self, error: rusqlite::Error) -> StoreError {
        StoreError::File(self.directory.database(), error)
    }

    /// Starts the thread, and lets other processes know the address that this one serves on. Answers are given on that
    /// thread. It ends, with everything written, when all handles are gone.
    ///
    /// # Errors
    /// There is no thread, or the address cannot be written.
    pub fn start(
        self,
        address: &str,
        metrics: Arc<CoreMetrics>,
        answer: impl FnMut(CoreId, StoreAnswer) + Send + 'static,
    ) -> Result<JoinHandle<()>, StoreError> {
        let Self { directory, database, queue, handle } = self;
        directory.tell_address(address)?;
        let worker = Worker::new(FileBackend::new(database, directory), queue, handle.health(), metrics, answer);
        // The thread ends when the last handle is gone, which is not to be its own.
        drop(handle);
        spawn("store", move || worker.run()).map_err(StoreError::Thread)
    }
}

#[cfg(test)]
pub(crate) use worker::stepped::SteppedStore;
#[cfg(test)]
mod tests;
