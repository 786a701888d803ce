//! Access to a store for commands, which do not take its lease.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use super::connection::{StoreConnection, StoreLocation, cells};
use super::{dead_letters, lease, queries, sqlite_import};
use crate::store::error::{SqlError, SqlResult};
use crate::store::query::{QueryResult, StoreQuery};
use crate::store::row_reader::RowReader;
use crate::store::{OpenStore, move_to_postgres};

/// The timeout of connecting, and of each statement.
const COMMAND_TIME: Duration = Duration::from_secs(30);

/// A store that a command has opened. It may be read at any time, but changed only while no relay holds its lease.
pub(crate) struct OfflineStore(StoreConnection);

impl OfflineStore {
    /// Opens a store without creating anything.
    pub(crate) fn open_existing(location: &StoreLocation) -> SqlResult<Self> {
        let mut connection = StoreConnection::new(location, COMMAND_TIME)?;
        if !connection.find_store()? {
            let name = &location.name;
            return Err(SqlError::Failed(format!("the session database has no store {name:?}; check --store-name")));
        }
        Ok(Self(connection))
    }

    /// Opens a store, and creates it and the tables if they are missing.
    pub(crate) fn create(location: &StoreLocation) -> SqlResult<Self> {
        let mut connection = StoreConnection::new(location, COMMAND_TIME)?;
        connection.create_tables_and_store_if_missing()?;
        Ok(Self(connection))
    }

    /// Creates or upgrades the tables, without creating a store.
    pub(crate) fn migrate(location: &StoreLocation) -> SqlResult<()> {
        StoreConnection::new(location, COMMAND_TIME)?.migrate()
    }

    /// Returns the address of the relay that holds the lease.
    pub(crate) fn lease_holder_address(&mut self) -> SqlResult<Option<String>> {
        lease::read_lease(&mut self.0).map(|(state, _)| state.address)
    }

    pub(crate) fn query(&mut self, query: &StoreQuery) -> SqlResult<QueryResult> {
        Ok(self.0.in_read_transaction(|connection| queries::run_store_queries(connection, &[query]))?.remove(0))
    }

    /// Deletes a dead letter. Returns whether it existed.
    pub(crate) fn drop_dead_letter(&mut self, id: &str) -> Result<bool, Box<dyn Error>> {
        Ok(self.drop_dead_letters(&[id.to_owned()])?.contains(id))
    }

    /// Deletes dead letters in one transaction. Returns the ids of those that existed.
    pub(crate) fn drop_dead_letters(&mut self, ids: &[String]) -> Result<BTreeSet<String>, Box<dyn Error>> {
        let ids: Vec<_> = ids.iter().map(|id| cells![id.as_str()]).collect();
        self.run_exclusive_transaction(|connection| {
            dead_letters::delete_dead_letters_by_id(connection, &ids)?.iter().map(|row| row.text("id")).collect()
        })
    }

    /// Copies all rows of `source` into this store, which must be empty, and marks `source` as copied. Returns the
    /// number of rows in each table.
    pub(crate) fn copy_from_sqlite(&mut self, source: &OpenStore) -> Result<Vec<(&'static str, u64)>, Box<dyn Error>> {
        self.run_exclusive_transaction(|connection| {
            let counts = sqlite_import::copy_all_tables(source.backend.database().connection(), connection)?;
            // The mark precedes the commit, so that no crash can leave a copy without it.
            let directory = source.backend.directory().file_path(".");
            move_to_postgres::mark_as_copied(&directory).map_err(|error| SqlError::Failed(error.to_string()))?;
            Ok(counts)
        })
    }

    /// Runs `work` in a transaction that keeps relays from taking the lease.
    fn run_exclusive_transaction<T>(
        &mut self,
        work: impl FnOnce(&mut StoreConnection) -> SqlResult<T>,
    ) -> Result<T, Box<dyn Error>> {
        let result = self.0.begin_transaction_and_run(|connection| {
            // Clearing the holder keeps a relay whose lease has expired from renewing it.
            let lock = "UPDATE delivery_store SET holder = NULL WHERE id = $1 AND expires_at <= clock_timestamp()
                        RETURNING term AS value";
            if connection.query_value(lock, Vec::new())?.is_none() {
                return Err(SqlError::Failed("a relay is active on this store; stop its relays first".to_owned()));
            }
            work(connection)
        })?;
        self.0.commit(&[]).map_err(|error| format!("the change may or may not have been made: {error}"))?;
        Ok(result)
    }
}
