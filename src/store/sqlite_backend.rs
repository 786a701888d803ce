//! The SQLite backend: `delivery.db` in a locked data directory.

use super::backend::{BackendResult, StoreBackend};
use super::data_directory::{self, DataDirectory};
use super::database::Database;
use super::letter_limits::LetterLimits;
use super::query::{QueryResult, StoreQuery};
use super::recovered_state::RecoveredState;
use super::rows::{Edit, PendingRow};
use super::temporary_files::ensure_temporary_directory;
use super::{StoreError, schema};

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
        directory.release_reserved_disk_space();
        let path = directory.database_path();
        data_directory::create_private_file_if_missing(&path)?;
        ensure_temporary_directory(&path);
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

    /// Loads the state, with about `recent_max` recent events, and reserves each session's next `sequence_block`
    /// sequences.
    pub(super) fn recover(&self, sequence_block: u64, recent_max: usize) -> Result<RecoveredState, StoreError> {
        self.database.recover(sequence_block, recent_max).map_err(|error| self.error_with_database_path(error))
    }

    /// Passes every pending delivery to `take`, ordered by session and sequence.
    pub(super) fn for_each_pending_delivery(&self, take: impl FnMut(PendingRow)) -> Result<(), StoreError> {
        self.database.for_each_pending_delivery(take).map_err(|error| self.error_with_database_path(error))
    }

    /// Commits one change, and gives the space that it frees to the file system.
    pub(super) fn commit_edit(&mut self, edit: &Edit) -> Result<(), StoreError> {
        self.database.apply_edits(std::iter::once(edit)).map_err(|error| self.error_with_database_path(error))?;

        // The change is stored even if the file cannot shrink.
        while self.database.run_shrink_step(|| self.directory.free_bytes()) == Ok(true) {}
        Ok(())
    }

    /// Adds the database's path to an error.
    pub(super) fn error_with_database_path(&self, error: rusqlite::Error) -> StoreError {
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

    fn write<'a>(&mut self, edits: impl Iterator<Item = &'a Edit>) -> BackendResult<()> {
        self.directory.check_files_not_removed_or_replaced()?;
        Ok(self.database.apply_edits(edits)?)
    }

    fn query(&mut self, query: &StoreQuery) -> BackendResult<QueryResult> {
        Ok(self.database.query(query)?)
    }

    fn run_cleanup_step(&mut self) -> BackendResult<bool> {
        Ok(self.database.run_cleanup_step(|| self.directory.free_bytes())?)
    }

    fn letter_limits(&mut self) -> &mut LetterLimits {
        self.database.letter_limits()
    }

    fn for_each_no_subscriber_key(&mut self, take: &mut dyn FnMut(&str)) -> BackendResult<()> {
        Ok(self.database.for_each_no_subscriber_key(take)?)
    }

    fn reserve_disk_space(&mut self) -> BackendResult<()> {
        Ok(self.directory.reserve_disk_space()?)
    }

    fn release_reserved_disk_space(&mut self) {
        self.directory.release_reserved_disk_space();
    }

    fn check_free_disk_space(&mut self) -> BackendResult<()> {
        Ok(self.database.check_free_disk_space()?)
    }
}
