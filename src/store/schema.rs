//! The tables of `delivery.db`. Opens the file, checks its integrity and migrates it.
//!
//! Times are milliseconds since 1970. These tables are useful in an operator's queries:
//!
//! - `session`: an open or dormant session. Its key `incarnation` is a random number, to which `session` refers in the
//!   next three.
//! - `subscription`: a subscription, with its `filter` as posted, keyed by `session` and its `number` within the
//!   session. A row whose `mode` is `superseded` is an earlier request for the subscription whose number is in
//!   `last_sequence`. A row whose `mode` is `version` has the session's envelope version in `id`.
//! - `whole_event`: a pending or replayable event, keyed by `session` and `sequence`. Some events are split between
//!   `event` and `event_tail`, and this view joins the parts.
//! - `pending`: an unacknowledged delivery, with the `worker` that last received it, keyed by `session`, `sequence` and
//!   the `subscription` number.
//! - `dead_letter`: a dead letter, with the `payload` of its `event.dead_lettered`, keyed by `id`. If the event had no
//!   subscriber, `subscription_id` is empty and `event_id` holds a fingerprint (`rows/no_subscriber.rs`).
//!
//! If another process holds the write lock for five seconds, the relay's writes fail.
//!
//! Invariants: a damaged or newer file is left unchanged, byte for byte; a released step of [`MIGRATIONS`] never
//! changes.

use std::path::Path;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, Result};

use crate::store::error::StoreError;

/// Each step leads to the next schema version. An empty file has version 0.
const MIGRATIONS: &[&str] = &[
    "
    CREATE TABLE session (
        incarnation INTEGER PRIMARY KEY,
        name TEXT NOT NULL,
        tenant TEXT,
        heartbeat_ms INTEGER NOT NULL,
        sequence_reserved INTEGER NOT NULL,
        replayable_since INTEGER,
        created_at_ms INTEGER NOT NULL
    ) STRICT;
    CREATE TABLE subscription (
        session INTEGER NOT NULL,
        number INTEGER NOT NULL,
        id TEXT NOT NULL,
        source TEXT NOT NULL,
        filter TEXT NOT NULL,
        mode TEXT NOT NULL,
        created_at_ms INTEGER NOT NULL,
        last_sequence INTEGER NOT NULL,
        PRIMARY KEY (session, number)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE event (
        session INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        event_id TEXT NOT NULL,
        mode TEXT NOT NULL,
        arrived_at_ms INTEGER NOT NULL,
        expires_at_ms INTEGER,
        replayable INTEGER NOT NULL,
        posted TEXT NOT NULL,
        PRIMARY KEY (session, sequence)
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX event_by_id ON event (session, event_id) WHERE replayable;
    CREATE TABLE pending (
        session INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        subscription INTEGER NOT NULL,
        event_id TEXT NOT NULL,
        previous_sequence INTEGER NOT NULL,
        attempts INTEGER NOT NULL,
        last_attempt_at_ms INTEGER,
        expires_at_ms INTEGER,
        max_attempts INTEGER,
        backoff_ms INTEGER,
        backoff_multiplier REAL,
        max_backoff_ms INTEGER,
        ack_timeout_ms INTEGER,
        PRIMARY KEY (session, sequence, subscription)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE dead_letter (
        id TEXT PRIMARY KEY,
        session TEXT NOT NULL,
        tenant TEXT,
        incarnation INTEGER NOT NULL,
        subscription_id TEXT NOT NULL,
        event_id TEXT NOT NULL,
        created_at_ms INTEGER NOT NULL,
        payload TEXT NOT NULL
    ) STRICT;
    CREATE INDEX dead_letter_by_tenant ON dead_letter (tenant, id);
",
    "
    ALTER TABLE session ADD COLUMN is_ready INTEGER NOT NULL DEFAULT 1;
    ALTER TABLE session ADD COLUMN dormant_since_ms INTEGER;
    ALTER TABLE pending ADD COLUMN rejected_attempt INTEGER;
    ALTER TABLE pending ADD COLUMN rejected_at_ms INTEGER;
    ALTER TABLE pending ADD COLUMN rejection TEXT;
    ALTER TABLE pending ADD COLUMN retryable INTEGER;
    CREATE TABLE ended_session (
        name TEXT PRIMARY KEY,
        is_closed INTEGER NOT NULL,
        ended_at_ms INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX ended_session_by_age ON ended_session (ended_at_ms);
    CREATE INDEX dead_letter_by_event ON dead_letter (session, event_id, tenant);

    -- A WITHOUT ROWID table gives each row above 1,000 bytes an overflow page of its own.
    ALTER TABLE event RENAME TO old_event;
    CREATE TABLE event (
        session INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        event_id TEXT NOT NULL,
        mode TEXT NOT NULL,
        arrived_at_ms INTEGER NOT NULL,
        expires_at_ms INTEGER,
        replayable INTEGER NOT NULL,
        tail_id INTEGER,
        posted TEXT NOT NULL,
        PRIMARY KEY (session, sequence)
    ) STRICT;
    INSERT INTO event
        SELECT session, sequence, event_id, mode, arrived_at_ms, expires_at_ms, replayable, NULL, posted FROM old_event;
    DROP TABLE old_event;
    CREATE INDEX event_by_id ON event (session, event_id, sequence, arrived_at_ms) WHERE replayable;
    CREATE TABLE event_tail (id INTEGER PRIMARY KEY, tail TEXT NOT NULL) STRICT;
    CREATE VIEW whole_event AS
        SELECT session, sequence, event_id, mode, arrived_at_ms, expires_at_ms, replayable,
               iif(tail_id IS NULL, posted, posted || (SELECT tail FROM event_tail WHERE id = tail_id)) AS posted
        FROM event;
",
    "
    ALTER TABLE pending ADD COLUMN leased_attempt INTEGER;
    ALTER TABLE pending ADD COLUMN worker TEXT;
    ALTER TABLE pending ADD COLUMN task_hash INTEGER;
    ALTER TABLE pending ADD COLUMN lease_ms INTEGER;
    ALTER TABLE pending ADD COLUMN worker_failures INTEGER;
    CREATE TABLE recent_events (
        id INTEGER PRIMARY KEY,
        accepted_at_ms INTEGER NOT NULL,
        fingerprints BLOB NOT NULL
    ) STRICT;

    CREATE INDEX dead_letter_by_session ON dead_letter (session, tenant, id);
    CREATE TABLE dead_letter_count (session TEXT NOT NULL, tenant TEXT, letters INTEGER NOT NULL) STRICT;
    INSERT INTO dead_letter_count SELECT session, tenant, count(*) FROM dead_letter GROUP BY session, tenant;
    CREATE INDEX dead_letter_count_by_session ON dead_letter_count (session, tenant);
    CREATE INDEX dead_letter_count_by_size ON dead_letter_count (letters);
    CREATE TRIGGER dead_letter_added AFTER INSERT ON dead_letter BEGIN
        INSERT INTO dead_letter_count SELECT new.session, new.tenant, 0
            WHERE NOT EXISTS (SELECT 1 FROM dead_letter_count WHERE session = new.session AND tenant IS new.tenant);
        UPDATE dead_letter_count SET letters = letters + 1 WHERE session = new.session AND tenant IS new.tenant;
    END;
    CREATE TRIGGER dead_letter_removed AFTER DELETE ON dead_letter BEGIN
        UPDATE dead_letter_count SET letters = letters - 1 WHERE session = old.session AND tenant IS old.tenant;
        DELETE FROM dead_letter_count WHERE session = old.session AND tenant IS old.tenant AND letters = 0;
    END;
",
];
pub(super) const NEWEST_SCHEMA: usize = MIGRATIONS.len();

/// The largest file, in pages, that is checked completely. That takes a second or two.
const CHECKED_PAGES_MAX: i64 = 64 << 10;

/// Opens or creates the file, checks it, and migrates it to the newest schema.
pub(super) fn open(path: &Path) -> std::result::Result<Connection, StoreError> {
    let store_error = |error: rusqlite::Error| match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            StoreError::Damaged(path.to_owned(), error.to_string())
        }
        _ => StoreError::File(path.to_owned(), error),
    };

    let connection = Connection::open(path).map_err(store_error)?;
    // Closing must not checkpoint the log into the file until the checks have passed.
    let no_checkpoint = DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
    connection.set_db_config(no_checkpoint, true).map_err(store_error)?;

    let version = schema_version(&connection).map_err(store_error)?;
    let newest = MIGRATIONS.len() as i64;
    if version > newest {
        return Err(StoreError::Newer(path.to_owned(), version, newest));
    }

    let problem = integrity_error(&connection).map_err(store_error)?;
    if problem != "ok" {
        // The first line only names the database.
        let problem = problem.lines().last().unwrap_or_default().to_owned();
        return Err(StoreError::Damaged(path.to_owned(), problem));
    }

    set_pragmas(&connection).and_then(|()| migrate(&connection, version)).map_err(store_error)?;
    connection.set_db_config(no_checkpoint, false).map_err(store_error)?;
    Ok(connection)
}

fn schema_version(connection: &Connection) -> Result<i64> {
    connection.pragma_query_value(None, "user_version", |row| row.get(0))
}

/// Returns the first integrity error, or `ok`. In a large file, only three tables that startup loads are checked; a
/// damaged event or dead letter is detected when it is read.
fn integrity_error(connection: &Connection) -> Result<String> {
    let check = |what: &str| connection.query_row(&format!("PRAGMA quick_check({what})"), [], |row| row.get(0));
    let pages: i64 = connection.pragma_query_value(None, "page_count", |row| row.get(0))?;
    if pages <= CHECKED_PAGES_MAX {
        return check("1");
    }
    let problems = ["session", "subscription", "pending"].into_iter().map(check);
    problems
        .into_iter()
        .find(|problem| problem.as_ref().map_or(true, |problem| problem != "ok"))
        .unwrap_or(Ok("ok".to_owned()))
}

/// Sets the pragmas. The write-ahead log exceeds a few megabytes only while another process reads, which prevents
/// complete checkpoints. `journal_size_limit` truncates it afterwards.
fn set_pragmas(connection: &Connection) -> Result<()> {
    const INCREMENTAL_VACUUM: i64 = 2;

    // Setting the same value again would write to the file, even for a command that only reads it.
    if connection.pragma_query_value(None, "auto_vacuum", |row| row.get::<_, i64>(0))? != INCREMENTAL_VACUUM {
        connection.pragma_update(None, "auto_vacuum", INCREMENTAL_VACUUM)?;
    }
    // Only macOS needs `fullfsync`: its plain fsync leaves data in the drive's cache.
    connection.execute_batch(
        "PRAGMA journal_mode = WAL;
         PRAGMA synchronous = FULL;
         PRAGMA fullfsync = ON;
         PRAGMA journal_size_limit = 67108864;
         PRAGMA cache_size = -8192;",
    )
}

fn migrate(connection: &Connection, version: i64) -> Result<()> {
    let steps = MIGRATIONS.iter().zip(1..).skip(usize::try_from(version).unwrap_or(0));
    for (step, next) in steps {
        let transaction = connection.unchecked_transaction()?;
        transaction.execute_batch(step)?;
        transaction.pragma_update(None, "user_version", next)?;
        transaction.commit()?;
    }
    Ok(())
}
