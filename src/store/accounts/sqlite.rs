//! The SQLite engine. CLI commands may open the file while a relay runs.
//!
//! After a clean exit, `accounts.db` holds all data.

use std::path::Path;
use std::time::Duration;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, Result, ToSql, params_from_iter};

use super::sql::{SqlEngine, SqlError, SqlResult, SqlRow, SqlValue};
use crate::store::temporary_files::ensure_temporary_directory;

/// How long a writer waits for another.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct SqliteEngine(Connection);

impl SqliteEngine {
    /// Opens or creates the file.
    pub(super) fn open(path: &Path) -> SqlResult<Self> {
        ensure_temporary_directory(path);

        let open = || {
            let connection = Connection::open(path)?;
            connection.busy_timeout(BUSY_TIMEOUT)?;
            enable_wal(&connection)?;
            // Only macOS needs `fullfsync`: its plain fsync leaves data in the drive's cache.
            connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON;")?;
            connection.set_prepared_statement_cache_capacity(64);
            Ok(Self(connection))
        };
        open().map_err(sql_error)
    }

    fn query_rows(&self, statement: &str, values: &[SqlValue]) -> Result<Vec<SqlRow>> {
        let mut prepared = self.0.prepare_cached(statement)?;
        let columns = prepared.column_count();
        let values = values.iter().map(|value| match value {
            SqlValue::Integer(value) => value as &dyn ToSql,
            SqlValue::Text(value) => value,
        });
        let mut rows = prepared.query(params_from_iter(values))?;
        let mut found = Vec::new();
        while let Some(row) = rows.next()? {
            let value = |column| match row.get_ref(column)? {
                ValueRef::Null => Ok(SqlValue::Text(None)),
                ValueRef::Integer(value) => Ok(value.into()),
                value => Ok(value.as_str()?.into()),
            };
            found.push(SqlRow::new((0..columns).map(value).collect::<Result<_>>()?));
        }
        Ok(found)
    }
}

impl SqlEngine for SqliteEngine {
    fn run(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Vec<SqlRow>> {
        self.query_rows(statement, values).map_err(sql_error)
    }

    fn execute_batch(&mut self, statements: &str) -> SqlResult<()> {
        self.0.execute_batch(statements).map_err(sql_error)
    }

    fn begin(&mut self) -> SqlResult<()> {
        // Take the write lock now: upgrading a read transaction does not wait for other writers.
        self.run("BEGIN IMMEDIATE", &[]).map(|_| ())
    }

    fn commit(&mut self) -> SqlResult<()> {
        self.run("COMMIT", &[]).map(|_| ())
    }

    fn roll_back(&mut self) {
        // This fails if an error has already ended the transaction.
        let _ended = self.run("ROLLBACK", &[]);
    }

    fn checkpoint(&mut self) -> SqlResult<()> {
        // A long-running reader must not delay shutdown.
        self.0.busy_timeout(Duration::from_millis(200)).map_err(sql_error)?;
        let is_blocked = self.0.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0));
        if is_blocked.map_err(sql_error)? {
            return Err(SqlError::Unreachable("another process is using the database".to_owned()));
        }
        Ok(())
    }
}

/// Switches a new file to write-ahead logging. SQLite ignores the busy timeout for that, because it upgrades a read
/// transaction. If another process is making the same switch, an empty write transaction waits for it.
fn enable_wal(connection: &Connection) -> Result<()> {
    const SWITCH: &str = "PRAGMA journal_mode = WAL";
    match connection.execute_batch(SWITCH) {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {
            connection.execute_batch("BEGIN IMMEDIATE; ROLLBACK")?;
            connection.execute_batch(SWITCH)
        }
        result => result,
    }
}

fn sql_error(error: rusqlite::Error) -> SqlError {
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => SqlError::Unreachable(error.to_string()),
        _ => SqlError::Failed(error.to_string()),
    }
}
