//! Limits the log's bytes per second, so that a client cannot fill a disk by causing errors.
//!
//! Each level has its own limit, so a flood at one level cannot hide the others. The number of dropped lines is
//! reported before the level's next line.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use tracing::Level;

use crate::base::shared_token_bucket::SharedTokenBucket;
use crate::base::time::{Now, whole_ms};
use crate::limits::{LOG_BURST_BYTES, LOG_BYTES_PER_SECOND};

/// One for each level, and one for the audit target. Only allowed commands have that target, so a flood of refused ones
/// cannot hide them.
static LIMITERS: LazyLock<[LogRateLimiter; 6]> = LazyLock::new(|| std::array::from_fn(|_| LogRateLimiter::new()));

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

#[derive(Debug)]
pub(super) struct LogRateLimiter {
    bytes: SharedTokenBucket,
    /// Lines dropped since the last admitted one.
    gap: AtomicU64,
    left_out: AtomicU64,
}

/// Returns the limiter of the audit target, or else that of the level.
pub(super) fn limiter_for_level_or_audit(level: Level, is_audit: bool) -> &'static LogRateLimiter {
    let [error, warn, info, debug, trace, audit] = &*LIMITERS;
    match level {
        _ if is_audit => audit,
        Level::ERROR => error,
        Level::WARN => warn,
        Level::INFO => info,
        Level::DEBUG => debug,
        Level::TRACE => trace,
    }
}

/// Returns the lines dropped at all levels.
pub(super) fn dropped_lines() -> u64 {
    LIMITERS.iter().map(|limiter| limiter.left_out.load(Ordering::Relaxed)).sum()
}

pub(super) fn now() -> Now {
    Now(whole_ms(STARTED.elapsed()))
}

impl LogRateLimiter {
    fn new() -> Self {
        let bytes = SharedTokenBucket::new(LOG_BYTES_PER_SECOND, LOG_BURST_BYTES);
        Self { bytes, gap: AtomicU64::new(0), left_out: AtomicU64::new(0) }
    }

    /// Admits a line and returns how many were dropped just before it, or returns `None` to drop it.
    pub(super) fn try_admit_line(&self, bytes: usize, now: Now) -> Option<u64> {
        self.bytes.refill(now);
        if self.bytes.is_empty() {
            self.gap.fetch_add(1, Ordering::Relaxed);
            self.left_out.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        self.bytes.take(bytes);
        Some(self.gap.swap(0, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_rate_limited_and_the_next_line_reports_the_gap() {
        let limiter = LogRateLimiter::new();
        let line = 128;
        let written = (0..1_000_000).filter_map(|_| limiter.try_admit_line(line, Now(0))).count();
        assert_eq!(written, LOG_BURST_BYTES / line);
        // One second refills the bucket by its rate, and the first line reports the gap.
        let later: Vec<u64> = (0..1_000).filter_map(|_| limiter.try_admit_line(line, Now(1000))).collect();
        assert_eq!(later.len() as u64, LOG_BYTES_PER_SECOND / line as u64);
        assert_eq!(later.first(), Some(&(1_000_000 - written as u64)));
        assert!(later.iter().skip(1).all(|gap| *gap == 0));
    }
}
