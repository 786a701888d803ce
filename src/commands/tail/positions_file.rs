//! Loads and saves the files of `tail --positions FILE`.
//!
//! `FILE` has the format of the relay's `from` parameter. If the relay offers cursors, `FILE.cursor` holds one. It
//! counts only together with the positions and the filter that it was saved with; otherwise `tail` resumes from the
//! positions.
//!
//! Changes to a large `FILE` are appended to a journal (`positions_journal.rs`). `FILE` is rewritten once the journal
//! is as large as `FILE`, so a save costs twice its journal entry on average, whatever the number of sessions.
//! The modification time of `FILE` names the last entry that applies, so restoring a backup discards later progress.
//! A thread also merges the journal every few seconds, because a copy of `FILE` usually loses that time.
//!
//! If `FILE` is a symbolic link, the cursor and the journal are stored beside its target.
//! The link itself is replaced only if the target is not a regular file, or the target's directory is missing or
//! read-only.
//!
//! `FILE` may be UTF-8 or UTF-16. Without the cursor, `tail` downloads all matching events to discover new sessions,
//! and commands and `attention.routed` events may repeat. If the relay refuses to resume that many sessions
//! (`AEP_MAX_FROM`), `tail` retries with the most recently active half.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher;

use super::positions::{FollowedSessions, SavedPosition};
use super::positions_journal::{self, JournalEntry, JournalHeader, JournalWriter};
use crate::base::mutex::lock;
use crate::base::text_encoding;
use crate::client::atomic_file::{FileKind, progress_error, replace_atomically};
use crate::client::{interrupt, print_notice};
use crate::ops::test_timeouts::test_override_or_default;

/// A larger positions file is refused.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// A smaller positions file fits into one disk block, and is rewritten at every save.
const JOURNALED_BYTES_MIN: usize = 4096;
/// The longest chain of symbolic links that Linux follows.
const LINKS_MAX: usize = 40;
/// How often the journal is merged into the positions file.
const MERGE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps saves and merges apart. The exit lock would not do, because it is also held while the output is blocked.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// The content of `FILE.cursor`.
#[derive(Debug, Serialize, Deserialize)]
struct SavedCursor {
    cursor: String,
    /// A hash of the filter and the positions.
    valid_for: String,
}

pub(super) struct PositionsFile {
    /// The path that the user has named, which may be a symbolic link to `path`.
    named_path: PathBuf,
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
        Self {
            named_path: path.to_owned(),
            path: replaceable_target(path),
            filter: filter.to_owned(),
            cursor: None,
            journal: None,
            modified: None,
        }
    }

    /// Reads the saved progress. Returns `None` if the file is missing or empty, which marks the first run.
    pub(super) fn load(&mut self) -> io::Result<Option<FollowedSessions>> {
        let Some(saved) = load_positions(&self.path)? else { return Ok(None) };
        let mut sessions = FollowedSessions::default();
        sessions.advance_all(&saved);

        let json = to_json(&sessions.all_positions())?;
        // A file that was moved and replaced by a link may have left its cursor and journal behind.
        let paths = [&self.path, &self.named_path];
        self.cursor = paths.into_iter().find_map(|path| self.load_cursor(path, &json));

        if let Some((header, entries)) = paths.into_iter().find_map(|path| positions_journal::read(path))
            && header.extends == hash(&json)
        {
            let entries: Vec<_> = entries.collect();
            let modified = modification_time(&self.path);
            let count = entries.iter().position(|entry| Some(entry.saved_at) == modified).map_or(0, |last| last + 1);

            for entry in entries.into_iter().take(count) {
                sessions.advance_all(&entry.positions);
                self.cursor = if header.filter == self.filter { entry.cursor } else { None };
            }
        }
        Ok(Some(sessions))
    }

    pub(super) fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    /// Merges the journal every [`MERGE_INTERVAL`] from now on, and at the exit.
    pub(super) fn start_merging(&self) -> io::Result<interrupt::CleanupGuard> {
        let path = self.path.clone();
        thread::Builder::new().name("positions".to_owned()).spawn(move || {
            loop {
                thread::sleep(test_override_or_default("POSITIONS_MERGE", MERGE_INTERVAL));
                // The journal keeps the progress, and the merge at the exit reports an error that lasts.
                let _retried_later = merge_journal(&path);
            }
        })?;

        let path = self.path.clone();
        interrupt::clean_up_at_exit(move || {
            // After a failure, the next run still finds the progress in the journal.
            if let Err(error) = merge_journal(&path) {
                print_notice(&error.to_string());
            }
        })
    }

    /// Saves what has changed. `cursor` must cover every event that was printed.
    pub(super) fn save(&mut self, sessions: &mut FollowedSessions, cursor: Option<&str>) -> io::Result<()> {
        let changes = sessions.take_changes();
        let has_moved = cursor.is_some() && cursor != self.cursor();
        if !has_moved && changes.as_ref().is_some_and(Vec::is_empty) {
            return Ok(());
        }

        let _writing = lock(&WRITE_LOCK);
        self.cursor = cursor.map(str::to_owned);
        self.journal = changes.and_then(|positions| self.append_to_journal(positions));
        if self.journal.is_none() {
            self.rewrite(sessions)?;
        }
        Ok(())
    }

    fn append_to_journal(&mut self, positions: Vec<SavedPosition>) -> Option<JournalWriter> {
        let journal = self.journal.take()?;

        // A journal is of no use once the file has been merged, changed or deleted.
        if self.modified != modification_time(&self.path) {
            return None;
        }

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
            replace_file(&replaceable_target(&cursor_path(&self.path)), &to_json(&saved)?)?;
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

    fn load_cursor(&self, positions_file: &Path, positions: &str) -> Option<String> {
        let file = File::open(cursor_path(positions_file)).ok()?;
        let json = text_encoding::read_and_decode(file, FILE_BYTES_MAX).ok()?;
        let saved: SavedCursor = simd_json::from_slice(&mut json.into_bytes()).ok()?;
        (saved.valid_for == self.hash_with_filter(positions)).then_some(saved.cursor)
    }

    fn hash_with_filter(&self, positions: &str) -> String {
        hash(&format!("{}{positions}", self.filter))
    }
}

/// Moves the journal's progress into `FILE` and `FILE.cursor`, where other programs look for it.
///
/// Only the files are read, because the positions in memory may be ahead of an output that has failed.
fn merge_journal(path: &Path) -> io::Result<()> {
    let _writing = lock(&WRITE_LOCK);
    let Some((header, _)) = positions_journal::read(path) else { return Ok(()) };
    let mut file = PositionsFile::new(path, &header.filter);
    file.load()?.map_or(Ok(()), |sessions| file.rewrite(&sessions))
}

/// Returns the file that `path` links to, which need not exist yet. Returns `path` itself if it is not a link, or if
/// the target cannot be replaced: it is not a regular file, or its directory is not writable.
fn replaceable_target(path: &Path) -> PathBuf {
    if !path.is_symlink() {
        return path.to_owned();
    }

    // `canonicalize` would fail before the first save.
    let mut target = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(next) = fs::read_link(&target) else { break };
        target.pop();
        target.push(next);
    }

    let is_file_or_missing = match path.metadata() {
        Ok(metadata) => metadata.is_file(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    let is_directory_writable = access(target.with_file_name("."), Access::WRITE_OK).is_ok();

    if is_file_or_missing && is_directory_writable { target } else { path.to_owned() }
}

fn cursor_path(positions_file: &Path) -> PathBuf {
    positions_file.with_added_extension("cursor")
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
