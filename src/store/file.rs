//! The SQLite backend: `delivery.db` in a locked data directory.

use super::backend::{BackendResult, DeadLetterCount, StoreBackend};
use super::database::Database;
use super::delivery_edit::DeliveryEdit;
use super::directory::{self, DataDirectory};
use super::query::StoreQuery;
use super::recovered::RecoveredState;
use super::rows::{Edit, Found, PendingRow};
use super::{Recovered, StoreError, schema};

#[derive(Debug)]
pub(super) struct FileBackend {
    database: Database,
    /// Declared after `database`, so that it stays locked until the database is closed.
    directory: DataDirectory,
}

impl FileBackend {
    pub(super) const fn new(database: Database, directory: DataDirectory) -> Self {
        Self { database, directory }
    }

    /// Opens the database in `directory`, and creates it if it is missing.
    pub(super) fn open(mut directory: DataDirectory, dead_letters_max: u64) -> Result<Self, StoreError> {
        // Frees the reserved space, so that the store opens even on a full disk.
        directory.release();
        let path = directory.database();
        directory::create_private(&path)?;
        let connection = schema::open(&path)?;
        directory.watch(&path);
        let database = Database::new(connection, dead_letters_max).map_err(|error| StoreError::File(path, error))?;
        Ok(Self::new(database, directory))
    }

    pub(super) const fn database(&self) -> &Database {
        &self.database
    }

    pub(super) const fn directory(&self) -> &DataDirectory {
        &self.directory
    }

    /// Loads sessions and subscriptions, and reserves each session's next `sequence_block` sequences.
    pub(super) fn recover(&self, sequence_block: u64) -> Result<Recovered, StoreError> {
        let (sessions, subscriptions) =
            self.database.recover(sequence_block).map_err(|error| self.file_error(error))?;
        Ok(Recovered { sessions, subscriptions })
    }

    /// Passes every pending delivery to `take`, ordered by session and sequence.
    pub(super) fn each_pending(&self, take: impl FnMut(PendingRow)) -> Result<(), StoreError> {
        self.database.each_pending(take).map_err(|error| self.file_error(error))
    }

    /// Loads the remaining state, with about `recent_max` recent events.
    pub(super) fn state(&self, recent_max: usize) -> Result<RecoveredState, StoreError> {
        self.database.load_state(recent_max).map_err(|error| self.file_error(error))
    }

    /// Commits one change.
    pub(super) fn edit(&mut self, edit: &Edit) -> Result<(), StoreError> {
        self.database.edit(std::iter::once(edit)).map_err(|error| self.file_error(error))
    }

    /// Adds the database's path to an error.
    pub(super) fn file_error(&self, error: rusqlite::Error) -> StoreError {
        StoreError::File(self.directory.database(), error)
    }

    /// Drops what the backend holds in memory, as a restart does.
    #[cfg(test)]
    pub(super) fn reopen(self) -> Self {
        Self { database: self.database.reopen(), ..self }
    }
}

impl StoreBackend for FileBackend {
    const NAME: &str = "delivery.db";

    fn write<'a>(
        &mut self,
        edits: impl Iterator<Item = &'a Edit>,
        delivery_edits: &'a [DeliveryEdit],
    ) -> BackendResult<()> {
        self.directory.check()?;
        Ok(self.database.edit_with(edits, delivery_edits)?)
    }

    fn query(&mut self, query: &StoreQuery) -> BackendResult<Found> {
        Ok(self.database.query(query)?)
    }

    fn clean_up(&mut self) -> BackendResult<bool> {
        Ok(self.database.clean_up()?)
    }

    fn dead_letters(&self) -> DeadLetterCount {
        self.database.dead_letters()
    }

    fn last_evicted(&self) -> &str {
        self.database.last_evicted()
    }

    fn reserve_space(&mut self) -> BackendResult<()> {
        Ok(self.directory.reserve()?)
    }

    fn release_space(&mut self) {
        self.directory.release();
    }

    fn check_space(&mut self) -> BackendResult<()> {
        Ok(self.database.check_space()?)
    }
}
