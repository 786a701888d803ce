//! `history.off`, which lists the relay processes that have run beside an unused `history.db`.
//!
//! The history lacks their events, so earlier cursors need a gap notice. A process adds its id before it accepts an
//! event, because it may crash. Each line has one id in hexadecimal.
//!
//! With the history off, the relay starts empty, and lists the history's questions only once it is on again. It cannot
//! erase sessions from `history.db`. It records its runs only if `AEP_DATA_DIR` still names the directory. When the
//! history is on again, earlier cursors get `gap` if one of those runs received events or crashed.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::{HistoryDatabase, HistoryResult, has_unused_history};
use crate::store::{StoreError, data_directory};

const ABSENCE_FILE: &str = "history.off";

fn format_process_id_line(process: u64) -> String {
    format!("{process:012x}\n")
}

/// This process's entry in the file.
#[derive(Debug)]
pub(crate) struct RunWithoutHistory {
    path: PathBuf,
    process: u64,
}

impl RunWithoutHistory {
    /// Adds a process to the file, if `data_dir` has a history that no other relay is using.
    pub(crate) fn record_in_off_file(data_dir: &Path, process: u64) -> Result<Option<Self>, StoreError> {
        if !has_unused_history(data_dir) {
            return Ok(None);
        }
        let path = data_dir.join(ABSENCE_FILE);
        data_directory::create_private_file_if_missing(&path)?;
        let append = || {
            let mut file = File::options().append(true).open(&path)?;
            file.write_all(format_process_id_line(process).as_bytes())?;
            file.sync_all()?;
            File::open(data_dir)?.sync_all()
        };
        append().map_err(|error| StoreError::Directory(path.clone(), error))?;
        Ok(Some(Self { path, process }))
    }

    /// Removes the entry of a process that has received no event, unless another entry follows it.
    pub(crate) fn remove_from_off_file(self) -> io::Result<()> {
        match fs::read_to_string(&self.path)?.strip_suffix(&format_process_id_line(self.process)) {
            Some("") => fs::remove_file(&self.path),
            Some(earlier) => File::options().write(true).open(&self.path)?.set_len(earlier.len() as u64),
            None => Ok(()),
        }
    }
}

/// How far the database is in taking over the file's information.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DisabledRunStage {
    Unread,
    /// The next commit must record a loss at this arrival number.
    Uncommitted(u64),
    /// The file must stay until that commit has reached the disk.
    Unsynced,
    Ended,
}

impl DisabledRunStage {
    pub(super) fn uncommitted_loss(self) -> Option<u64> {
        if let Self::Uncommitted(arrival) = self { Some(arrival) } else { None }
    }
}

impl HistoryDatabase {
    /// Records a loss if the file lists a process that is not among `imported`, and then deletes the file. Returns
    /// whether it did record one. On a full disk, the loss applies at once, and the file stays until it is stored.
    pub(crate) fn record_loss_for_runs_without_history(&mut self, imported: &[u64]) -> bool {
        let path = self.directory.file_path(ABSENCE_FILE);
        if self.absence != DisabledRunStage::Unread || !path.exists() {
            return false;
        }
        // A full disk leaves an empty file. Like an unreadable one, it stands for an unknown process.
        let listed = fs::read_to_string(&path).unwrap_or_default();
        let is_imported = |line: &str| u64::from_str_radix(line, 16).is_ok_and(|process| imported.contains(&process));
        let has_loss = listed.is_empty() || !listed.lines().all(is_imported);
        if has_loss {
            self.absence = DisabledRunStage::Uncommitted(self.index.bounds().last + 1);
            self.apply_uncommitted_loss_to_bounds();
            let _deferred = self.in_write_transaction(|_| Ok(())).and_then(|()| self.sync());
        } else {
            self.delete_history_off_file();
        }
        has_loss
    }

    /// Deletes the file if its loss has been committed. All commits must have reached the disk.
    pub(super) fn delete_history_off_file_if_committed(&mut self) {
        if self.absence == DisabledRunStage::Unsynced {
            self.delete_history_off_file();
        }
    }

    fn delete_history_off_file(&mut self) {
        self.absence = DisabledRunStage::Ended;
        if let Err(error) = fs::remove_file(self.directory.file_path(ABSENCE_FILE)) {
            tracing::warn!(%error, "cannot delete history.off; delete it, or the next start causes needless gap notices");
        }
    }

    /// Commits a loss that follows every stored event, so that all earlier cursors get a gap notice.
    pub(crate) fn commit_loss_after_last_event(&mut self) -> HistoryResult<()> {
        self.in_write_transaction(|database| {
            database.raise_last_arrival_to(database.index.bounds().last + 1);
            database.record_loss_up_to_arrival(database.index.bounds().last);
            Ok(())
        })
    }
}
