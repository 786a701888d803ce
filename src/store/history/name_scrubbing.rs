//! Rebuilds the tables of names and labels after an erasure, because their pages can hold copies of deleted rows.
//!
//! The names are copied to new tables in steps. The old tables are then emptied in steps, and `secure_delete`
//! overwrites their pages. The tables that exist show the stage.
//!
//! `name_order` is a table instead of an index of `name`, so that each is rebuilt in the order of its own key. In any
//! other order, every name would rewrite a page.

use rusqlite::{OptionalExtension, params};

use super::HistoryDatabase;
use super::maintenance::STEP_BYTES;
use super::rows::{HistoryResult, read_u64_column};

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
pub(super) enum ScrubStage {
    Copying,
    Emptying,
}

impl HistoryDatabase {
    pub(super) fn load_scrub_state(&mut self) -> rusqlite::Result<()> {
        let copying = self.connection.table_exists(None, "new_name")?.then_some(ScrubStage::Copying);
        self.scrub = copying.or(self.connection.table_exists(None, "old_name")?.then_some(ScrubStage::Emptying));
        Ok(())
    }

    pub(super) fn insert_session_name(&self, id: u64, name: &str) -> rusqlite::Result<()> {
        // Damage can leave a name without its session. No erasure would find that row once it is replaced.
        let mut select = self.connection.prepare_cached("SELECT id FROM name_order WHERE name = ?1")?;
        if let Some(orphan) = select.query_row([name], |row| read_u64_column(row, 0)).optional()? {
            self.delete_session_name(orphan, name)?;
        }
        let current = ["REPLACE INTO name VALUES (?1, ?2)", "REPLACE INTO name_order VALUES (?1, ?2)"];
        // The copy continues from its highest key, so it finds a higher one itself. A new id is always higher.
        let copy = "REPLACE INTO new_name_order SELECT ?1, ?2 WHERE ?2 < (SELECT max(name) FROM new_name_order)";
        for insert in current.into_iter().chain(self.is_rebuilding_name_tables().then_some(copy)) {
            self.connection.prepare_cached(insert)?.execute(params![id.cast_signed(), name])?;
        }
        Ok(())
    }

    pub(super) fn delete_session_name(&self, id: u64, name: &str) -> rusqlite::Result<()> {
        for table in std::iter::once("name").chain(self.is_rebuilding_name_tables().then_some("new_name")) {
            self.connection
                .prepare_cached(&format!("DELETE FROM {table} WHERE id = ?1"))?
                .execute([id.cast_signed()])?;
            self.connection.prepare_cached(&format!("DELETE FROM {table}_order WHERE name = ?1"))?.execute([name])?;
        }
        Ok(())
    }

    fn is_rebuilding_name_tables(&self) -> bool {
        self.scrub == Some(ScrubStage::Copying)
    }

    /// Takes the next step. An erasure that begins meanwhile needs another round.
    pub(super) fn run_name_scrub_step(&mut self) -> HistoryResult<()> {
        match self.scrub {
            None => {
                self.connection.execute_batch(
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
            Some(ScrubStage::Copying) => self.copy_names_to_new_tables()?,
            Some(ScrubStage::Emptying) => self.delete_names_from_old_tables()?,
        }
        self.new_sessions = 0;
        Ok(())
    }

    fn copy_names_to_new_tables(&mut self) -> rusqlite::Result<()> {
        let mut is_complete = true;
        for NameTable { table, key, lowest } in NAME_TABLES {
            let last = format!("(SELECT max({key}) FROM new_{table})");
            let rest =
                format!("{table} WHERE {key} >= coalesce({last}, {lowest}) AND {key} IS NOT {last} ORDER BY {key}");
            // The copy must outrun the sessions that publishers begin.
            let count = self.next_name_batch_len(&rest)? + self.new_sessions;
            self.connection.execute(&format!("REPLACE INTO new_{table} SELECT * FROM {rest} LIMIT ?1"), [count])?;
            is_complete &= !self.connection.prepare(&format!("SELECT 1 FROM {rest}"))?.exists([])?;
        }
        if is_complete {
            for NameTable { table, .. } in NAME_TABLES {
                self.connection.execute(&format!("ALTER TABLE {table} RENAME TO old_{table}"), [])?;
                self.connection.execute(&format!("ALTER TABLE new_{table} RENAME TO {table}"), [])?;
            }
            self.scrub = Some(ScrubStage::Emptying);
        }
        Ok(())
    }

    fn delete_names_from_old_tables(&mut self) -> rusqlite::Result<()> {
        let mut deleted = 0;
        for NameTable { table, key, .. } in NAME_TABLES {
            let rest = format!("old_{table} ORDER BY {key}");
            let delete = format!("DELETE FROM old_{table} WHERE {key} IN (SELECT {key} FROM {rest} LIMIT ?1)");
            deleted += self.connection.execute(&delete, [self.next_name_batch_len(&rest)?])?;
        }
        if deleted == 0 {
            self.connection.execute_batch("DROP TABLE old_name; DROP TABLE old_name_order")?;
            self.scrub = None;
        }
        Ok(())
    }

    /// Returns how many of the first names in `rest` make one step.
    fn next_name_batch_len(&self, rest: &str) -> rusqlite::Result<i64> {
        let mut statement = self.connection.prepare(&format!("SELECT octet_length(name) FROM {rest}"))?;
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
}
