//! The file of `notify --state`: a cursor, the alerts that the events before it have left, and the messages to clear.
//!
//! The file is replaced atomically, so a killed process leaves either the old or the new version.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::alert::Alert;
use crate::base::text_encoding;
use crate::client::atomic_file::{FileKind, progress_error, replace_atomically};
use crate::client::print_notice;

const VERSION: u32 = 1;
/// A larger file is refused.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of messages that are still to be cleared. Above it, the oldest is left on the phone.
const UNCLEARED_MAX: usize = 1000;
/// How often the file is written if only the cursor moves. An older cursor just repeats events that changed nothing.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct SavedNotifyState<'a> {
    version: u32,
    cursor: String,
    /// The flags that the alerts were selected and worded for.
    settings: String,
    alerts: Cow<'a, [Alert]>,
    #[serde(default)]
    uncleared: Cow<'a, [String]>,
}

pub(super) struct StateFile {
    path: Option<PathBuf>,
    settings: String,
    cursor: Option<String>,
    /// The sequence ids of the ntfy messages that are still to be cleared, oldest first.
    uncleared: Vec<String>,
    saved_at: Option<Instant>,
}

impl StateFile {
    /// Opens the file, and returns its alerts. A missing or empty file means that this is the first run.
    pub(super) fn load(path: Option<PathBuf>, settings: String) -> io::Result<(Self, Vec<Alert>)> {
        let saved = path.as_deref().map(read_saved_state).transpose()?.flatten();
        let mut this = Self { path, settings, cursor: None, uncleared: Vec::new(), saved_at: None };
        let Some(saved) = saved else { return Ok((this, Vec::new())) };
        this.cursor = Some(saved.cursor);
        if saved.settings == this.settings {
            this.uncleared = saved.uncleared.into_owned();
            return Ok((this, saved.alerts.into_owned()));
        }
        let unsent = saved.alerts.iter().filter(|alert| alert.is_unsent()).count();
        if unsent > 0 {
            print_notice(&format!(
                "dropped {unsent} unsent notifications, because they were saved with different flags"
            ));
        }
        Ok((this, Vec::new()))
    }

    pub(super) fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    pub(super) fn uncleared_message_ids(&self) -> &[String] {
        &self.uncleared
    }

    pub(super) fn add_uncleared_message(&mut self, id: &str) {
        if self.uncleared.len() >= UNCLEARED_MAX {
            self.uncleared.remove(0);
        }
        self.uncleared.push(id.to_owned());
    }

    pub(super) fn remove_uncleared_message(&mut self, id: &str) {
        self.uncleared.retain(|known| known != id);
    }

    /// Moves the cursor. Writes the file if `is_urgent`, or if the last write is not recent.
    pub(super) fn advance_cursor(&mut self, cursor: &str, is_urgent: bool, alerts: &[Alert]) -> io::Result<()> {
        self.cursor = Some(cursor.to_owned());
        let is_recent = self.saved_at.is_some_and(|time| time.elapsed() < SAVE_INTERVAL);
        if is_recent && !is_urgent { Ok(()) } else { self.save(alerts) }
    }

    pub(super) fn save(&mut self, alerts: &[Alert]) -> io::Result<()> {
        let (Some(path), Some(cursor)) = (&self.path, self.cursor.clone()) else { return Ok(()) };
        let settings = self.settings.clone();
        let uncleared = self.uncleared.as_slice().into();
        let saved = SavedNotifyState { version: VERSION, cursor, settings, alerts: alerts.into(), uncleared };
        let json = simd_json::to_vec(&saved).map_err(io::Error::other)?;
        replace_atomically(path, json, FileKind::PrivateProgress).map_err(|error| progress_error(path, &error))?;
        self.saved_at = Some(Instant::now());
        Ok(())
    }
}

fn read_saved_state(path: &Path) -> io::Result<Option<SavedNotifyState<'static>>> {
    let failed = |reason: &str| io::Error::other(format!("cannot read the state in {}: {reason}", path.display()));
    match File::open(path).and_then(|file| text_encoding::read_and_decode(file, FILE_BYTES_MAX)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(&error.to_string())),
        Ok(json) if json.is_empty() => {
            print_notice(&format!("{} is empty, as after a power failure; starting without it", path.display()));
            Ok(None)
        }
        Ok(json) => simd_json::from_slice::<SavedNotifyState<'static>>(&mut json.into_bytes())
            .ok()
            .filter(|saved| saved.version == VERSION)
            .map(Some)
            .ok_or_else(|| failed("this version of notify did not write it; delete the file or name a new one")),
    }
}
