//! Decides at startup whether the previous relay's last commits may be missing from `history.db`.
//!
//! While a relay runs, the table `running_relay` holds its *environment*: the machine's boot id, and the identities of
//! the database and its log. A clean stop deletes that row after all other commits. If a start finds the row:
//!
//! - In the same environment, only the process has ended. The kernel has kept all of its commits.
//! - In another environment, the power may have failed, or the files are a copy. The start records a loss.
//!
//! A volume that is rolled back in place, without a reboot, keeps its environment. A copy that was made while no relay
//! ran has no row. Neither shows a loss.
//!
//! The table is not part of the numbered schema, so that versions up to 0.9.0 still open the file. They ignore it.
//!
//! A loss, like a backup, adds a row with the id 0 to the table `process`. Its first key holds the time of the start
//! that found the loss, or 0. No cursor has that id, so the keys have no other use.

use rusqlite::{Connection, OptionalExtension};

use super::{HISTORY_FILE, HistoryDatabase, HistoryResult, LOG_FILE, ProcessRow};

const TABLE: &str = "running_relay";

/// The point after which an unclean stop or a restore may have cut off the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LostEnd {
    /// The arrival number that stands for the lost events.
    pub(crate) arrival: u64,
    /// When the relay started again, in milliseconds since 1970. Versions up to 0.10.0 did not record it.
    pub(crate) found_ms: Option<u64>,
    /// How long after that the age limit would have removed the lost events.
    pub(crate) age_limit_ms: u64,
}

/// What the first commit of a process must record. On a full disk, that commit comes long after the start.
#[derive(Debug)]
pub(super) struct UnrecordedStart {
    environment: String,
    /// The arrival number that stands for the events that the previous relay may have lost.
    pub(super) lost_arrival: Option<u64>,
}

impl UnrecordedStart {
    pub(super) fn write(&self, connection: &Connection) -> rusqlite::Result<()> {
        connection.execute(&format!("CREATE TABLE IF NOT EXISTS {TABLE} (environment TEXT NOT NULL) STRICT"), [])?;
        delete_running_relay(connection)?;
        connection.execute(&format!("INSERT INTO {TABLE} VALUES (?1)"), [&self.environment]).map(drop)
    }
}

pub(super) fn delete_running_relay(connection: &Connection) -> rusqlite::Result<()> {
    if connection.table_exists(None, TABLE)? {
        connection.execute(&format!("DELETE FROM {TABLE}"), [])?;
    }
    Ok(())
}

fn read_running_relay(connection: &Connection) -> rusqlite::Result<Option<String>> {
    if !connection.table_exists(None, TABLE)? {
        return Ok(None);
    }
    connection.query_row(&format!("SELECT environment FROM {TABLE}"), [], |row| row.get(0)).optional()
}

impl HistoryDatabase {
    /// Records that a relay is running, and a loss if the previous one may have lost commits. Returns whether it did
    /// record one. This must precede all other changes. Without a `boot_id`, every unclean stop counts as a loss.
    pub(crate) fn record_start(&mut self, boot_id: Option<&str>, now_ms: u64) -> HistoryResult<bool> {
        let [database, log] = [HISTORY_FILE, LOG_FILE].map(|name| self.directory.file_identity(name));
        let environment = format!("{} {database} {log}", boot_id.unwrap_or_default());
        let previous = read_running_relay(&self.connection)?;
        let has_loss = previous.is_some_and(|previous| boot_id.is_none() || previous != environment);

        let last = self.index.bounds().last;
        // The last row of a backup is an end, which gets its time from the first start.
        let undated_end = self.recorded_relay_processes()?.pop().filter(|row| row.id == 0 && row.keys.0 == 0);
        if has_loss {
            // This row ends the previous process before the lost number, which one of its cursors may already have.
            let end = ProcessRow { id: 0, cores: 1, keys: (now_ms, 0), began_after: last, is_imported: false };
            self.record_relay_process(end);
        } else if let Some(undated) = undated_end {
            self.record_relay_process(ProcessRow { keys: (now_ms, 0), ..undated });
        }
        self.unrecorded_start = Some(UnrecordedStart { environment, lost_arrival: has_loss.then_some(last + 1) });
        self.apply_uncommitted_loss_to_bounds();
        // The checkpoint copies the row into the database file, where it outlasts the loss of the log.
        let _deferred = self.in_write_transaction(|_| Ok(())).and_then(|()| self.sync());
        Ok(has_loss)
    }

    /// Returns the last end that an unclean stop or a restore may have cut off.
    pub(crate) fn last_lost_end(&self) -> HistoryResult<Option<LostEnd>> {
        Ok(self.recorded_relay_processes()?.iter().rfind(|process| process.id == 0).map(|end| LostEnd {
            arrival: end.began_after + 1,
            found_ms: Some(end.keys.0).filter(|time| *time > 0),
            age_limit_ms: self.limits.max_age_ms(),
        }))
    }

    /// Records that the relay has stopped cleanly. No event may be stored after this.
    pub(crate) fn record_clean_stop(&mut self) -> HistoryResult<()> {
        self.commit_removal(|database| Ok(delete_running_relay(&database.connection)?))
    }
}
