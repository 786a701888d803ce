//! Rebuilds the tables of names and labels after an erasure, because their pages can hold copies of deleted rows.
//!
//! The names are copied to a new table in steps. New sessions get higher ids, so the copy catches up with them. The old
//! table is then emptied in steps, and `secure_delete` overwrites its pages. The tables that exist show the stage.

use super::HistoryDatabase;
use super::rows::{HistoryResult, unsigned};
use super::schema::PAGE_BYTES;
use super::upkeep::STEP_BYTES;

/// What a name is taken to write in addition to its own bytes. Its place in the index is random.
const NAME_COST_BYTES: u64 = PAGE_BYTES / 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScrubStage {
    Copying,
    Emptying,
}

impl HistoryDatabase {
    pub(super) fn load_scrub(&mut self) -> rusqlite::Result<()> {
        let copying = self.connection.table_exists(None, "new_name")?.then_some(ScrubStage::Copying);
        self.scrub = copying.or(self.connection.table_exists(None, "old_name")?.then_some(ScrubStage::Emptying));
        Ok(())
    }

    pub(super) fn delete_name(&self, id: u64) -> rusqlite::Result<()> {
        if self.scrub == Some(ScrubStage::Copying) {
            self.connection.prepare_cached("DELETE FROM new_name WHERE id = ?1")?.execute([id.cast_signed()])?;
        }
        self.connection.prepare_cached("DELETE FROM name WHERE id = ?1")?.execute([id.cast_signed()]).map(drop)
    }

    /// Takes the next step. An erasure that begins meanwhile needs another round.
    pub(super) fn scrub_some(&mut self) -> HistoryResult<()> {
        match self.scrub {
            None => {
                self.connection.execute_batch(
                    "CREATE TABLE remaining AS SELECT * FROM label;
                     DELETE FROM label;
                     INSERT INTO label SELECT * FROM remaining;
                     DROP TABLE remaining;
                     CREATE TABLE new_name (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE) STRICT;",
                )?;
                (self.scrub, self.needs_scrub) = (Some(ScrubStage::Copying), false);
            }
            Some(ScrubStage::Copying) => {
                let rest = "name WHERE id > (SELECT coalesce(max(id), 0) FROM new_name) ORDER BY id";
                // The copy must outrun the sessions that publishers begin.
                let count = self.step_of_names(rest)? + self.new_sessions;
                let copy = format!("REPLACE INTO new_name SELECT * FROM {rest} LIMIT ?1");
                self.connection.execute(&copy, [count])?;
                if self.step_of_names(rest)? == 0 {
                    let swap = "ALTER TABLE name RENAME TO old_name; ALTER TABLE new_name RENAME TO name";
                    self.connection.execute_batch(swap)?;
                    self.scrub = Some(ScrubStage::Emptying);
                }
            }
            Some(ScrubStage::Emptying) => {
                let rest = "old_name ORDER BY id";
                let delete = format!("DELETE FROM old_name WHERE id IN (SELECT id FROM {rest} LIMIT ?1)");
                if self.connection.execute(&delete, [self.step_of_names(rest)?])? == 0 {
                    self.connection.execute("DROP TABLE old_name", [])?;
                    self.scrub = None;
                }
            }
        }
        self.new_sessions = 0;
        Ok(())
    }

    /// Returns how many of the first names in `rest` make one step.
    fn step_of_names(&self, rest: &str) -> rusqlite::Result<i64> {
        let mut statement = self.connection.prepare(&format!("SELECT octet_length(name) FROM {rest}"))?;
        let (mut rows, mut count, mut bytes) = (statement.query([])?, 0, 0);
        while bytes < STEP_BYTES
            && let Some(row) = rows.next()?
        {
            bytes += NAME_COST_BYTES + 2 * unsigned(row, 0)?;
            count += 1;
        }
        Ok(count)
    }
}
