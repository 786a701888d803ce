//! The SQLite backend: `delivery.db` in a locked data directory.

use super::backend::{BackendResult, DeadLetterCount, StoreBackend};
use super::database::Database;
use super::delivery_edit::DeliveryEdit;
use super::directory::{self, DataDirectory};
use super::query::StoreQuery;
use super::recovered_state::RecoveredState;
use super::rows::{Edit, PendingRow, QueryResult};
use super::{RecoveredSessions, StoreError, schema};

#[derive(Debug)]
pub(super) struct SqliteBackend {
    database: Database,
    /// Declared after `database`, so that it stays locked until the database is closed.
    directory: DataDirectory,
}

impl SqliteBackend {
    pub(super) const fn new(database: Database, directory: DataDirectory) -> Self {
        Self { database, directory }
    }

    /// Opens the database in `directory`, and creates it if it is missing.
    pub(super) fn open(mut directory: DataDirectory, dead_letters_max: u64) -> Result<Self, StoreError> {
        // Frees the reserved space, so that the store opens even on a full disk.
        directory.release_space();
        let path = directory.database_path();
        directory::create_private(&path)?;
        let connection = schema::open(&path)?;
        directory.watch_database_files(&path);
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
    pub(super) fn recover(&self, sequence_block: u64) -> Result<RecoveredSessions, StoreError> {
        let (sessions, subscriptions) =
            self.database.recover(sequence_block).map_err(|error| self.file_error(error))?;
        Ok(RecoveredSessions { sessions, subscriptions })
    }

    /// Passes every pending delivery to `take`, ordered by session and sequence.
    pub(super) fn for_each_pending(&self, take: impl FnMut(PendingRow)) -> Result<(), StoreError> {
        self.database.for_each_pending(take).map_err(|error| self.file_error(error))
    }

    /// Loads the remaining state, with about `recent_max` recent events.
    pub(super) fn load_state(&self, recent_max: usize) -> Result<RecoveredState, StoreError> {
        self.database.load_state(recent_max).map_err(|error| self.file_error(error))
    }

    /// Commits one change.
    pub(super) fn commit_edit(&mut self, edit: &Edit) -> Result<(), StoreError> {
        self.database.apply_edits(std::iter::once(edit)).map_err(|error| self.file_error(error))
    }

    /// Adds the database's path to an error.
    pub(super) fn file_error(&self, error: rusqlite::Error) -> StoreError {
        StoreError::File(self.directory.database_path(), error)
    }

    /// Drops what the backend holds in memory, as a restart does.
    #[cfg(test)]
    pub(super) fn reopen(self) -> Self {
        Self { database: self.database.reopen(), ..self }
    }
}

impl StoreBackend for SqliteBackend {
    const NAME: &str = "delivery.db";

    fn write<'a>(
        &mut self,
        edits: impl Iterator<Item = &'a Edit>,
        delivery_edits: &'a [DeliveryEdit],
    ) -> BackendResult<()> {
        self.directory.check_files_in_place()?;
        Ok(self.database.apply_with_delivery_edits(edits, delivery_edits)?)
    }

    fn query(&mut self, query: &StoreQuery) -> BackendResult<QueryResult> {
        Ok(self.database.query(query)?)
    }

    fn clean_up(&mut self) -> BackendResult<bool> {
        Ok(self.database.clean_up()?)
    }

    fn dead_letter_count(&self) -> DeadLetterCount {
        self.database.dead_letter_count()
    }

    fn last_evicted_session(&self) -> &str {
        self.database.last_evicted_session()
    }

    fn reserve_space(&mut self) -> BackendResult<()> {
        Ok(self.directory.reserve_space()?)
    }

    fn release_space(&mut self) {
        self.directory.release_space();
    }

    fn check_space(&mut self) -> BackendResult<()> {
        Ok(self.database.check_space()?)
    }
}
