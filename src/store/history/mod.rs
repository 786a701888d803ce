//! `history.db`: the activity relay's stored events (`docs/reference/history.md`).
//!
//! Events are appended in order of arrival to *segments*, which are tables that expire whole or are replaced by a
//! thinner copy. [`EventIndex`] stores and finds them, [`Retention`] keeps them within the limits, and [`Erasure`]
//! tracks erased sessions. Those parts never commit: [`HistoryDatabase`] runs their steps in its transactions.
//!
//! Invariant: outside a transaction, the parts agree with the file, unless `is_stale` is set. After a rollback, the
//! state that mirrors the file is constructed again, as it is at startup.
//!
//! That state is the index and retention's `Thinning`, so new state that mirrors the file belongs in one of them. The
//! index's `Bookkeeping`, the rest of `Retention` and all of `Erasure` survive a rollback.

mod arrival_chunks;
mod backup;
mod blob_encoding;
mod capacity;
mod checksum;
mod disk_space;
mod erase;
mod erased_space;
mod erasure_steps;
mod event_digest;
#[cfg(fuzzing)]
pub(super) mod fuzzing;
mod index;
mod index_blocks;
mod labels;
mod limits;
mod maintenance;
mod query;
mod questions;
mod retention;
mod retention_steps;
mod rows;
mod runs_without_history;
mod schema;
mod segments;
mod session_names;
#[cfg(test)]
mod tests;
mod transaction;
mod unclean_stop;
mod unused_file;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rusqlite::{Connection, params};

use super::StoreError;
use super::data_directory::{self, DataDirectory};
use crate::base::mutex::lock;
pub(super) use backup::{force_gap_notices_in_backup, open_source_database};
pub(crate) use checksum::StoredText;
pub(crate) use disk_space::SIZED_FILES;
use erase::Erasure;
pub(crate) use erase::OwnerId;
use index::{AppendedEvent, EventIndex, EventLabeller, IndexReader};
pub(crate) use index::{LatestSessionsSearch, OldestSessionsSearch, ScannedEntry, ScannedEvent};
pub(crate) use limits::RetentionLimits;
pub(crate) use query::{IndexQuery, NamePattern, PATTERNS_MAX};
pub(crate) use questions::{QuestionChange, QuestionLoss, QuestionRow, StoreRemoval};
use retention::Retention;
pub(crate) use rows::{
    ArrivalBounds, HistoryError, HistoryResult, IncomingEvent, IndexEntry, IndexKey, NO_PLACEMENT, ProcessRow,
    RemovalCause, RemovedAmount, ScanOrder, SortPosition, StoredSession,
};
use runs_without_history::DisabledRunStage;
pub(crate) use runs_without_history::RunWithoutHistory;
pub(super) use schema::NEWEST_SCHEMA;
pub(crate) use schema::PAGE_BYTES;
use transaction::{begin_read_transaction, end_read_transaction, execute_statement};
pub(crate) use unclean_stop::LostEnd;
use unclean_stop::UnrecordedStart;
pub(crate) use unused_file::{has_unused_history, unused_history_has_session};

/// The database's name in the data directory.
pub(crate) const HISTORY_FILE: &str = "history.db";
const LOG_FILE: &str = "history.db-wal";
pub(super) const LOCK: &str = "history.lock";
/// How many processes are recorded. A cursor of an earlier one gets a gap notice.
const PROCESSES_MAX: i64 = 1024;
/// Each segment has two statements for reading.
const CACHED_STATEMENTS: usize = 320;

/// The open database. One thread uses it.
#[derive(Debug)]
pub(crate) struct HistoryDatabase {
    connection: Connection,
    /// Declared after `connection`, so that it stays locked until the database is closed.
    directory: DataDirectory,
    limits: RetentionLimits,
    index: EventIndex,
    retention: Retention,
    erasure: Erasure,
    /// What has been removed and not reported yet, by [`RemovalCause`].
    removals: [RemovedAmount; 3],
    /// The processes that the next commit must record.
    new_processes: Vec<ProcessRow>,
    absence: DisabledRunStage,
    unrecorded_start: Option<UnrecordedStart>,
    /// Set from a rollback until the state has been loaded again.
    is_stale: bool,
    /// Whether a commit may not have reached the disk yet.
    is_unsynced: bool,
    /// The unreported failure of a [`HistoryDatabase::wal_sync_callback`].
    log_failure: Arc<Mutex<Option<StoreError>>>,
    #[cfg(test)]
    fails_commits: bool,
}

impl HistoryDatabase {
    /// Locks and opens the database in `path`, and creates both if they are missing. A migration uses `label_of`.
    pub(crate) fn open(
        path: &Path,
        limits: RetentionLimits,
        label_of: &mut EventLabeller<'_>,
    ) -> Result<Self, StoreError> {
        let mut directory = DataDirectory::create_and_lock(path, LOCK)?;
        let file = path.join(HISTORY_FILE);
        // A first start that was interrupted leaves an empty file too, so the relay must not refuse it.
        if is_empty_database_file(&file)? {
            tracing::warn!(
                path = %file.display(),
                "history.db is empty, so the history begins again; if it held events, restore a backup"
            );
        }

        data_directory::create_private_file_if_missing(&file)?;
        let connection = schema::open(&file, limits.wal_checkpoint_bytes())?;
        directory.watch_database_files(&file);

        let mut database = Self::new(connection, directory, limits);
        database.load_state_from_file().map_err(|error| schema::open_error(&file, error))?;
        if database.index.migration_progress().is_some() && !database.index.segments().tables().is_empty() {
            tracing::info!(path = %file.display(), "indexing the history of an earlier version before the relay starts");
        }

        database.complete_migration(label_of).map_err(|error| {
            let reason =
                format!("cannot index the history: {error}; check the free space, and start again to continue");
            StoreError::Directory(file, std::io::Error::other(reason))
        })?;
        Ok(database)
    }

    /// Returns a view for querying the stored sessions and events.
    pub(crate) fn reader(&self) -> IndexReader<'_> {
        self.index.reader(&self.connection)
    }

    pub(crate) fn session_count(&self) -> u64 {
        self.index.session_count()
    }

    pub(crate) fn take_found_damaged_event_flag(&mut self) -> bool {
        self.index.take_found_damaged_event_flag()
    }

    /// Completes the migration of a database that has just been opened.
    fn complete_migration(&mut self, label_of: &mut EventLabeller<'_>) -> HistoryResult<()> {
        self.reload_if_stale()?;
        self.index.load_session_count(&self.connection);
        while self.migrate_step(label_of)? {}
        self.retention.end_size_check(self.file_and_used_bytes()?.1, u64::MAX);
        Ok(())
    }

    /// Takes one step of the migration. Returns whether there was any work.
    fn migrate_step(&mut self, label_of: &mut EventLabeller<'_>) -> HistoryResult<bool> {
        let Some(done) = self.index.migration_progress() else { return Ok(false) };
        self.commit_removal(|database| database.index.migrate_next_rows(&database.connection, done, label_of))?;
        Ok(true)
    }

    fn new(connection: Connection, directory: DataDirectory, limits: RetentionLimits) -> Self {
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        Self {
            connection,
            directory,
            limits,
            index: EventIndex::default(),
            retention: Retention::default(),
            erasure: Erasure::new(),
            removals: Default::default(),
            new_processes: Vec::new(),
            absence: DisabledRunStage::Unread,
            unrecorded_start: None,
            is_stale: true,
            is_unsynced: false,
            log_failure: Arc::default(),
            #[cfg(test)]
            fails_commits: false,
        }
    }

    /// Writes the relay's address to the lock file, for the error message of a second relay.
    pub(crate) fn write_address_to_lock_file(&self, address: &str) -> Result<(), StoreError> {
        self.directory.write_address_to_lock_file(address)
    }

    pub(crate) fn arrival_bounds(&self) -> ArrivalBounds {
        self.index.bounds()
    }

    /// Returns the bounds, unless they may include changes that were rolled back.
    pub(crate) fn committed_arrival_bounds(&self) -> Option<ArrivalBounds> {
        if self.is_stale { None } else { Some(self.index.bounds()) }
    }

    /// Gives an event the next arrival number and stores it. Returns false if it is a duplicate, which takes only the
    /// number. `now_ms` is the time of day. This must run inside [`HistoryDatabase::in_write_transaction`].
    pub(crate) fn append(&mut self, event: &IncomingEvent<'_>, now_ms: u64) -> HistoryResult<bool> {
        let Some(AppendedEvent { session, place, is_session_full }) =
            self.index.append(&self.connection, self.limits, event, now_ms)?
        else {
            return Ok(false);
        };
        self.retention.on_event_stored(event.json);

        if event.is_question {
            self.insert_question(session, &place, event.principal)?;
        }
        if is_session_full {
            self.index.index_session(&self.connection, event.session)?;
        }
        Ok(true)
    }

    /// Records that a session has lost its events up to the position of `mark`, which takes an arrival number but is
    /// not stored. This must run inside [`HistoryDatabase::in_write_transaction`].
    pub(crate) fn record_session_loss(&mut self, mark: &IncomingEvent<'_>, is_unsequenced: bool) -> HistoryResult<()> {
        self.index.record_session_loss(&self.connection, mark, is_unsequenced)?;
        self.retention.on_partial_loss(self.index.bounds().last);
        Ok(())
    }

    pub(crate) fn raise_last_arrival_to(&mut self, arrival: u64) {
        self.index.raise_last_arrival_to(arrival)
    }

    pub(crate) fn record_loss_up_to_arrival(&mut self, arrival: u64) {
        self.index.record_loss_up_to_arrival(arrival)
    }

    /// Loads the state from the file. The time that this takes does not depend on the number of stored events.
    fn load_state_from_file(&mut self) -> rusqlite::Result<()> {
        self.index.reload(&self.connection)?;
        self.retention.reload_thinning(&self.connection, &self.index)?;
        self.apply_uncommitted_loss_to_bounds();
        self.is_stale = false;
        Ok(())
    }

    /// Adds the losses that startup has found to the bounds in memory, unless they have been committed.
    fn apply_uncommitted_loss_to_bounds(&mut self) {
        let unclean_stop = self.unrecorded_start.as_ref().and_then(|start| start.lost_arrival);
        if let Some(arrival) = unclean_stop.max(self.absence.uncommitted_loss()) {
            self.raise_last_arrival_to(arrival);
            self.record_loss_up_to_arrival(arrival);
        }
    }

    fn reload_if_stale(&mut self) -> rusqlite::Result<()> {
        if self.is_stale {
            end_read_transaction(&self.connection)?;
            self.load_state_from_file()?;
        }
        Ok(())
    }

    /// Runs queries in one transaction.
    pub(crate) fn in_read_transaction<T>(
        &mut self,
        queries: impl FnOnce(&Self) -> HistoryResult<T>,
    ) -> HistoryResult<T> {
        self.reload_if_stale()?;
        begin_read_transaction(&self.connection)?;
        let result = queries(self);
        end_read_transaction(&self.connection)?;
        result
    }

    /// Commits `changes`, or none of them. The commit survives the end of the process at once, and a power failure
    /// after the next [`HistoryDatabase::sync`].
    pub(crate) fn in_write_transaction<T>(
        &mut self,
        changes: impl FnOnce(&mut Self) -> HistoryResult<T>,
    ) -> HistoryResult<T> {
        self.directory.check_files_not_removed_or_replaced()?;
        self.reload_if_stale()?;
        execute_statement(&self.connection, "BEGIN IMMEDIATE")?;

        let started = self.unrecorded_start.as_ref().map_or(Ok(()), |start| start.write(&self.connection));
        let result = started
            .map_err(HistoryError::from)
            .and_then(|()| changes(self))
            .and_then(|value| self.commit().map(|()| value));
        if result.is_err() {
            self.is_stale = true;
            // If this fails, `reload_if_stale` tries again.
            let _unfinished = end_read_transaction(&self.connection);
        }
        result
    }

    fn commit(&mut self) -> HistoryResult<()> {
        self.index.save(&self.connection)?;

        for ProcessRow { id, cores, keys, began_after, is_imported } in &self.new_processes {
            let [id, key0, key1, began_after] = [*id, keys.0, keys.1, *began_after].map(u64::cast_signed);
            let insert = "INSERT INTO process VALUES (NULL, ?1, ?2, ?3, ?4, ?5, ?6)";
            self.connection.execute(insert, params![id, cores, key0, key1, began_after, is_imported])?;
            self.connection.execute("DELETE FROM process WHERE number <= last_insert_rowid() - ?1", [PROCESSES_MAX])?;
        }

        #[cfg(test)]
        if self.fails_commits {
            return Err(HistoryError::new("the test makes commits fail"));
        }
        execute_statement(&self.connection, "COMMIT")?;

        self.new_processes.clear();
        if matches!(self.absence, DisabledRunStage::Uncommitted(_)) {
            self.absence = DisabledRunStage::Unsynced;
        }
        self.index.on_commit();
        self.is_unsynced = true;
        if self.unrecorded_start.take().is_some() {
            // A power failure must not undo the record of this start once an event has been confirmed.
            self.wal_sync_callback()();
        }
        Ok(())
    }

    /// Writes all commits to the disk, so that they survive a power failure.
    pub(crate) fn sync(&mut self) -> HistoryResult<()> {
        if self.is_unsynced {
            let checkpoint = "PRAGMA wal_checkpoint(PASSIVE)";
            let counts = |row: &rusqlite::Row<'_>| Ok((row.get::<_, i64>(1)?, row.get::<_, i64>(2)?));
            let (logged, copied) = self.connection.query_row(checkpoint, [], counts)?;
            // Another program's read holds the checkpoint back, and SQLite then does not sync the log either.
            let is_held_back = copied < logged || logged < 0;
            if is_held_back {
                self.directory.sync_file(LOG_FILE)?;
            }
            self.is_unsynced = is_held_back;
        }
        if let Some(error) = lock(&self.log_failure).take() {
            return Err(error.into());
        }
        self.delete_history_off_file_if_committed();
        Ok(())
    }

    /// Returns a function with which another thread can write the log to the disk. The next [`HistoryDatabase::sync`]
    /// reports its failure, because the kernel may report that only once.
    pub(crate) fn wal_sync_callback(&self) -> impl Fn() + Send + use<> {
        let path = self.directory.file_path(LOG_FILE);
        let failure = Arc::clone(&self.log_failure);
        move || {
            // A file that cannot be opened, as when descriptors run out, is left to `sync`.
            if let Ok(Err(error)) = data_directory::try_sync_file(&path) {
                *lock(&failure) = Some(StoreError::Directory(path.clone(), error));
            }
        }
    }

    /// Writes all commits to the disk, and empties the write-ahead log.
    pub(crate) fn truncate_wal(&mut self) -> HistoryResult<()> {
        // Waiting for a reader would hold up every publisher.
        self.connection.busy_timeout(Duration::ZERO)?;
        let is_blocked = self.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0));
        self.connection.busy_timeout(schema::BUSY_TIMEOUT)?;
        if is_blocked? {
            return Err(HistoryError::new("another process, such as a backup, is reading history.db"));
        }
        self.delete_history_off_file_if_committed();
        Ok(())
    }

    /// Returns the processes that have used the database, oldest first. The last may not be committed yet.
    pub(crate) fn recorded_relay_processes(&self) -> HistoryResult<Vec<ProcessRow>> {
        let select = "SELECT id, cores, key0, key1, began_after, is_imported FROM process ORDER BY number";
        let mut statement = self.connection.prepare(select)?;
        let processes = statement.query_map([], |row| {
            let number = |column| rows::read_u64_column(row, column);
            let keys = (number(2)?, number(3)?);
            let began_after = number(4)?;
            Ok(ProcessRow { id: number(0)?, cores: row.get(1)?, keys, began_after, is_imported: row.get(5)? })
        })?;
        Ok(processes.chain(self.new_processes.iter().copied().map(Ok)).collect::<rusqlite::Result<_>>()?)
    }

    /// Records a process with the next commit that succeeds, so that the relay can start on a full disk.
    pub(crate) fn record_relay_process(&mut self, process: ProcessRow) {
        self.new_processes.push(process);
    }

    /// Creates a database without a file.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn in_memory(limits: RetentionLimits) -> Self {
        let connection = Connection::open_in_memory().expect("SQLite opens");
        schema::configure_and_migrate(&connection, 0, limits.wal_checkpoint_bytes()).expect("the schema is valid");
        let mut database = Self::new(connection, DataDirectory::in_memory_placeholder(), limits);
        database.complete_migration(&mut |_| String::new()).expect("an empty database loads");
        database
    }

    /// Drops what is held in memory, as a crash does.
    #[cfg(test)]
    pub(crate) fn discard_memory_state(&mut self) {
        self.new_processes.clear();
        self.fails_commits = false;
        self.retention.forget_clock();
        self.load_state_from_file().unwrap();
        self.index.load_session_count(&self.connection);
    }

    /// Makes every commit fail, or succeed again.
    #[cfg(test)]
    pub(crate) fn set_commits_failing(&mut self, fails: bool) {
        self.fails_commits = fails;
    }
}

/// Returns whether a database file exists but is empty. Fails if its log is not empty, which SQLite would delete.
fn is_empty_database_file(file: &Path) -> Result<bool, StoreError> {
    // SQLite also takes a file of one byte for empty.
    let is_empty = file.metadata().is_ok_and(|file| file.len() <= 1);
    if is_empty && file.with_file_name(LOG_FILE).metadata().is_ok_and(|log| log.len() > 0) {
        return Err(StoreError::Damaged(file.to_owned(), format!("it is empty, but {LOG_FILE} is not")));
    }
    Ok(is_empty)
}
