//! Begins and ends transactions with cached statements.

use rusqlite::Connection;

/// Begins a transaction for several queries, which would otherwise each take and release a file lock.
pub(super) fn begin_read_transaction(connection: &Connection) -> rusqlite::Result<()> {
    execute_statement(connection, "BEGIN")
}

pub(super) fn end_read_transaction(connection: &Connection) -> rusqlite::Result<()> {
    if connection.is_autocommit() { Ok(()) } else { execute_statement(connection, "ROLLBACK") }
}

pub(super) fn execute_statement(connection: &Connection, statement: &str) -> rusqlite::Result<()> {
    connection.prepare_cached(statement)?.execute([]).map(drop)
}
