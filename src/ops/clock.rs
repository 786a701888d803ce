//! The wall clock, for background threads and commands. Cores receive the time from `engine/clock.rs`.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::base::time::whole_ms;

/// Returns the milliseconds since the Unix epoch, or 0 if the clock shows an earlier time.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, whole_ms)
}
