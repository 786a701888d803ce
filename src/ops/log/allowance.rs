//! How much may be logged: each level so many bytes a second, so that no client fills a disk by being refused.
//!
//! Levels have an allowance each, for a flood of one must not hide the others. What is beyond it is left out, counted,
//! and told in front of the next line of that level.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use tracing::Level;

use crate::base::shared_token_bucket::SharedTokenBucket;
use crate::base::time::{Now, whole_ms};
use crate::limits::{LOG_BURST_BYTES, LOG_BYTES_PER_SECOND};

/// One for each level, and one for the audit target.
static ALLOWANCES: LazyLock<[Allowance; 6]> = LazyLock::new(|| std::array::from_fn(|_| Allowance::new()));

/// When this process first logged.
static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// See the module.
#[derive(Debug)]
pub(super) struct Allowance {
    bytes: SharedTokenBucket,
    /// Lines left out since the last that was not.
    gap: AtomicU64,
    left_out: AtomicU64,
}

/// Returns the allowance of the audit target, or else that of the level.
pub(super) fn of(level: Level, is_audit: bool) -> &'static Allowance {
    let [error, warn, info, debug, trace, audit] = &*ALLOWANCES;
    match level {
        _ if is_audit => audit,
        Level::ERROR => error,
        Level::WARN => warn,
        Level::INFO => info,
        Level::DEBUG => debug,
        Level::TRACE => trace,
    }
}

/// Lines of all levels that were left out.
pub(super) fn left_out() -> u64 {
    ALLOWANCES.iter().map(|allowance| allowance.left_out.load(Ordering::Relaxed)).sum()
}

/// By now.
pub(super) fn now() -> Now {
    Now(whole_ms(STARTED.elapsed()))
}

impl Allowance {
    fn new() -> Self {
        let bytes = SharedTokenBucket::new(LOG_BYTES_PER_SECOND, LOG_BURST_BYTES);
        Self { bytes, gap: AtomicU64::new(0), left_out: AtomicU64::new(0) }
    }

    /// Whether a line of so many bytes may be written; if so, how many were left out before it.
    pub(super) fn admit(&self, bytes: usize, now: Now) -> Option<u64> {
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
    fn a_flood_is_cut_to_its_rate_and_what_is_missing_is_told_behind_it() {
        let allowance = Allowance::new();
        let line = 128;
        let written = (0..1_000_000).filter(|_| allowance.admit(line, Now(0)).is_some()).count();
        assert_eq!(written, LOG_BURST_BYTES / line);
        // A second later there is room for what a second allows, and the first line tells of the gap.
        let later: Vec<u64> = (0..1_000).filter_map(|_| allowance.admit(line, Now(1000))).collect();
        assert_eq!(later.len() as u64, LOG_BYTES_PER_SECOND / line as u64);
        assert_eq!(later.first(), Some(&(1_000_000 - written as u64)));
        assert!(later.iter().skip(1).all(|gap| *gap == 0));
    }
}
