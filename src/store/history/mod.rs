//! `history.db`: the activity relay's stored events (`docs/guide/durability.md`).
//!
//! Events are appended in order of arrival to *segments*, which are tables that expire whole or are replaced by a
//! thinner copy (`fair_eviction.rs`). Three indexes lead to them: by session and position (`index_blocks.rs`), by arrival
//! (`arrival_chunks.rs`) and by a session's last event (`sessions_by_recency.rs`). Each groups its entries under digests, by which a
//! query skips what it does not want.
//!
//! Updating the indexes with every commit would rewrite one page per session, so the newest entries wait in memory and
//! are written in bulk (`index.rs`). Reads merge both parts, and startup rebuilds the part in memory from the newest
//! events.
//!
//! Invariant: outside a transaction, the fields of [`HistoryDatabase`] agree with the file, unless `is_stale` is set.

mod append;
mod arrival_chunks;
mod backup;
mod blob_encoding;
mod checksum;
mod disk_space;
mod erase;
mod event_digest;
mod expired_index_sweep;
mod fair_eviction;
#[cfg(fuzzing)]
pub(super) mod fuzzing;
mod index;
mod index_blocks;
mod labels;
mod limits;
mod maintenance;
mod migrate;
mod name_scrubbing;
mod principal_usage;
mod query;
mod questions;
mod read;
mod retention;
mod rows;
mod runs_without_history;
mod scan_by_arrival;
mod scan_by_position;
mod schema;
mod segments;
mod sessions;
mod sessions_by_recency;
#[cfg(test)]
mod tests;
mod unused_file;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rusqlite::{Connection, params};

use super::StoreError;
use super::data_directory::{self, DataDirectory};
use crate::base::mutex::lock;
use arrival_chunks::ArrivalChunk;
pub(super) use backup::{force_gap_notices_in_backup, open_source_database};
pub(crate) use checksum::StoredText;
pub(crate) use erase::OwnerId;
use event_digest::EventDigest;
use fair_eviction::{ThinnedRange, ThinningStage};
use index::UnindexedSession;
use labels::LabelTable;
pub(crate) use limits::RetentionLimits;
use migrate::EventLabeller;
use name_scrubbing::ScrubStage;
pub(crate) use query::{IndexQuery, NamePattern};
pub(crate) use questions::{QuestionChange, QuestionLoss, QuestionRow, StoreRemoval};
use read::RowCache;
pub(crate) use rows::{
    ArrivalBounds, HistoryError, HistoryResult, IncomingEvent, IndexEntry, IndexKey, NO_PLACEMENT, ProcessRow,
    RemovalCause, RemovedAmount, ScanOrder, SortPosition, StoredSession,
};
use runs_without_history::DisabledRunStage;
pub(crate) use runs_without_history::RunWithoutHistory;
pub(crate) use scan_by_arrival::ScannedEvent;
pub(crate) use scan_by_position::ScannedEntry;
pub(super) use schema::NEWEST_SCHEMA;
pub(crate) use schema::PAGE_BYTES;
use segments::SegmentTable;
pub(crate) use sessions_by_recency::OldestSessionsSearch;
pub(crate) use unused_file::{has_unused_history, unused_history_has_session};

/// The database's name in the data directory.
pub(crate) const HISTORY_FILE: &str = "history.db";
const LOG_FILE: &str = "history.db-wal";
pub(super) const LOCK: &str = "history.lock";
/// How many processes are remembered. A cursor of an earlier one gets a gap notice.
const PROCESSES_MAX: i64 = 1024;
/// Each segment has two statements for reading.
const CACHED_STATEMENTS: usize = 320;

const CONTRADICTION: &str = "its arrival numbers contradict each other";

/// The open database. One thread uses it.
#[derive(Debug)]
pub(crate) struct HistoryDatabase {
    connection: Connection,
    /// Declared after `connection`, so that it stays locked until the database is closed.
    directory: DataDirectory,
    limits: RetentionLimits,
    bounds: ArrivalBounds,
    /// The arrival number of the last event that was stored, or 0.
    last_stored: u64,
    /// Whether a query has met a damaged event since [`HistoryDatabase::take_found_damaged_event_flag`].
    has_met_damage: Cell<bool>,
    /// Whether the next commit must write `bounds`, because they cannot be derived from the events.
    has_unsaved_bounds: bool,
    /// The processes that the next commit must record.
    new_processes: Vec<ProcessRow>,
    absence: DisabledRunStage,
    /// The segments by their lowest possible arrival number.
    segments: BTreeMap<u64, SegmentTable>,
    /// The time of day at which this process last checked the age limit.
    clock_ms: Option<u64>,
    /// The bytes in the newest segment.
    segment_bytes: u64,
    /// The bytes appended since the file's size was last checked.
    unchecked_bytes: u64,
    /// The bytes in use at that check.
    checked_size: u64,
    /// The bytes of events that have been copied or measured since that check began.
    work_bytes: u64,
    unindexed: HashMap<Arc<str>, UnindexedSession>,
    /// The keys of `unindexed`, by the arrival number that added each.
    index_queue: BTreeMap<u64, Arc<str>>,
    /// The memory of `unindexed`, without the waiting entries.
    open_bytes: usize,
    labels: LabelTable,
    chunk: ArrivalChunk,
    /// What the next commit must add to each zone.
    unsaved_zones: BTreeMap<u64, EventDigest>,
    /// The arrival number that an unfinished migration has reached.
    migrated_until: Option<u64>,
    tombstone_bytes: u64,
    /// The rows of sessions that are not tombstones.
    session_count: u64,
    /// What has been removed and not reported yet, by [`RemovalCause`].
    removals: [RemovedAmount; 3],
    thinning: Option<ThinningStage>,
    thinned: ThinnedRange,
    /// Whether the table `share` has changed since [`HistoryDatabase::take_principal_usage`].
    has_new_shares: bool,
    last_heaviest: Option<u64>,
    last_removal: StoreRemoval,
    cache: RefCell<RowCache>,
    /// A cache of session names by id. `None` stands for an erased session.
    names: RefCell<HashMap<u64, Option<Arc<str>>>>,
    /// Whether the files may hold remains of sessions that retention has removed.
    has_remains: bool,
    /// Whether the write-ahead log may hold remains of erased sessions.
    has_remains_in_log: bool,
    /// Whether a session has been erased since the last scrub began.
    needs_scrub: bool,
    scrub: Option<ScrubStage>,
    /// The rounds of scrubbing that this process has committed.
    finished_scrubs: u64,
    /// The sessions that have begun since the last step of a scrub.
    new_sessions: i64,
    /// The latest sessions whose erasure has failed, so that a repeated request reports them as erased.
    half_erased: Vec<Box<str>>,
    /// Set from a rollback until the fields have been loaded again.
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
        if database.migrated_until.is_some() && !database.segments.is_empty() {
            tracing::info!(path = %file.display(), "indexing the history of an earlier version before the relay starts");
        }
        database.complete_migration(label_of).map_err(|error| {
            let reason =
                format!("cannot index the history: {error}; check the free space, and start again to continue");
            StoreError::Directory(file, std::io::Error::other(reason))
        })?;
        Ok(database)
    }

    /// Completes the migration of a database that has just been opened.
    fn complete_migration(&mut self, label_of: &mut EventLabeller<'_>) -> HistoryResult<()> {
        self.reload_if_stale()?;
        self.load_session_count();
        while self.migrate_step(label_of)? {}
        self.checked_size = self.file_and_used_bytes()?.1;
        Ok(())
    }

    fn new(connection: Connection, directory: DataDirectory, limits: RetentionLimits) -> Self {
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        Self {
            connection,
            directory,
            limits,
            bounds: ArrivalBounds::default(),
            last_stored: 0,
            has_met_damage: Cell::new(false),
            has_unsaved_bounds: false,
            new_processes: Vec::new(),
            absence: DisabledRunStage::Unread,
            segments: BTreeMap::new(),
            clock_ms: None,
            segment_bytes: 0,
            unchecked_bytes: 0,
            unindexed: HashMap::new(),
            index_queue: BTreeMap::new(),
            open_bytes: 0,
            checked_size: 0,
            work_bytes: 0,
            labels: LabelTable::default(),
            chunk: ArrivalChunk::new(0),
            unsaved_zones: BTreeMap::new(),
            migrated_until: None,
            tombstone_bytes: 0,
            session_count: 0,
            removals: Default::default(),
            thinning: None,
            thinned: ThinnedRange::default(),
            has_new_shares: true,
            last_heaviest: None,
            last_removal: StoreRemoval::default(),
            cache: RefCell::default(),
            has_remains_in_log: true,
            needs_scrub: false,
            scrub: None,
            finished_scrubs: 0,
            new_sessions: 0,
            names: RefCell::default(),
            has_remains: true,
            half_erased: Vec::new(),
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
        self.bounds
    }

    /// Returns the bounds, unless they may include changes that were rolled back.
    pub(crate) fn committed_arrival_bounds(&self) -> Option<ArrivalBounds> {
        Some(self.bounds).filter(|_| !self.is_stale)
    }

    /// Loads the fields from the file. The time that this takes does not depend on the number of stored events.
    fn load_state_from_file(&mut self) -> rusqlite::Result<()> {
        let select = "SELECT last_arrival, removed_until, erased_until, disordered_until, forgotten_until, \
                      indexed_until, last_stored, tombstone_bytes, needs_scrub FROM state";
        let indexed_until = self.connection.query_row(select, [], |row| {
            let number = |column| rows::read_u64_column(row, column);
            self.bounds = ArrivalBounds {
                last: number(0)?,
                removed: number(1)?,
                unattributed: number(2)?,
                disordered: number(3)?,
                forgotten: number(4)?,
            };
            self.last_stored = number(6)?;
            self.tombstone_bytes = number(7)?;
            self.needs_scrub = row.get(8)?;
            number(5)
        })?;
        if self.bounds.removed > self.bounds.last || i64::try_from(self.bounds.last).is_err() {
            return Err(schema::corruption_error(CONTRADICTION));
        }
        self.names.get_mut().clear();
        self.cache.get_mut().clear();
        self.unindexed.clear();
        self.index_queue.clear();
        self.unsaved_zones.clear();
        self.open_bytes = 0;
        self.labels = LabelTable::load(&self.connection)?;
        self.load_segments()?;
        self.load_scrub_state()?;
        self.load_partial_eviction_state()?;
        self.load_chunk(indexed_until.min(self.last_stored))?;
        self.migrated_until = self.connection.table_exists(None, "place")?.then_some(indexed_until);
        if self.migrated_until.is_some() {
            // After a crash, `state` can be older than the newest segments.
            self.bounds.last = self.segments.keys().copied().fold(self.bounds.last, u64::max);
        } else {
            self.begin_read_transaction()?;
            let unindexed = self.load_unindexed_entries(indexed_until);
            self.end_read_transaction()?;
            unindexed?;
        }
        if !self.has_consistent_arrival_bounds(indexed_until) {
            return Err(schema::corruption_error(CONTRADICTION));
        }
        self.apply_uncommitted_loss_to_bounds();
        self.is_stale = false;
        Ok(())
    }

    /// Checks the numbers from `state` and `segment`, which have no checksum. Retention relies on their order.
    fn has_consistent_arrival_bounds(&self, indexed_until: u64) -> bool {
        let ArrivalBounds { last, removed, .. } = self.bounds;
        i64::try_from(last).is_ok()
            && removed.max(indexed_until).max(self.last_stored) <= last
            && self.segments.iter().all(|(first, segment)| {
                let is_placed = if segment.removal_cause.is_some() { *first <= removed + 1 } else { removed < *first };
                is_placed && *first <= last
            })
    }

    /// Begins a transaction for several queries, which would otherwise each take and release a file lock.
    fn begin_read_transaction(&self) -> rusqlite::Result<()> {
        self.execute_statement("BEGIN")
    }

    fn end_read_transaction(&self) -> rusqlite::Result<()> {
        if self.connection.is_autocommit() { Ok(()) } else { self.execute_statement("ROLLBACK") }
    }

    fn execute_statement(&self, statement: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(statement)?.execute([]).map(drop)
    }

    fn reload_if_stale(&mut self) -> rusqlite::Result<()> {
        if self.is_stale {
            self.end_read_transaction()?;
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
        self.begin_read_transaction()?;
        let result = queries(self);
        self.end_read_transaction()?;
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
        self.execute_statement("BEGIN IMMEDIATE")?;
        let session_count = self.session_count;
        let result = changes(self).and_then(|value| self.commit().map(|()| value));
        if result.is_err() {
            self.session_count = session_count;
            self.is_stale = true;
            // If this fails, `refresh` tries again.
            let _unfinished = self.end_read_transaction();
        }
        result
    }

    fn commit(&mut self) -> HistoryResult<()> {
        self.labels.save(&self.connection)?;
        if !self.unsaved_zones.is_empty() {
            self.save_arrival_zone_digests()?;
            self.save_newest_chunk()?;
        }
        if self.has_unsaved_bounds {
            let ArrivalBounds { last, removed, unattributed, disordered, forgotten } = self.bounds;
            let update = "UPDATE state SET last_arrival = ?1, removed_until = ?2, erased_until = ?3, \
                          disordered_until = ?4, forgotten_until = ?5, indexed_until = ?6, last_stored = ?7, \
                          tombstone_bytes = ?8, needs_scrub = ?9";
            let indexed = self.last_indexed_arrival();
            let stored = self.last_stored;
            let tombstones = self.tombstone_bytes;
            let scrub = self.needs_scrub.into();
            let numbers = [last, removed, unattributed, disordered, forgotten, indexed, stored, tombstones, scrub]
                .map(u64::cast_signed);
            self.connection.prepare_cached(update)?.execute(numbers)?;
        }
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
        self.execute_statement("COMMIT")?;
        self.new_processes.clear();
        if matches!(self.absence, DisabledRunStage::Uncommitted(_)) {
            self.absence = DisabledRunStage::Unsynced;
        }
        self.has_unsaved_bounds = false;
        self.is_unsynced = true;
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

    /// Returns the processes that have used the database, oldest first.
    pub(crate) fn recorded_relay_processes(&self) -> HistoryResult<Vec<ProcessRow>> {
        let select = "SELECT id, cores, key0, key1, began_after, is_imported FROM process ORDER BY number";
        let mut statement = self.connection.prepare(select)?;
        let processes = statement.query_map([], |row| {
            let number = |column| rows::read_u64_column(row, column);
            let keys = (number(2)?, number(3)?);
            let began_after = number(4)?;
            Ok(ProcessRow { id: number(0)?, cores: row.get(1)?, keys, began_after, is_imported: row.get(5)? })
        })?;
        Ok(processes.collect::<rusqlite::Result<_>>()?)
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
        self.clock_ms = None;
        self.load_state_from_file().unwrap();
        self.load_session_count();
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
