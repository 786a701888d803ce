//! Watches the certificate, key and token files, and applies their new content without a signal.
//!
//! The thread polls, because file notifications miss network file systems and swapped symbolic links.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

use super::reload::ConfigReloader;
use crate::engine::spawn;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Changed files are read once they have stayed the same for this many polls, so that their writer can finish.
/// Refused files are read again at the same interval, because a certificate can become valid without changing.
const SETTLE_POLLS: u32 = 2;

/// Starts the thread if any setting comes from a file. Dropping the result ends the thread.
pub(super) fn start(reloader: &Arc<ConfigReloader>) -> io::Result<Option<Sender<()>>> {
    let config = reloader.config();
    if !config.has_files() || config.command.is_some() {
        return Ok(None);
    }
    let ((stop, stopped), reloader) = (bounded(0), Arc::clone(reloader));
    spawn("renewal", move || {
        let (mut seen, mut quiet_polls, mut refusal) = (Vec::new(), 0, None);
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let config = reloader.config();
            let stamps = config.stamps_now();
            if stamps != seen {
                (seen, quiet_polls, refusal) = (stamps, 0, None);
            } else if stamps != config.stamps_read() {
                quiet_polls += 1;
                if quiet_polls == SETTLE_POLLS {
                    quiet_polls = 0;
                    refusal = reloader.renew(&stamps, refusal.as_ref()).err();
                }
            }
        }
    })?;
    Ok(Some(stop))
}
