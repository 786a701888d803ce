//! Counts a principal's events or bytes, in total and per second.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::mutex::lock;
use crate::base::recent_rate::RecentRate;
use crate::base::time::Now;

/// A total that all cores add to. They take a lock only once a second, to update its rate.
#[derive(Debug, Default)]
pub(super) struct RateCounter {
    total: AtomicU64,
    /// The start of the second after that of `sample`, on the clock of [`Now`].
    next_sample: AtomicU64,
    sample: Mutex<Sample>,
}

/// The total at one time. What has been added since belongs to the same second.
#[derive(Debug, Default)]
struct Sample {
    at: Now,
    total: u64,
    rate: RecentRate,
}

impl RateCounter {
    pub(super) fn add(&self, count: usize, now: Now) {
        if now.0 >= self.next_sample.load(Ordering::Relaxed) {
            self.update_rate(now);
        }

        self.total.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(super) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    pub(super) fn per_second(&self, now: Now) -> u64 {
        self.update_rate(now).per_second(now)
    }

    #[cold]
    fn update_rate(&self, now: Now) -> RecentRate {
        let sample = &mut *lock(&self.sample);
        let total = self.total();
        if total > sample.total {
            sample.rate.add(total - sample.total, sample.at);
        }

        sample.total = total;
        sample.at = sample.at.max(now);
        self.next_sample.store((sample.at.0 + 1).next_multiple_of(1000), Ordering::Relaxed);
        sample.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_does_not_depend_on_how_often_it_is_read_and_ends_with_the_traffic() {
        for is_watched in [false, true] {
            let count = RateCounter::default();
            for ms in (0..30_000).step_by(10) {
                count.add(1, Now(ms));
                if is_watched {
                    count.per_second(Now(ms));
                }
            }

            assert_eq!([30_000, 35_000, 39_000].map(|ms| count.per_second(Now(ms))), [100, 24, 0]);
            assert_eq!(count.total(), 3000);
        }
    }
}
