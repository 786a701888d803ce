//! Keeps the history from filling its file system.
//!
//! Removing events takes space before it frees any, because every change passes through the write-ahead log. New events
//! are therefore refused while there is still space to copy the log into the database and to drop a segment.
//!
//! With the default limits, that keeps the last 36 to 56 MiB of the disk free. If another program takes that space,
//! expiry and erasure fail too. Events are not removed early to free space, and are accepted again as soon as space is
//! free.

use super::rows::{HistoryError, HistoryResult};
use super::{HISTORY_FILE, HistoryDatabase, LOG_FILE, RetentionLimits};

/// The most that one step of indexing, sweeping or shrinking writes.
const STEP_BYTES: u64 = 4 << 20;
/// Space for the pages that every commit rewrites.
const COMMIT_BYTES: u64 = 256 << 10;

/// The files that count toward the size limit.
pub(crate) const SIZED_FILES: [&str; 2] = [HISTORY_FILE, LOG_FILE];

impl RetentionLimits {
    /// Returns the disk space with which a history of the full size still accepts events.
    ///
    /// With the default limit, that is 68 MiB extra. `server/preflight.rs` warns if the disk has less, and suggests
    /// a limit that fits. It counts the history's own files as free space, and does not allow for the growth of other
    /// files.
    pub(crate) fn required_disk_bytes(self) -> u64 {
        self.bytes + 2 * self.wal_checkpoint_bytes() + self.removal_bytes().min(self.bytes) + COMMIT_BYTES
    }

    /// Returns the most that one removal writes. Dropping a segment logs all of its pages, which can be half empty.
    fn removal_bytes(self) -> u64 {
        2 * self.target_segment_bytes() + STEP_BYTES
    }
}

impl HistoryDatabase {
    /// Returns whether `bytes` of events can be written without using the space that removals need.
    pub(crate) fn has_disk_space(&self, bytes: u64) -> bool {
        self.directory.free_bytes().is_none_or(|free| free >= self.disk_reserve_bytes(bytes))
    }

    /// Returns the free disk space below which a write of `bytes` of events is refused.
    pub(crate) fn disk_reserve_bytes(&self, bytes: u64) -> u64 {
        let log = self.directory.file_bytes(LOG_FILE);
        let file = self.directory.file_bytes(HISTORY_FILE);
        let removal = self.limits.removal_bytes().min(file + log + bytes);
        log + 2 * bytes + removal + COMMIT_BYTES
    }

    /// Returns by how much the database file can grow before events are refused, if the disk's free space is known.
    pub(super) fn spare_disk_bytes(&self) -> Option<u64> {
        // The log may grow to its full size too.
        let reserved = self.limits.required_disk_bytes() - self.limits.bytes;
        Some(self.directory.free_bytes()?.saturating_sub(reserved + 2 * self.limits.wal_checkpoint_bytes()))
    }

    /// Empties the write-ahead log if space is short. A failure shows in the write that follows.
    pub(super) fn truncate_wal_if_disk_low(&mut self) {
        if !self.has_disk_space(0) {
            let _still_short = self.truncate_wal();
        }
    }

    /// Frees space for `bytes` of events by returning unused space to the file system. Fails if that is not enough.
    pub(crate) fn ensure_disk_space(&mut self, bytes: u64) -> HistoryResult<()> {
        while !self.has_disk_space(bytes) {
            // The steps below would otherwise continue a removal that was rolled back.
            self.reload_if_stale()?;
            self.truncate_wal()?;
            if !self.has_disk_space(bytes)
                && !self.vacuum(0)?
                && !self.delete_expired()?
                && !self.run_partial_eviction_step()?
            {
                return Err(HistoryError::new("the disk is nearly full"));
            }
        }
        Ok(())
    }
}
