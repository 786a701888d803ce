//! A rate limit that all cores share and that a reload can change.
//!
//! Rates count the events on `/events`, `/aep/events` and `/socket`, except commands on `/socket`. A new rate also
//! applies to open connections. A batch above the burst of one second is accepted, but delays later events: at 10 per
//! second, a client that sends 50 must then wait about 4 seconds. Meanwhile, a POST gets 429 with `Retry-After`. If a
//! WebSocket disconnects while its event is delayed, the relay discards the event and logs a warning.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::time::{Deadline, Now};

const NANOS_PER_MS: u64 = 1_000_000;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Limits events or bytes per second, with a burst of one second. The default is unlimited.
///
/// Unlike `SharedTokenBucket`, it checks and charges in one atomic step and loses no fractions at low rates.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    /// 0 if the rate is unlimited.
    per_second: AtomicU64,
    /// The time at which the units charged so far will have been absorbed at the configured rate, in nanoseconds on
    /// the clock of [`Now`].
    paid_at: AtomicU64,
}

impl RateLimiter {
    pub(super) fn limit(&self) -> Option<u64> {
        Some(self.per_second.load(Ordering::Relaxed)).filter(|limit| *limit > 0)
    }

    /// Sets the limit. A changed limit begins with a full burst.
    pub(super) fn set_limit(&self, per_second: Option<usize>) {
        let per_second = per_second.unwrap_or(0) as u64;
        if self.per_second.swap(per_second, Ordering::Relaxed) != per_second {
            self.paid_at.store(0, Ordering::Relaxed);
        }
    }

    /// Returns when to try again, unless at least one unit is allowed now.
    pub(super) fn blocked_until(&self, now: Now) -> Option<Deadline> {
        Some(next_allowed_time(self.limit()?, self.paid_at.load(Ordering::Relaxed))).filter(|at| !at.is_due(now))
    }

    /// Charges all `units` if at least one is allowed. Otherwise returns when to try again.
    pub(super) fn try_charge(&self, units: usize, now: Now) -> Result<(), Deadline> {
        let Some(limit) = self.limit() else { return Ok(()) };
        let charge = |paid_at| {
            next_allowed_time(limit, paid_at)
                .is_due(now)
                .then(|| debt_end_time_after_charge(limit, paid_at, units, now))
        };
        let charged = self.paid_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, charge);
        charged.map(drop).map_err(|paid_at| next_allowed_time(limit, paid_at))
    }

    /// Charges `units` unconditionally. Returns the time until which they must wait, or `None` if they may proceed.
    pub(super) fn charge(&self, units: usize, now: Now) -> Option<Deadline> {
        let limit = self.limit()?;
        let charge = |paid_at| Some(debt_end_time_after_charge(limit, paid_at, units, now));
        let (Ok(before) | Err(before)) = self.paid_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, charge);
        Some(next_allowed_time(limit, before)).filter(|at| !at.is_due(now))
    }

    /// Returns whether the whole burst is available again, as in a new limiter.
    pub(super) fn has_full_burst(&self, now: Now) -> bool {
        self.paid_at.load(Ordering::Relaxed) <= now.0 * NANOS_PER_MS
    }
}

fn debt_end_time_after_charge(limit: u64, paid_at: u64, units: usize, now: Now) -> u64 {
    paid_at.max(now.0 * NANOS_PER_MS).saturating_add(NANOS_PER_SECOND.saturating_mul(units as u64) / limit)
}

fn next_allowed_time(limit: u64, paid_at: u64) -> Deadline {
    Deadline(paid_at.saturating_sub(NANOS_PER_SECOND - NANOS_PER_SECOND / limit).div_ceil(NANOS_PER_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter_with_rate(per_second: usize) -> RateLimiter {
        let rate = RateLimiter::default();
        rate.set_limit(Some(per_second));
        rate
    }

    #[test]
    fn a_busy_client_gets_one_burst_and_then_the_exact_rate() {
        for per_second in [1, 7, 1500] {
            let rate = limiter_with_rate(per_second);
            let taken_at = |ms| (0..).take_while(|_| rate.try_charge(1, Now(ms)).is_ok()).count();
            assert_eq!(taken_at(0), per_second);
            assert_eq!((1..=10_000).map(taken_at).sum::<usize>(), 10 * per_second);
        }
    }

    #[test]
    fn a_batch_above_the_burst_delays_later_events() {
        let rate = limiter_with_rate(10);
        assert_eq!(rate.try_charge(50, Now(1000)), Ok(()));
        assert_eq!(rate.try_charge(1, Now(1000)), Err(Deadline(5100)));
        assert_eq!([rate.charge(1, Now(5100)), rate.charge(1, Now(5100))], [None, Some(Deadline(5200))]);
        assert!(!rate.has_full_burst(Now(6199)) && rate.has_full_burst(Now(6200)));
    }

    #[test]
    fn only_a_changed_limit_restores_the_burst() {
        let rate = limiter_with_rate(10);
        rate.charge(50, Now(0));
        rate.set_limit(Some(10));
        assert_eq!(rate.blocked_until(Now(0)), Some(Deadline(4100)));
        rate.set_limit(Some(20));
        assert_eq!(rate.blocked_until(Now(0)), None);
    }
}
