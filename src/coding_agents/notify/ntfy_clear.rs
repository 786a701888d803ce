//! Clears an ntfy message from the phone once all of its questions have closed.
//!
//! This has its own thread, so that a slow or failing request cannot delay a message. ntfy counts these requests
//! against the same rate limit as messages, so they are spaced out, and none is made while a message is due.
//!
//! Only a message that has nothing but questions is cleared. A question that never closes stops counting when the
//! tracker forgets it: a day after it expired or began, or at `--max-age` if that is later.

use std::collections::HashSet;
use std::io;
use std::sync::PoisonError;
use std::thread;
use std::time::Duration;

use super::destination::Destination;
use super::{IDLE_WAIT, MESSAGE_INTERVAL, Notifier};
use crate::client::print_notice;
use crate::ops::clock::now_ms;

/// The delay after a failure doubles up to this.
const RETRY_MAX: Duration = Duration::from_secs(300);

/// Clears messages as their questions close. Returns only if the state cannot be saved.
pub(super) fn run(notifier: &Notifier, destination: &Destination) -> io::Result<()> {
    let mut pause = MESSAGE_INTERVAL;
    let mut logged = None;

    loop {
        let id = wait_for_clearable_message(notifier);
        let (failure, may_retry) = match destination.clear_ntfy_message(&id) {
            Ok(200..=299) => (None, false),
            Ok(404) => (Some("ntfy answered with status 404; it must be version 2.16 or later".to_owned()), false),
            Ok(status) => (Some(format!("ntfy answered with status {status}")), matches!(status, 408 | 429 | 500..)),
            Err(why) => (Some(why), true),
        };

        if let Some(why) = &failure
            && failure != logged
        {
            print_notice(&format!("cannot clear the message of a closed question: {why}"));
        }
        logged = failure;

        if !may_retry {
            let progress = &mut *notifier.lock_progress();
            progress.state.remove_uncleared_message(&id);
            progress.state.save(progress.tracker.alerts())?;
            pause = MESSAGE_INTERVAL;
        }

        thread::sleep(pause);
        pause = if may_retry { RETRY_MAX.min(pause * 2) } else { pause };
    }
}

/// Waits until no message is due, and returns the id of the newest message that has no open question.
fn wait_for_clearable_message(notifier: &Notifier) -> String {
    let mut progress = notifier.lock_progress();
    loop {
        let now = now_ms();
        let tracker = &progress.tracker;
        let uncleared = progress.state.uncleared_message_ids();
        if !uncleared.is_empty() && tracker.unreported_alerts(now).all(|alert| alert.due_ms > now) {
            let open: HashSet<&str> = tracker.alerts().iter().map(|alert| alert.message_id.as_str()).collect();
            if let Some(id) = uncleared.iter().rfind(|id| !open.contains(id.as_str())) {
                return id.clone();
            }
        }
        progress = notifier.changed.wait_timeout(progress, IDLE_WAIT).unwrap_or_else(PoisonError::into_inner).0;
    }
}
