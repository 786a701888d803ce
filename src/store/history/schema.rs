//! The tables and settings of `history.db`. `PRAGMA user_version` counts the migrations that have been applied.

use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, ffi};

use crate::store::StoreError;

pub(crate) const PAGE_BYTES: u64 = 8192;
/// How long a write waits for another process's lock before it fails.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(1);

/// Never change a released migration. Add another.
const MIGRATIONS: &[&str] = &[
    TABLES,
    "ALTER TABLE segment ADD COLUMN opened_ms INTEGER NOT NULL DEFAULT 0",
    INDEXES,
    SHARES,
    ERASED_OWNERS,
    QUESTIONS,
];
pub(in crate::store) const NEWEST_SCHEMA: usize = MIGRATIONS.len();

const TABLES: &str = "
    CREATE TABLE state (
        last_arrival INTEGER NOT NULL,
        removed_until INTEGER NOT NULL,
        erased_until INTEGER NOT NULL,
        disordered_until INTEGER NOT NULL,
        indexed_until INTEGER NOT NULL,
        last_stored INTEGER NOT NULL
    ) STRICT;
    INSERT INTO state VALUES (0, 0, 0, 0, 0, 0);
    CREATE TABLE process (
        number INTEGER PRIMARY KEY,
        id INTEGER NOT NULL,
        cores INTEGER NOT NULL,
        key0 INTEGER NOT NULL,
        key1 INTEGER NOT NULL,
        began_after INTEGER NOT NULL,
        is_imported INTEGER NOT NULL
    ) STRICT;
    CREATE TABLE segment (first_arrival INTEGER PRIMARY KEY, closes_ms INTEGER NOT NULL) STRICT;
    CREATE TABLE session (
        id INTEGER PRIMARY KEY,
        name TEXT NOT NULL UNIQUE,
        agent INTEGER NOT NULL,
        events INTEGER NOT NULL,
        first_arrival INTEGER NOT NULL,
        last_arrival INTEGER NOT NULL,
        earliest_ms INTEGER NOT NULL,
        lowest_epoch INTEGER NOT NULL,
        lowest_seq INTEGER NOT NULL,
        highest_epoch INTEGER NOT NULL,
        highest_seq INTEGER NOT NULL,
        removed_epoch INTEGER,
        removed_seq INTEGER,
        removed_unsequenced INTEGER,
        is_disordered INTEGER NOT NULL
    ) STRICT;
    CREATE INDEX session_by_first_arrival ON session (first_arrival);
    CREATE INDEX session_by_last_arrival ON session (last_arrival);
    CREATE TABLE place (
        session INTEGER NOT NULL,
        epoch INTEGER NOT NULL,
        seq INTEGER NOT NULL,
        arrival INTEGER NOT NULL,
        is_sequenced INTEGER NOT NULL,
        identity INTEGER NOT NULL,
        time_ms INTEGER NOT NULL,
        PRIMARY KEY (session, epoch, seq, arrival)
    ) STRICT, WITHOUT ROWID;
";

/// `migrate.rs` fills these tables, and then drops `old_session` and `place`.
const INDEXES: &str = "
    ALTER TABLE state ADD COLUMN forgotten_until INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE state ADD COLUMN tombstone_bytes INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE state ADD COLUMN needs_scrub INTEGER NOT NULL DEFAULT 0;
    UPDATE state SET erased_until = max(erased_until, removed_until), indexed_until = removed_until;
    ALTER TABLE segment ADD COLUMN doubted_ms INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE segment ADD COLUMN removal_cause INTEGER;
    DROP INDEX session_by_first_arrival;
    DROP INDEX session_by_last_arrival;
    ALTER TABLE session RENAME TO old_session;
    CREATE TABLE name (id INTEGER PRIMARY KEY, name TEXT NOT NULL) STRICT;
    -- With NOT NULL on this id, the integrity check of SQLite 3.40 reports false errors.
    CREATE TABLE name_order (id INTEGER, name TEXT PRIMARY KEY) STRICT, WITHOUT ROWID;
    CREATE TABLE session (
        id INTEGER PRIMARY KEY,
        agent INTEGER NOT NULL,
        first_arrival INTEGER NOT NULL,
        last_arrival INTEGER NOT NULL,
        removed_arrival INTEGER NOT NULL,
        lowest_epoch INTEGER NOT NULL,
        lowest_seq INTEGER NOT NULL,
        highest_epoch INTEGER NOT NULL,
        highest_seq INTEGER NOT NULL,
        removed_epoch INTEGER,
        removed_seq INTEGER,
        removed_unsequenced INTEGER,
        is_disordered INTEGER NOT NULL,
        digest BLOB NOT NULL
    ) STRICT;
    CREATE INDEX session_by_first_arrival ON session (first_arrival);
    CREATE INDEX session_by_last_arrival ON session (last_arrival, removed_arrival);
    CREATE INDEX session_by_removed_arrival ON session (removed_arrival) WHERE removed_arrival > 0;
    CREATE TABLE block (
        session INTEGER NOT NULL,
        epoch INTEGER NOT NULL,
        seq INTEGER NOT NULL,
        arrival INTEGER NOT NULL,
        content INTEGER NOT NULL,
        digest BLOB NOT NULL,
        PRIMARY KEY (session, epoch, seq, arrival)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE block_content (id INTEGER PRIMARY KEY, places BLOB NOT NULL) STRICT;
    CREATE TABLE chunk (follows INTEGER PRIMARY KEY, digest BLOB NOT NULL) STRICT;
    CREATE TABLE chunk_content (follows INTEGER PRIMARY KEY, entries BLOB NOT NULL) STRICT;
    CREATE TABLE zone (number INTEGER PRIMARY KEY, digest BLOB NOT NULL) STRICT;
    CREATE TABLE label (id INTEGER PRIMARY KEY, content BLOB NOT NULL) STRICT;
    CREATE TABLE erasure (
        session INTEGER PRIMARY KEY,
        remaining INTEGER,
        searched INTEGER NOT NULL,
        last_arrival INTEGER NOT NULL
    ) STRICT;
";

/// A principal is stored as a hash of its name, or as 0 for a client without a scoped token.
const SHARES: &str = "
    ALTER TABLE session ADD COLUMN principal INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE segment ADD COLUMN is_measured INTEGER NOT NULL DEFAULT 0;
    CREATE INDEX session_by_principal ON session (principal) WHERE principal != 0;
    CREATE TABLE share (
        segment INTEGER NOT NULL,
        principal INTEGER NOT NULL,
        bytes INTEGER NOT NULL,
        PRIMARY KEY (segment, principal)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE thinning (principal INTEGER PRIMARY KEY, segment INTEGER NOT NULL) STRICT;
";

/// The two parts of an `OwnerId`. They are null for the erasures of earlier versions.
const ERASED_OWNERS: &str = "
    ALTER TABLE erasure ADD COLUMN owner_key INTEGER;
    ALTER TABLE erasure ADD COLUMN owner_core INTEGER;
    CREATE INDEX erasure_by_last_arrival ON erasure (last_arrival);
";

/// `questions.rs` describes these tables. `is_listed` is 0 until the requests of earlier versions have their rows.
/// `applied_call` describes a session, so a deleted row passes it on to another row of that session.
const QUESTIONS: &str = "
    CREATE TABLE question (
        arrival INTEGER PRIMARY KEY,
        session INTEGER NOT NULL,
        epoch INTEGER NOT NULL,
        seq INTEGER NOT NULL,
        principal INTEGER NOT NULL,
        client TEXT,
        applied_call INTEGER NOT NULL
    ) STRICT;
    CREATE INDEX question_by_session ON question (session);
    CREATE TRIGGER keep_applied_call AFTER DELETE ON question WHEN old.applied_call > 0 BEGIN
        UPDATE question SET applied_call = max(applied_call, old.applied_call)
        WHERE arrival = (SELECT min(arrival) FROM question WHERE session = old.session);
    END;
    CREATE TABLE spent_call (number INTEGER PRIMARY KEY, session INTEGER NOT NULL, call INTEGER NOT NULL) STRICT;
    CREATE TABLE question_state (
        is_listed INTEGER NOT NULL,
        lost_arrival INTEGER NOT NULL,
        lost_until_ms INTEGER NOT NULL
    ) STRICT;
    INSERT INTO question_state SELECT NOT EXISTS (SELECT 1 FROM segment), 0, 0;
";

/// The columns of a segment's table, which is named `event_` and its first arrival number. A segment of schema 2
/// lacks `label` and `outline`.
pub(super) const SEGMENT_COLUMNS: &str = "(
    arrival INTEGER PRIMARY KEY,
    session INTEGER NOT NULL,
    epoch INTEGER NOT NULL,
    seq INTEGER NOT NULL,
    is_sequenced INTEGER NOT NULL,
    identity INTEGER NOT NULL,
    time_ms INTEGER NOT NULL,
    distance INTEGER NOT NULL,
    label INTEGER NOT NULL,
    outline INTEGER NOT NULL,
    head_sum INTEGER NOT NULL,
    text_sum BLOB NOT NULL,
    json BLOB NOT NULL
) STRICT";

/// Opens or creates the file, and migrates it to the newest schema. The write-ahead log is copied into the file
/// whenever it has `log_bytes`.
pub(super) fn open(path: &Path, log_bytes: u64) -> Result<Connection, StoreError> {
    let store_error = |error| open_error(path, error);
    let connection = Connection::open(path).map_err(store_error)?;
    // A file that is refused must stay as it is. This also keeps the `-shm` file, which a full disk has no space for.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(store_error)?;
    let version = connection.pragma_query_value(None, "user_version", |row| row.get(0)).map_err(store_error)?;
    let newest = MIGRATIONS.len() as i64;
    if version > newest {
        return Err(StoreError::Newer(path.to_owned(), version, newest));
    }
    configure_and_migrate(&connection, version, log_bytes).map_err(store_error)?;
    Ok(connection)
}

/// Returns the error for damage that SQLite itself does not notice.
pub(super) fn corruption_error(reason: &str) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(reason.to_owned()))
}

pub(super) fn open_error(path: &Path, error: rusqlite::Error) -> StoreError {
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            StoreError::Damaged(path.to_owned(), error.to_string())
        }
        // SQLite reports an I/O error if a full disk has no space for the index of the log.
        Some(ErrorCode::DiskFull | ErrorCode::SystemIoFailure) => {
            let reason = format!("{error}; check the free space, and try again");
            StoreError::Directory(path.to_owned(), std::io::Error::other(reason))
        }
        _ => StoreError::File(path.to_owned(), error),
    }
}

/// Applies the settings, and the migrations after `version`.
pub(super) fn configure_and_migrate(connection: &Connection, version: i64, log_bytes: u64) -> rusqlite::Result<()> {
    connection.busy_timeout(BUSY_TIMEOUT)?;
    if version == 0 {
        connection.execute_batch(&format!("PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL"))?;
    }

    // `secure_delete` overwrites freed pages, and `temp_store` keeps stored text out of temporary files.
    // Only macOS needs `fullfsync`: its plain fsync leaves data in the drive's cache.
    connection.execute_batch(&format!(
        "PRAGMA journal_mode = WAL;
         PRAGMA synchronous = NORMAL;
         PRAGMA fullfsync = ON;
         PRAGMA secure_delete = ON;
         PRAGMA temp_store = MEMORY;
         PRAGMA cache_size = -8192;
         PRAGMA wal_autocheckpoint = {};
         PRAGMA journal_size_limit = {};",
        log_bytes / PAGE_BYTES,
        2 * log_bytes
    ))?;

    for (step, next) in MIGRATIONS.iter().zip(1..).skip(usize::try_from(version).unwrap_or(0)) {
        let transaction = connection.unchecked_transaction()?;
        transaction.execute_batch(step)?;
        transaction.pragma_update(None, "user_version", next)?;
        transaction.commit()?;
    }
    Ok(())
}
