//! Lets a second thread write the history's write-ahead log to the disk while it grows.
//!
//! Every event waits for the history thread, which syncs once a second. A second of single commits is several megabytes
//! of log, and writing all that at once would stall delivery for tens of milliseconds. Durability does not depend on
//! the second thread: it only leaves the history thread's own sync little to write.

use crossbeam_channel::{Sender, bounded};

use crate::store::history::PAGE_BYTES;

/// The growth of the log after which it is written. A disk takes about a millisecond for this much.
const STEP_BYTES: u64 = 512 << 10;

/// The history thread's link to the second thread.
#[derive(Debug)]
pub(super) struct LogWriteback {
    requests: Sender<()>,
    /// About how much the log has grown since the last request.
    new_bytes: u64,
}

impl LogWriteback {
    /// Returns the link and the second thread's function, which calls `sync` for each request until the link is
    /// dropped.
    pub(super) fn new(sync: impl Fn()) -> (Self, impl FnOnce()) {
        let (requests, received) = bounded(1);
        (Self { requests, new_bytes: 0 }, move || received.iter().for_each(|()| sync()))
    }

    /// Counts a commit with `bytes` of events. Never blocks.
    pub(super) fn on_commit(&mut self, bytes: u64) {
        // A commit also logs the page that the previous one left partly filled.
        self.new_bytes += PAGE_BYTES + bytes;
        if self.new_bytes >= STEP_BYTES {
            self.new_bytes = 0;
            // A request that still waits covers this one.
            let _is_waiting = self.requests.try_send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn count_syncs_after_commits(commits: u64, bytes: u64) -> usize {
        let syncs = Cell::new(0);
        let (mut link, run) = LogWriteback::new(|| syncs.set(syncs.get() + 1));
        (0..commits).for_each(|_| link.on_commit(bytes));
        drop(link);
        run();
        syncs.get()
    }

    #[test]
    fn the_wal_is_synced_after_many_small_commits_or_one_large_one() {
        assert_eq!(count_syncs_after_commits(10, 300), 0);
        assert_eq!(count_syncs_after_commits(100, 300), 1);
        assert_eq!(count_syncs_after_commits(1, STEP_BYTES), 1);
    }

    #[test]
    fn a_slow_disk_neither_blocks_commits_nor_piles_up_sync_requests() {
        assert_eq!(count_syncs_after_commits(1000, STEP_BYTES), 1);
    }
}
