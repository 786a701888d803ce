//! Timestamps for protocols.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::base::time::{Now, whole_ms};

/// The monotonic and wall-clock time of an event loop iteration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    /// Monotonic time, for timeouts.
    pub now: Now,
    /// Wall-clock time, for timestamps.
    pub time: SystemTime,
}

/// Returns the milliseconds since the Unix epoch, or 0 for an earlier time.
#[must_use]
pub(crate) fn unix_millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, whole_ms)
}

/// Formats milliseconds since the Unix epoch as an RFC 3339 timestamp.
#[must_use]
pub(crate) fn format_rfc3339(milliseconds: u64) -> String {
    // RFC 3339 cannot represent years after 9999.
    let time = Duration::from_millis(milliseconds.min(253_402_300_799_999));
    humantime::format_rfc3339_millis(UNIX_EPOCH + time).to_string()
}
