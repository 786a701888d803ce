//! The last position of each session that `tail` follows, and the file that stores these positions.
//!
//! The file has the format of the relay's `from` parameter. It is replaced atomically, so a killed process leaves
//! either the old or the new version.
//!
//! If the relay offers cursors, `FILE.cursor` holds one. It counts only together with the positions and the filter that
//! it was saved with; otherwise `tail` resumes from the positions.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher;

use crate::base::text_encoding;
use crate::commands::client::atomic_file::{FileKind, progress_error, replace_atomically};
use crate::commands::client::event_attributes::{EventPosition, SUBSTITUTE};

/// Maximum number of remembered sessions. At the limit, the least recently active half is forgotten.
const SESSIONS_MAX: usize = 10_000;
/// A longer session name is remembered by its hash, which bounds memory and the size of `from`.
const NAME_BYTES_MAX: usize = 256;
/// A larger positions file is refused.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// One entry of the positions file or of `from`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedPosition {
    pub(super) session: String,
    #[serde(default)]
    epoch: u64,
    seq: u64,
}

impl SavedPosition {
    pub(super) fn position(&self) -> EventPosition {
        EventPosition { epoch: self.epoch, seq: self.seq }
    }
}

/// The content of `FILE.cursor`.
#[derive(Debug, Serialize, Deserialize)]
struct SavedCursor {
    cursor: String,
    /// A hash of the filter and the positions.
    valid_for: String,
}

/// Returns the name under which a session is remembered.
pub(in crate::commands::client) fn session_key(session: &str) -> Cow<'_, str> {
    if session.len() <= NAME_BYTES_MAX {
        return session.into();
    }
    format!("{SUBSTITUTE}{:032x}", SipHasher::new().hash(session.as_bytes()).as_u128()).into()
}

#[derive(Debug, Default)]
pub(super) struct FollowedSessions {
    /// Each session's highest position, and the value of `seen` at its latest event.
    positions: HashMap<String, (EventPosition, u64)>,
    seen: u64,
    /// How many positions to send in `from`, once the relay has refused a longer list.
    resumed_max: Option<usize>,
    file: Option<PathBuf>,
    filter: String,
    /// The cursor in `FILE.cursor`, if it belongs to the saved positions.
    saved_cursor: Option<String>,
    is_restored: bool,
    is_changed: bool,
}

impl FollowedSessions {
    /// Loads the positions from `file`. A missing or empty file means that this is the first run.
    pub(super) fn load(file: Option<PathBuf>, filter: &str) -> io::Result<Self> {
        let saved = file.as_deref().map(load_positions).transpose()?.flatten();
        let filter = filter.to_owned();
        let mut this = Self { file, filter, is_restored: saved.is_some(), is_changed: true, ..Self::default() };
        saved.iter().flatten().for_each(|saved| this.advance_position(&saved.session, saved.position()));
        if this.is_restored {
            this.saved_cursor = this.load_cursor();
        }
        Ok(this)
    }

    fn load_cursor(&self) -> Option<String> {
        let file = File::open(path_with_suffix(self.file.as_ref()?, ".cursor")).ok()?;
        let saved: SavedCursor =
            simd_json::from_slice(&mut text_encoding::read_and_decode(file, FILE_BYTES_MAX).ok()?.into_bytes()).ok()?;
        (saved.valid_for == self.hash_filter_and_positions(&simd_json::to_string(&self.all_positions()).ok()?))
            .then_some(saved.cursor)
    }

    fn hash_filter_and_positions(&self, positions: &str) -> String {
        format!("{:032x}", SipHasher::new().hash(format!("{}{positions}", self.filter).as_bytes()).as_u128())
    }

    pub(super) fn saved_cursor(&self) -> Option<&str> {
        self.saved_cursor.as_deref()
    }

    /// Returns whether an earlier run wrote the file, even if that run saw no session.
    pub(super) fn was_loaded_from_file(&self) -> bool {
        self.is_restored
    }

    /// Records that `session` was followed up to `position`.
    pub(super) fn advance_position(&mut self, session: &str, position: EventPosition) {
        let session = &*session_key(session);
        self.seen += 1;
        self.is_changed = true;
        if let Some((highest, seen)) = self.positions.get_mut(session) {
            *highest = position.max(*highest);
            *seen = self.seen;
            return;
        }
        if self.positions.len() >= SESSIONS_MAX {
            self.evict_older_half();
        }
        self.positions.insert(session.to_owned(), (position, self.seen));
    }

    fn evict_older_half(&mut self) {
        let mut seen: Vec<u64> = self.positions.values().map(|(_, seen)| *seen).collect();
        let middle = seen.len() / 2;
        let (_, median, _) = seen.select_nth_unstable(middle);
        self.positions.retain(|_, (_, seen)| *seen >= *median);
    }

    pub(super) fn count(&self) -> usize {
        self.positions.len()
    }

    /// Returns the session's highest position.
    pub(super) fn position(&self, session: &str) -> Option<EventPosition> {
        self.positions.get(&*session_key(session)).map(|(position, _)| *position)
    }

    /// Returns every position, the least recently active session first.
    pub(super) fn all_positions(&self) -> Vec<SavedPosition> {
        let mut all: Vec<_> = self.positions.iter().collect();
        all.sort_unstable_by_key(|(_, (_, seen))| *seen);
        all.into_iter()
            .map(|(session, (position, _))| SavedPosition {
                session: session.clone(),
                epoch: position.epoch,
                seq: position.seq,
            })
            .collect()
    }

    /// Returns the positions to send in `from`: those of the most recently active sessions whose names can be sent.
    pub(super) fn resume_positions(&self) -> Vec<SavedPosition> {
        let mut all = self.all_positions();
        all.retain(|known| !known.session.is_empty() && !known.session.starts_with(SUBSTITUTE));
        all.split_off(all.len().saturating_sub(self.resumed_max.unwrap_or(usize::MAX)))
    }

    /// Halves the number of positions sent in `from`. Returns false if none was being sent.
    pub(super) fn halve_resume_positions(&mut self) -> bool {
        let count = self.resume_positions().len();
        self.resumed_max = Some(count / 2);
        count > 0
    }

    /// Writes the files, if there are any and they have changed. `cursor` must cover every event that was printed.
    pub(super) fn save(&mut self, cursor: Option<&str>) -> io::Result<()> {
        let has_moved = cursor.is_some() && cursor != self.saved_cursor.as_deref();
        let Some(file) = self.file.as_ref().filter(|_| self.is_changed || has_moved) else { return Ok(()) };
        let json = simd_json::to_string(&self.all_positions()).map_err(io::Error::other)?;
        if let Some(cursor) = cursor {
            let saved = SavedCursor { cursor: cursor.to_owned(), valid_for: self.hash_filter_and_positions(&json) };
            replace_file(&path_with_suffix(file, ".cursor"), simd_json::to_string(&saved).map_err(io::Error::other)?)?;
        }
        if self.is_changed {
            replace_file(file, json)?;
        }
        self.is_changed = false;
        self.saved_cursor = cursor.map(str::to_owned);
        Ok(())
    }
}

fn path_with_suffix(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn replace_file(file: &Path, json: String) -> io::Result<()> {
    replace_atomically(file, json + "\n", FileKind::Progress).map_err(|error| progress_error(file, &error))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_sessions_keep_their_highest_position() {
        let mut sessions = FollowedSessions::default();
        for seq in 0..=SESSIONS_MAX as u64 {
            sessions.advance_position(&format!("s{seq}"), EventPosition { epoch: 0, seq });
            sessions.advance_position("always", EventPosition { epoch: 1, seq: 7 - seq.min(7) });
        }
        assert!(sessions.count() <= SESSIONS_MAX);
        assert_eq!(sessions.position("always"), Some(EventPosition { epoch: 1, seq: 7 }));
        assert_eq!(sessions.position("s0"), None);
        assert!(sessions.position(&format!("s{SESSIONS_MAX}")).is_some());
    }
}
