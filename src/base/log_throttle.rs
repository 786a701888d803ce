//! Limits a frequent log message to one line a minute.
//!
//! The first occurrence is logged at once. Later lines report the number of occurrences. Threads can share a throttle.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::time::Now;

const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    /// The occurrences since the last line.
    times: AtomicU64,
    /// The earliest time of the next line, in milliseconds.
    next: AtomicU64,
}

impl LogThrottle {
    /// Counts an occurrence. If a line is due, returns the occurrences since the last line, at least 1.
    pub(crate) fn record_and_count_if_due(&self, now: Now) -> Option<u64> {
        self.times.fetch_add(1, Ordering::Relaxed);
        let next = self.next.load(Ordering::Relaxed);
        let is_mine = next <= now.0
            && self.next.compare_exchange(next, now.after(INTERVAL).0, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        is_mine.then(|| self.times.swap(0, Ordering::Relaxed).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_at_once_and_then_once_a_minute() {
        let throttle = LogThrottle::default();
        assert_eq!(throttle.record_and_count_if_due(Now(5)), Some(1));
        assert_eq!([6, 30_000, 60_004].map(|at| throttle.record_and_count_if_due(Now(at))), [None; 3]);
        assert_eq!(throttle.record_and_count_if_due(Now(60_005)), Some(4));
        assert_eq!(throttle.record_and_count_if_due(Now(60_006)), None);
    }
}
