//! Remembers the highest position that `pub --type` has used in each session, for a relay that has forgotten it.
//!
//! Each session has a file in the user's state directory, named after the hash of its name. The relay's URL plays no
//! part, because one relay can have several. The caller holds the session's lock (`next_seq.rs`).

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use simd_json::json;
use simd_json::prelude::Writable;

use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::event_attributes::EventPosition;
use crate::client::print_notice;
use crate::client::user_files::{create_directory, directory_from_env_or_home, read_text};
use crate::wire::json::value_at;

/// Maximum number of sessions. Above it, the one that was written longest ago is forgotten.
const SESSIONS_MAX: usize = 2000;

/// A session's file, and the position that it held when it was loaded.
pub(super) struct RememberedPosition {
    /// `None` if the user has no home directory.
    path: Option<PathBuf>,
    loaded: Option<EventPosition>,
}

impl RememberedPosition {
    /// Reads a session's position. An unreadable or damaged file counts as missing.
    pub(super) fn load(session: &str) -> Self {
        let name: String = Sha256::digest(session).iter().take(16).map(|byte| format!("{byte:02x}")).collect();
        let directory = directory_from_env_or_home("XDG_STATE_HOME", ".local/state").ok();
        let path = directory.map(|directory| directory.join("aep-relay/positions").join(name));

        let text = path.as_deref().and_then(|path| read_text(path).ok()?);
        let loaded = text.and_then(|text| EventPosition::read(value_at(&text, 0)?));
        Self { path, loaded }
    }

    pub(super) const fn position(&self) -> Option<EventPosition> {
        self.loaded
    }

    /// Saves `position` unless a higher one was loaded. A failure causes only a warning.
    pub(super) fn advance(&self, position: EventPosition) {
        if let Err(error) = self.save(self.loaded.max(Some(position))) {
            print_notice(&format!(
                "warning: cannot remember the session's position, so a relay's restart may reset it: {error}; set \
                 XDG_STATE_HOME to a writable directory"
            ));
        }
    }

    /// Takes [`Self::advance`] back.
    pub(super) fn restore(&self) {
        let _only_skips_a_number = self.save(self.loaded);
    }

    fn save(&self, position: Option<EventPosition>) -> Result<(), Box<dyn Error>> {
        let path = self.path.as_deref().ok_or("there is no home directory")?;
        let Some(EventPosition { epoch, seq }) = position else { return Ok(fs::remove_file(path)?) };

        if self.loaded.is_none()
            && let Some(directory) = path.parent()
        {
            create_directory(directory)?;
            remove_oldest_files(directory, SESSIONS_MAX - 1)?;
        }
        Ok(replace_atomically(path, json!({"epoch": epoch, "seq": seq}).encode(), FileKind::PrivateProgress)?)
    }
}

/// Removes all but the `kept` most recently written files.
fn remove_oldest_files(directory: &Path, kept: usize) -> Result<(), Box<dyn Error>> {
    let mut files: Vec<_> = fs::read_dir(directory)?.flatten().collect();
    if files.len() > kept {
        files.sort_by_cached_key(|file| file.metadata().and_then(|metadata| metadata.modified()).ok());
        for file in &files[..files.len() - kept] {
            let _another_process_may_be_first = fs::remove_file(file.path());
        }
    }
    Ok(())
}
