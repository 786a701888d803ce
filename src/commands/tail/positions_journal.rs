//! `FILE.aep-journal`: the progress that `tail` has made since it last wrote the positions file.
//!
//! Each line is a JSON object: a [`JournalHeader`], and then one [`JournalEntry`] for each save. Reading stops at the
//! first damaged line, so an incomplete write can repeat events but never skip one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::positions::SavedPosition;
use crate::client::atomic_file::{FileKind, replace_atomically};

/// The rest of a larger journal is ignored.
const READ_BYTES_MAX: u64 = 256 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct JournalHeader {
    /// A hash of the positions that the entries extend. The journal does not apply to other positions.
    pub(super) extends: String,
    /// The filter that the entries' cursors belong to.
    pub(super) filter: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct JournalEntry {
    /// The positions that have changed.
    pub(super) positions: Vec<SavedPosition>,
    pub(super) cursor: Option<String>,
    /// The modification time that this save gives the positions file.
    pub(super) saved_at: SystemTime,
}

/// Writes one journal, whose file is created with the first entry.
pub(super) struct JournalWriter {
    path: PathBuf,
    unwritten_header: Option<JournalHeader>,
    bytes_left: usize,
}

impl JournalWriter {
    /// Creates a writer that accepts up to `bytes_max` bytes of entries.
    pub(super) fn new(positions_file: &Path, header: JournalHeader, bytes_max: usize) -> Self {
        Self { path: journal_path(positions_file), unwritten_header: Some(header), bytes_left: bytes_max }
    }

    /// Appends an entry, and returns the writer for the next one. Returns `None` if the journal is full, has been
    /// deleted or cannot be written.
    pub(super) fn append(mut self, entry: &JournalEntry) -> Option<Self> {
        let line = json_line(entry).ok()?;
        self.bytes_left = self.bytes_left.checked_sub(line.len())?;

        if let Some(header) = self.unwritten_header.take() {
            replace_atomically(&self.path, json_line(&header).ok()?, FileKind::Progress).ok()?;
        }

        let mut file = OpenOptions::new().append(true).open(&self.path).ok()?;
        file.write_all(line.as_bytes()).ok()?;
        Some(self)
    }
}

/// Reads the journal of a positions file, unless it is missing or its header is damaged.
pub(super) fn read(positions_file: &Path) -> Option<(JournalHeader, impl Iterator<Item = JournalEntry> + use<>)> {
    let file = File::open(journal_path(positions_file)).ok()?;
    let mut lines = BufReader::new(file.take(READ_BYTES_MAX)).split(b'\n').map_while(Result::ok);

    let header = simd_json::from_slice(&mut lines.next()?).ok()?;
    let entries = lines.map_while(|mut line| simd_json::from_slice::<JournalEntry>(&mut line).ok());
    Some((header, entries))
}

/// Deletes the journal of a positions file.
pub(super) fn delete(positions_file: &Path) {
    let _usually_missing = fs::remove_file(journal_path(positions_file));
}

fn journal_path(positions_file: &Path) -> PathBuf {
    positions_file.with_added_extension("aep-journal")
}

fn json_line(value: &impl Serialize) -> io::Result<String> {
    Ok(simd_json::to_string(value).map_err(io::Error::other)? + "\n")
}
