//! Watches the certificate, key and token files, and applies their new content without a signal.
//!
//! The thread polls, because file notifications miss network file systems and swapped symbolic links. Each group of
//! files has its own timer and its own error, so a file that is missing, invalid or still changing delays no other.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

use super::reload::ConfigReloader;
use crate::engine::spawn;
use crate::ops::config::ReloadError;
use crate::ops::config::watched_files::FileGroup;
use crate::ops::test_timeouts::test_override_or_default;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Changed files are read once they have stayed the same for this many polls, so that their writer can finish.
///
/// A change thus applies after 4 to 6 seconds.
const SETTLE_POLLS: u64 = 2;
/// Refused files are read again, because a certificate can become valid without changing. The interval doubles up to
/// this many polls.
const RETRY_POLLS_MAX: u64 = 8;

/// Files that differ from the versions in use.
struct PendingChange {
    files: FileGroup,
    /// The number of polls for which the files have stayed the same.
    quiet_polls: u64,
    /// Why these files, or an earlier version of them, could not be applied.
    refusal: Option<ReloadError>,
}

impl PendingChange {
    fn is_due(&self) -> bool {
        let polls = self.quiet_polls;
        polls >= SETTLE_POLLS && (polls.is_power_of_two() || polls.is_multiple_of(RETRY_POLLS_MAX))
    }
}

/// Starts the thread if any setting comes from a file. Dropping the result ends the thread.
pub(super) fn start(reloader: &Arc<ConfigReloader>) -> io::Result<Option<Sender<()>>> {
    let config = reloader.config();
    if !config.has_settings_from_files() || config.is_demo() {
        return Ok(None);
    }
    let (stop, stopped) = bounded(0);
    let reloader = Arc::clone(reloader);
    spawn("renewal", move || {
        let mut pending = Vec::new();
        while stopped.recv_timeout(test_override_or_default("RENEWAL_POLL", POLL_INTERVAL))
            == Err(RecvTimeoutError::Timeout)
        {
            pending = track_changes(reloader.config().changed_files(), &pending);
            apply_due_changes(&reloader, &mut pending);
            reloader.set_unusable_files_metric(pending.iter().filter(|change| change.refusal.is_some()).count());
        }
    })?;
    Ok(Some(stop))
}

/// Matches the files that differ now with those of the previous poll.
fn track_changes(changed: Vec<FileGroup>, previous: &[PendingChange]) -> Vec<PendingChange> {
    let by_paths: HashMap<Vec<_>, _> =
        previous.iter().map(|earlier| (earlier.files.paths().collect(), earlier)).collect();

    let change = |files: FileGroup| {
        let earlier = by_paths.get(&files.paths().collect::<Vec<_>>()).copied();
        PendingChange {
            quiet_polls: earlier.filter(|earlier| earlier.files == files).map_or(0, |same| same.quiet_polls + 1),
            refusal: earlier.and_then(|earlier| earlier.refusal.clone()),
            files,
        }
    };
    changed.into_iter().map(change).collect()
}

/// Applies the changes that are due: together if possible, and otherwise one by one.
fn apply_due_changes(reloader: &ConfigReloader, pending: &mut [PendingChange]) {
    let mut due: Vec<_> = pending.iter_mut().filter(|change| change.is_due()).collect();
    if due.len() > 1
        && reloader.reload_changed_files(&due.iter().map(|change| &change.files).collect::<Vec<_>>()).is_ok()
    {
        due.iter_mut().for_each(|change| change.refusal = None);
        return;
    }
    for change in due {
        let refusal =
            reloader.reload_changed_files(&[&change.files]).err().filter(|error| *error != ReloadError::Draining);
        if let Some(error) = &refusal
            && (change.quiet_polls == SETTLE_POLLS || refusal != change.refusal)
        {
            reloader.report_changed_file_reload(&Err(error.clone()));
        }
        change.refusal = refusal;
    }
}
