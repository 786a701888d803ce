//! Estimates a recent rate in 8 bytes, as a moving average that needs no timer.

use crate::base::time::Now;

/// Each second weighs this much less than the next one.
const DECAY: f32 = 0.75;
/// The total weight of all seconds before the current one.
const PAST_SECONDS: f32 = DECAY / (1.0 - DECAY);
/// The rate is 0 once nothing has been counted for this many seconds.
const IDLE_SECONDS: u32 = 10;

/// A count in which older seconds weigh less.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RecentRate {
    /// The second in which `weighted_count` last grew.
    second: u32,
    weighted_count: f32,
}

#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "an estimate")]
impl RecentRate {
    #[inline]
    pub(crate) fn add(&mut self, count: u64, now: Now) {
        let second = (now.0 / 1000) as u32;
        if second > self.second {
            self.weighted_count = self.weighted_count_at(second);
            self.second = second;
        }

        self.weighted_count += count as f32;
    }

    /// Returns the rate, which is at least 1 if anything was counted recently.
    pub(crate) fn per_second(self, now: Now) -> u64 {
        let count = self.weighted_count_at((now.0 / 1000) as u32);
        let seconds = PAST_SECONDS + (now.0 % 1000) as f32 / 1000.0;

        ((count / seconds).round() as u64).max(u64::from(count > 0.0))
    }

    fn weighted_count_at(self, second: u32) -> f32 {
        match second.saturating_sub(self.second) {
            IDLE_SECONDS.. => 0.0,
            elapsed => (0..elapsed).fold(self.weighted_count, |count, _| count * DECAY),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_rate_is_reported_at_any_moment_of_a_second() {
        for per_ms in [1, 1000, 1_000_000] {
            let mut rate = RecentRate::default();
            for ms in 0..40_000 {
                let error = rate.per_second(Now(ms)).abs_diff(1000 * per_ms);
                assert!(ms < 20_000 || error <= 10 * per_ms, "{per_ms} per ms at {ms} ms: off by {error}");
                rate.add(per_ms, Now(ms));
            }
        }
    }

    #[test]
    fn a_burst_fades_and_is_forgotten_after_ten_seconds() {
        let mut rate = RecentRate::default();
        rate.add(1200, Now(5000));
        assert_eq!([5000, 6000, 14_000, 15_000].map(|ms| rate.per_second(Now(ms))), [400, 300, 30, 0]);

        rate.add(1, Now(15_000));
        assert_eq!([15_000, 24_999, 25_000].map(|ms| rate.per_second(Now(ms))), [1, 1, 0]);
    }
}
