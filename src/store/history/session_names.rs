//! Stores the names of sessions.
//!
//! A *scrub* rebuilds the tables of names and labels after an erasure, because their pages can hold copies of
//! deleted rows.
//!
//! The names are copied to new tables in steps. The old tables are then emptied in steps, and `secure_delete`
//! overwrites their pages. The tables that exist show the stage.
//!
//! `name_order` is a table instead of an index of `name`, so that each is rebuilt in the order of its own key. In any
//! other order, every name would rewrite a page.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use rusqlite::{Connection, OptionalExtension, params};

use super::limits::STEP_BYTES;
use super::rows::{HistoryResult, SessionRowId, read_u64_column};

/// The cache of names is emptied when it has this many.
const CACHED_NAMES_MAX: usize = 16 << 10;
/// Longer names are not cached.
const CACHED_NAME_BYTES_MAX: usize = 256;
/// The most names that one step copies or deletes in each table.
const STEP_NAMES: i64 = if cfg!(test) { 16 } else { 2048 };

struct NameTable {
    table: &'static str,
    key: &'static str,
    /// The lowest possible key, as SQL.
    lowest: &'static str,
}

const NAME_TABLES: [NameTable; 2] =
    [NameTable { table: "name", key: "id", lowest: "0" }, NameTable { table: "name_order", key: "name", lowest: "''" }];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScrubStage {
    Copying,
    Emptying,
}

/// The tables `name` and `name_order`.
#[derive(Debug, Default)]
pub(super) struct SessionNames {
    /// The names that were read lately, by id. `None` stands for an erased session.
    cache: RefCell<HashMap<SessionRowId, Option<Arc<str>>>>,
    /// Whether a session has been erased since the last scrub began.
    needs_scrub: bool,
    scrub: Option<ScrubStage>,
}

impl SessionNames {
    pub(super) fn load(connection: &Connection, needs_scrub: bool) -> rusqlite::Result<Self> {
        let copying = connection.table_exists(None, "new_name")?.then_some(ScrubStage::Copying);
        let scrub = copying.or(connection.table_exists(None, "old_name")?.then_some(ScrubStage::Emptying));
        Ok(Self { cache: RefCell::default(), needs_scrub, scrub })
    }

    pub(super) fn session_name(&self, connection: &Connection, id: SessionRowId) -> rusqlite::Result<Option<Arc<str>>> {
        let mut names = self.cache.borrow_mut();
        if let Some(name) = names.get(&id) {
            return Ok(name.clone());
        }
        let mut statement = connection.prepare_cached("SELECT name FROM name WHERE id = ?1")?;
        let name: Option<Arc<str>> = statement.query_row([id], |row| row.get(0)).optional()?;
        if names.len() >= CACHED_NAMES_MAX {
            names.clear();
        }
        if name.as_ref().is_none_or(|name| name.len() <= CACHED_NAME_BYTES_MAX) {
            names.insert(id, name.clone());
        }
        Ok(name)
    }

    pub(super) fn remove_from_cache(&mut self, id: SessionRowId) {
        self.cache.get_mut().remove(&id);
    }

    pub(super) fn insert_session_name(
        &self,
        connection: &Connection,
        id: SessionRowId,
        name: &str,
    ) -> rusqlite::Result<()> {
        // Damage can leave a name without its session. No erasure would find that row once it is replaced.
        let mut select = connection.prepare_cached("SELECT id FROM name_order WHERE name = ?1")?;
        if let Some(orphan) = select.query_row([name], |row| row.get(0)).optional()? {
            self.delete_session_name(connection, orphan, name)?;
        }
        let current = ["REPLACE INTO name VALUES (?1, ?2)", "REPLACE INTO name_order VALUES (?1, ?2)"];
        // The copy continues from its highest key, so it finds a higher one itself. A new id is always higher.
        let copy = "REPLACE INTO new_name_order SELECT ?1, ?2 WHERE ?2 < (SELECT max(name) FROM new_name_order)";
        for insert in current.into_iter().chain(self.is_rebuilding_name_tables().then_some(copy)) {
            connection.prepare_cached(insert)?.execute(params![id, name])?;
        }
        Ok(())
    }

    pub(super) fn delete_session_name(
        &self,
        connection: &Connection,
        id: SessionRowId,
        name: &str,
    ) -> rusqlite::Result<()> {
        for table in std::iter::once("name").chain(self.is_rebuilding_name_tables().then_some("new_name")) {
            connection.prepare_cached(&format!("DELETE FROM {table} WHERE id = ?1"))?.execute([id])?;
            connection.prepare_cached(&format!("DELETE FROM {table}_order WHERE name = ?1"))?.execute([name])?;
        }
        Ok(())
    }

    pub(super) fn request_scrub(&mut self) {
        self.needs_scrub = true;
    }

    pub(super) fn needs_scrub(&self) -> bool {
        self.needs_scrub
    }

    pub(super) fn is_scrubbing(&self) -> bool {
        self.scrub.is_some()
    }

    fn is_rebuilding_name_tables(&self) -> bool {
        self.scrub == Some(ScrubStage::Copying)
    }

    /// Takes the next step. An erasure that begins meanwhile needs another round.
    pub(super) fn run_scrub_step(&mut self, connection: &Connection, new_sessions: i64) -> HistoryResult<()> {
        match self.scrub {
            None => {
                connection.execute_batch(
                    "CREATE TABLE remaining AS SELECT * FROM label;
                     DELETE FROM label;
                     INSERT INTO label SELECT * FROM remaining;
                     DROP TABLE remaining;
                     CREATE TABLE new_name (id INTEGER PRIMARY KEY, name TEXT NOT NULL) STRICT;
                     CREATE TABLE new_name_order (id INTEGER, name TEXT PRIMARY KEY) STRICT, WITHOUT ROWID;",
                )?;
                self.scrub = Some(ScrubStage::Copying);
                self.needs_scrub = false;
            }
            Some(ScrubStage::Copying) => self.copy_names_to_new_tables(connection, new_sessions)?,
            Some(ScrubStage::Emptying) => self.delete_names_from_old_tables(connection)?,
        }

        Ok(())
    }

    fn copy_names_to_new_tables(&mut self, connection: &Connection, new_sessions: i64) -> rusqlite::Result<()> {
        let mut is_complete = true;
        for NameTable { table, key, lowest } in NAME_TABLES {
            let last = format!("(SELECT max({key}) FROM new_{table})");
            let rest =
                format!("{table} WHERE {key} >= coalesce({last}, {lowest}) AND {key} IS NOT {last} ORDER BY {key}");
            // The copy must outrun the sessions that publishers begin.
            let count = next_name_batch_len(connection, &rest)? + new_sessions;
            connection.execute(&format!("REPLACE INTO new_{table} SELECT * FROM {rest} LIMIT ?1"), [count])?;
            is_complete &= !connection.prepare(&format!("SELECT 1 FROM {rest}"))?.exists([])?;
        }
        if is_complete {
            for NameTable { table, .. } in NAME_TABLES {
                connection.execute(&format!("ALTER TABLE {table} RENAME TO old_{table}"), [])?;
                connection.execute(&format!("ALTER TABLE new_{table} RENAME TO {table}"), [])?;
            }
            self.scrub = Some(ScrubStage::Emptying);
        }
        Ok(())
    }

    fn delete_names_from_old_tables(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let mut deleted = 0;
        for NameTable { table, key, .. } in NAME_TABLES {
            let rest = format!("old_{table} ORDER BY {key}");
            let delete = format!("DELETE FROM old_{table} WHERE {key} IN (SELECT {key} FROM {rest} LIMIT ?1)");
            deleted += connection.execute(&delete, [next_name_batch_len(connection, &rest)?])?;
        }
        if deleted == 0 {
            connection.execute_batch("DROP TABLE old_name; DROP TABLE old_name_order")?;
            self.scrub = None;
        }
        Ok(())
    }
}

/// Returns how many of the first names in `rest` make one step.
fn next_name_batch_len(connection: &Connection, rest: &str) -> rusqlite::Result<i64> {
    let mut statement = connection.prepare(&format!("SELECT octet_length(name) FROM {rest}"))?;
    let mut rows = statement.query([])?;
    let mut count = 0;
    let mut bytes = 0;
    while count < STEP_NAMES
        && bytes < STEP_BYTES / 2
        && let Some(row) = rows.next()?
    {
        bytes += read_u64_column(row, 0)?;
        count += 1;
    }
    Ok(count)
}
