//! Lets events that can wait share a commit.
//!
//! A commit costs several times as much CPU time as an event, and at moderate rates each event would get its own. The
//! history thread therefore pauses while all its requests may wait (`ArchiveRequest::may_wait`). Further such
//! requests do not wake it. After sending any other, an owner wakes the thread through a second channel.
//!
//! This module reads the clock itself, because whole milliseconds are too coarse. The simulation never pauses.
//!
//! A WebSocket's `debug` events may wait, and so may its events under the write delay. A reply that confirms events ends
//! the wait, except for a pong whose events another client's pong has already covered (`websocket/clients.rs`).

use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use super::ArchiveWorker;

/// The longest time from the start of one commit to the start of the next, while an event waits.
pub(crate) const COMMIT_INTERVAL: Duration = Duration::from_millis(2);

/// The history thread's timing of its commits.
#[derive(Debug)]
pub(super) struct CommitPace {
    pub(super) interval: Duration,
    /// When the last commit began.
    pub(super) committed_at: Option<Instant>,
    /// Whether the last commit had several batches that could all wait. The thread then pauses without being woken by
    /// the first request.
    pub(super) expects_more: bool,
    /// May also hold a wake-up for a request that has been handled already. A crossbeam channel would spin before each
    /// pause.
    pub(super) wakeups: Receiver<()>,
}

impl ArchiveWorker {
    /// Sets how long after a commit an event may wait for the next.
    pub(crate) fn set_commit_interval(&mut self, interval: Duration) {
        self.pace.interval = interval;
    }

    pub(super) fn on_commit_started(&mut self) {
        self.pace.committed_at = Some(Instant::now());
    }

    /// Waits until the next commit is due, or a request cannot wait.
    pub(super) fn wait_for_shared_commit(&mut self) {
        let Some(due) = self.pace.committed_at.map(|at| at + self.pace.interval) else { return };
        while self.received.iter().all(|(_, request)| request.may_wait())
            && self.pace.wakeups.recv_timeout(due.saturating_duration_since(Instant::now())).is_ok()
        {
            self.received.extend(self.requests.try_iter());
        }
    }
}
