//! Loads and saves the files of `tail --positions FILE`.
//!
//! `FILE` has the format of the relay's `from` parameter. If the relay offers cursors, `FILE.cursor` holds one. It
//! counts only together with the positions and the filter that it was saved with; otherwise `tail` resumes from the
//! positions.
//!
//! Changes to a large `FILE` are appended to a journal (`positions_journal.rs`). `FILE` is rewritten once the journal
//! is as large as `FILE`, so a save costs twice its journal entry on average, whatever the number of sessions.
//! The modification time of `FILE` names the last entry that applies, so restoring a backup discards later progress.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher;

use super::positions::{FollowedSessions, SavedPosition};
use super::positions_journal::{self, JournalEntry, JournalHeader, JournalWriter};
use crate::base::text_encoding;
use crate::client::atomic_file::{FileKind, progress_error, replace_atomically};

/// A larger positions file is refused.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// A smaller positions file fits into one disk block, and is rewritten at every save.
const JOURNALED_BYTES_MIN: usize = 4096;

/// The content of `FILE.cursor`.
#[derive(Debug, Serialize, Deserialize)]
struct SavedCursor {
    cursor: String,
    /// A hash of the filter and the positions.
    valid_for: String,
}

pub(super) struct PositionsFile {
    path: PathBuf,
    filter: String,
    /// The cursor that belongs to the saved positions.
    cursor: Option<String>,
    /// `None` if the next save must rewrite the file.
    journal: Option<JournalWriter>,
    /// The file's modification time after the last save.
    modified: Option<SystemTime>,
}

impl PositionsFile {
    pub(super) fn new(path: &Path, filter: &str) -> Self {
        Self { path: path.to_owned(), filter: filter.to_owned(), cursor: None, journal: None, modified: None }
    }

    /// Reads the saved progress. Returns `None` if the file is missing or empty, which marks the first run.
    pub(super) fn load(&mut self) -> io::Result<Option<FollowedSessions>> {
        let Some(saved) = load_positions(&self.path)? else { return Ok(None) };
        let mut sessions = FollowedSessions::default();
        sessions.advance_all(&saved);

        let json = to_json(&sessions.all_positions())?;
        self.cursor = self.load_cursor(&json);

        if let Some((header, entries)) = positions_journal::read(&self.path)
            && header.extends == hash(&json)
        {
            let entries: Vec<_> = entries.collect();
            let modified = modification_time(&self.path);
            let count = entries.iter().position(|entry| Some(entry.saved_at) == modified).map_or(0, |last| last + 1);

            for entry in entries.into_iter().take(count) {
                sessions.advance_all(&entry.positions);
                self.cursor = entry.cursor.filter(|_| header.filter == self.filter);
            }
        }
        Ok(Some(sessions))
    }

    pub(super) fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    /// Saves what has changed. `cursor` must cover every event that was printed.
    pub(super) fn save(&mut self, sessions: &mut FollowedSessions, cursor: Option<&str>) -> io::Result<()> {
        let changes = sessions.take_changes();
        let has_moved = cursor.is_some() && cursor != self.cursor();
        if !has_moved && changes.as_ref().is_some_and(Vec::is_empty) {
            return Ok(());
        }

        self.cursor = cursor.map(str::to_owned);
        self.journal = changes.and_then(|positions| self.append_to_journal(positions));
        if self.journal.is_none() {
            self.rewrite(sessions)?;
        }
        Ok(())
    }

    fn append_to_journal(&mut self, positions: Vec<SavedPosition>) -> Option<JournalWriter> {
        // A journal is of no use once the file has been changed or deleted.
        let journal = self.journal.take().filter(|_| self.modified == modification_time(&self.path))?;

        // A backup that is made of hard links must not advance.
        if self.path.metadata().ok()?.nlink() > 1 {
            return None;
        }

        let saved_at = UNIX_EPOCH + Duration::from_micros(UNIX_EPOCH.elapsed().ok()?.as_micros() as u64);
        let journal = journal.append(&JournalEntry { positions, cursor: self.cursor.clone(), saved_at })?;

        // A file system that does not keep microseconds gets a rewrite instead.
        File::open(&self.path).ok()?.set_modified(saved_at).ok()?;
        self.modified = modification_time(&self.path);
        (self.modified == Some(saved_at)).then_some(journal)
    }

    /// Writes all positions. The journal is deleted last, so that a kill between the steps loses no progress.
    fn rewrite(&mut self, sessions: &FollowedSessions) -> io::Result<()> {
        let json = to_json(&sessions.all_positions())?;
        if let Some(cursor) = self.cursor.clone() {
            let saved = SavedCursor { cursor, valid_for: self.hash_with_filter(&json) };
            replace_file(&self.cursor_path(), &to_json(&saved)?)?;
        }
        replace_file(&self.path, &json)?;
        positions_journal::delete(&self.path);

        self.modified = modification_time(&self.path);
        self.journal = (json.len() >= JOURNALED_BYTES_MIN).then(|| {
            let header = JournalHeader { extends: hash(&json), filter: self.filter.clone() };
            JournalWriter::new(&self.path, header, json.len())
        });
        Ok(())
    }

    fn load_cursor(&self, positions: &str) -> Option<String> {
        let file = File::open(self.cursor_path()).ok()?;
        let json = text_encoding::read_and_decode(file, FILE_BYTES_MAX).ok()?;
        let saved: SavedCursor = simd_json::from_slice(&mut json.into_bytes()).ok()?;
        (saved.valid_for == self.hash_with_filter(positions)).then_some(saved.cursor)
    }

    fn cursor_path(&self) -> PathBuf {
        self.path.with_added_extension("cursor")
    }

    fn hash_with_filter(&self, positions: &str) -> String {
        hash(&format!("{}{positions}", self.filter))
    }
}

/// Moves the journal's progress into `FILE` and `FILE.cursor`, where other programs look for it.
///
/// Only the files are read, because the positions in memory may be ahead of an output that has failed.
pub(super) fn merge_journal(path: &Path) -> io::Result<()> {
    let Some((header, _)) = positions_journal::read(path) else { return Ok(()) };
    let mut file = PositionsFile::new(path, &header.filter);
    file.load()?.map_or(Ok(()), |sessions| file.rewrite(&sessions))
}

fn modification_time(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

fn hash(text: &str) -> String {
    format!("{:032x}", SipHasher::new().hash(text.as_bytes()).as_u128())
}

fn to_json(value: &impl Serialize) -> io::Result<String> {
    simd_json::to_string(value).map_err(io::Error::other)
}

fn replace_file(path: &Path, json: &str) -> io::Result<()> {
    replace_atomically(path, format!("{json}\n"), FileKind::Progress).map_err(|error| progress_error(path, &error))
}

fn load_positions(file: &Path) -> io::Result<Option<Vec<SavedPosition>>> {
    let failed = |reason: &str| io::Error::other(format!("cannot read positions from {}: {reason}", file.display()));
    match File::open(file).and_then(|file| text_encoding::read_and_decode(file, FILE_BYTES_MAX)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(&error.to_string())),
        Ok(json) if json.is_empty() => Ok(None),
        Ok(json) => simd_json::from_slice(&mut json.into_bytes()).map(Some).map_err(|_| {
            failed(r#"expected JSON such as [{"session":"s","epoch":0,"seq":7}]; correct the file or name a new one"#)
        }),
    }
}
