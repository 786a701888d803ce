//! Copies the tables of a `delivery.db` into an empty store, and finds a store that still lacks that copy.

use rusqlite::Connection;
use rusqlite::types::Value;

use super::change_statements::insert_sql;
use super::connection::{SqlCell, StoreConnection};
use crate::store::error::{SqlError, SqlResult};

/// Each table's name, and the table or view of `delivery.db` that has its rows.
const TABLES: [(&str, &str); 7] = [
    ("session", "session"),
    ("ended_session", "ended_session"),
    ("subscription", "subscription"),
    ("event", "whole_event"),
    ("pending", "pending"),
    ("recent_events", "recent_events"),
    ("dead_letter", "dead_letter"),
];

/// Rows are sent once they have about this many bytes.
const CHUNK_BYTES: usize = 8 << 20;

/// Copies every table within the current transaction. Returns the number of rows in each.
pub(super) fn copy_all_tables(file: &Connection, store: &mut StoreConnection) -> SqlResult<Vec<(&'static str, u64)>> {
    if has_rows(store)? {
        return Err(SqlError::Failed("the store is not empty; choose another --store-name".to_owned()));
    }
    TABLES.into_iter().map(|(table, source)| Ok((table, copy_table(file, source, store, table)?))).collect()
}

/// Returns whether a relay has ever loaded the store, or a copy has filled it. Changes nothing.
pub(super) fn has_been_used(store: &mut StoreConnection) -> SqlResult<bool> {
    // The lease's term does not show this, because device failover alone also takes the lease.
    let loaded = "SELECT FROM delivery_commit WHERE store = $1 AND holder IS NOT NULL";
    Ok(store.find_store()? && (!store.run_statement(loaded, Vec::new())?.is_empty() || has_rows(store)?))
}

fn has_rows(store: &mut StoreConnection) -> SqlResult<bool> {
    let tests = TABLES.map(|(table, _)| format!("EXISTS (SELECT FROM delivery_{table} WHERE store = $1)"));
    Ok(!store.run_statement(&format!("SELECT WHERE {}", tests.join(" OR ")), Vec::new())?.is_empty())
}

fn copy_table(file: &Connection, source: &str, store: &mut StoreConnection, table: &str) -> SqlResult<u64> {
    let mut columns = table_columns(file, source).map_err(source_read_error)?;
    // PostgreSQL numbers these rows itself, in the order in which they arrive.
    let is_renumbered = table == "recent_events";
    columns.retain(|(name, _)| !is_renumbered || name != "id");

    let names = columns.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
    let order = if is_renumbered { "ORDER BY id" } else { "" };
    let mut select = file.prepare(&format!("SELECT {names} FROM {source} {order}")).map_err(source_read_error)?;
    let read =
        |row: &rusqlite::Row<'_>| (0..columns.len()).map(|index| row.get(index)).collect::<Result<Vec<Value>, _>>();
    let mut rows = select.query_map([], read).map_err(source_read_error)?.peekable();

    let statement = insert_sql(table, &names);
    let mut chunk = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    while let Some(row) = rows.next() {
        let row = row.map_err(source_read_error)?;
        bytes += row.iter().map(|value| size_of::<Value>() + value_bytes(value).map_or(0, <[u8]>::len)).sum::<usize>();
        chunk.push(row);
        count += 1;

        if bytes >= CHUNK_BYTES || rows.peek().is_none() {
            let cells = chunk
                .iter()
                .map(|row| row.iter().zip(&columns).map(|(value, (_, kind))| to_sql_cell(value, kind)).collect());
            store.run_with_column_arrays(&statement, &cells.collect::<Vec<_>>())?;
            chunk = Vec::new();
            bytes = 0;
        }
    }
    Ok(count)
}

/// Returns the name and declared type of each column.
fn table_columns(file: &Connection, table: &str) -> rusqlite::Result<Vec<(String, String)>> {
    let mut query = file.prepare("SELECT name, type FROM pragma_table_info(?1)")?;
    query.query_map([table], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
}

fn to_sql_cell<'a>(value: &'a Value, declared_type: &str) -> SqlCell<'a> {
    match (value, declared_type) {
        (Value::Integer(number), _) => SqlCell::Number(Some(*number)),
        (Value::Real(real), _) => (*real).into(),
        (Value::Null, "INTEGER") => SqlCell::Number(None),
        (Value::Null, "REAL") => SqlCell::Real(None),
        _ => SqlCell::Bytes(value_bytes(value)),
    }
}

fn value_bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::Text(text) => Some(text.as_bytes()),
        Value::Blob(bytes) => Some(bytes),
        _ => None,
    }
}

fn source_read_error(error: rusqlite::Error) -> SqlError {
    SqlError::Failed(format!("cannot read delivery.db: {error}"))
}
