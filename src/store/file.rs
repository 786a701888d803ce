//! The SQLite backend: `delivery.db` in a locked data directory.

use super::Recovered;
use super::backend::{BackendResult, DeadLetterCount, StoreBackend};
use super::database::Database;
use super::delivery_edit::DeliveryEdit;
use super::directory::DataDirectory;
use super::query::StoreQuery;
use super::recovered::RecoveredState;
use super::rows::{Edit, Found, PendingRow};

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

    #[cfg(test)]
    pub(super) const fn database(&self) -> &Database {
        &self.database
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

    fn recover(&mut self, sequence_block: u64) -> BackendResult<Recovered> {
        let (sessions, subscriptions) = self.database.recover(sequence_block)?;
        Ok(Recovered { sessions, subscriptions })
    }

    fn each_pending(&mut self, take: &mut dyn FnMut(PendingRow)) -> BackendResult<()> {
        Ok(self.database.each_pending(take)?)
    }

    fn state(&mut self, recent_max: usize) -> BackendResult<RecoveredState> {
        Ok(self.database.load_state(recent_max)?)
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
