//! The size and age limits of `history.db`, and how they are divided.
//!
//! The size limit covers the database and its write-ahead log. The files can exceed it by the requests that are being
//! written, and while a backup or another program reads the database.
//!
//! A lowered limit applies from the next start, or up to an hour later if the start looks like a clock jump. Stored
//! events are still removed in steps of the old size. Some can stay until the new age limit has passed since the
//! restart. A step that exceeds the new size limit is removed whole when the next event arrives.

use std::time::Duration;

/// A segment takes this share of the size limit or of the age limit, whichever it reaches first.
const SEGMENTS: u64 = 64;
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
const SEGMENT_BYTES_MAX: u64 = 32 << 20;
/// Space for the lock file and the index of the write-ahead log.
const SMALL_FILES_BYTES: u64 = 64 << 10;
const LOG_BYTES_MAX: u64 = 16 << 20;
const TOMBSTONE_BYTES_MAX: u64 = 16 << 20;
/// About how many bytes one step of maintenance rewrites.
pub(super) const STEP_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 256 << 10 };

/// `AEP_HISTORY_BYTES` and `AEP_HISTORY_AGE`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionLimits {
    pub(crate) bytes: u64,
    pub(crate) age: Duration,
}

impl RetentionLimits {
    /// Returns the size at which the write-ahead log is copied into the database. Its file may be twice as large.
    pub(super) fn wal_checkpoint_bytes(self) -> u64 {
        (self.bytes / 16).min(LOG_BYTES_MAX)
    }

    pub(super) fn target_segment_bytes(self) -> u64 {
        (self.bytes / SEGMENTS).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)
    }

    /// Returns the bytes that the database file may have. The rest is for the log, which a commit can overfill.
    pub(super) fn file_bytes_max(self) -> u64 {
        self.bytes.saturating_sub(2 * self.wal_checkpoint_bytes() + self.target_segment_bytes() + SMALL_FILES_BYTES)
    }

    /// Returns the bytes in use above which a segment is dropped. The rest is left for the next commits.
    pub(super) fn used_bytes_max(self) -> u64 {
        self.file_bytes_max().saturating_sub(self.target_segment_bytes())
    }

    /// Returns the erased bytes from which a segment is thinned to reuse their space. Thinning copies the rest of the
    /// segment, so a lower number would let small erasures cause more work than publishers wait for.
    pub(super) fn reused_erased_bytes_min(self) -> u64 {
        self.target_segment_bytes() / 32
    }

    /// Returns the bytes of tombstones above which the oldest are dropped.
    pub(super) fn tombstone_bytes_max(self) -> u64 {
        (self.bytes / 32).min(TOMBSTONE_BYTES_MAX)
    }

    /// Returns for how long a segment takes events.
    pub(super) fn segment_duration_ms(self) -> u64 {
        (self.max_age_ms() / SEGMENTS).max(1)
    }

    pub(super) fn max_age_ms(self) -> u64 {
        u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX)
    }
}
