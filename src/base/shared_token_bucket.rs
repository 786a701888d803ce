//! A token bucket that threads can share. `token_bucket.rs` has the single-threaded one.
//!
//! The bucket never holds more than its burst. It can be overdrawn, and a refill pays the debt first.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::base::time::{Deadline, Now};

#[derive(Debug)]
pub(crate) struct SharedTokenBucket {
    per_second: u64,
    burst: i64,
    /// Negative when overdrawn.
    tokens: AtomicI64,
    refilled: AtomicU64,
}

impl SharedTokenBucket {
    /// Creates a full bucket of `burst` tokens.
    #[must_use]
    pub(crate) fn new(per_second: u64, burst: usize) -> Self {
        let burst = signed_token_count(burst);
        Self { per_second, burst, tokens: AtomicI64::new(burst), refilled: AtomicU64::new(0) }
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.load(Ordering::Relaxed) <= 0
    }

    /// Returns the number of overdrawn tokens.
    #[must_use]
    pub(crate) fn debt(&self) -> u64 {
        self.tokens.load(Ordering::Relaxed).min(0).unsigned_abs()
    }

    /// Returns when the debt will be at most `owed_max`, if no more tokens are taken. For 0, returns when a token will
    /// be available.
    #[must_use]
    pub(crate) fn time_when_debt_falls_to(&self, owed_max: u64) -> Deadline {
        let wanted = if owed_max == 0 { 1 } else { -i64::try_from(owed_max).unwrap_or(i64::MAX) };
        let missing = wanted.saturating_sub(self.tokens.load(Ordering::Relaxed)).max(0).unsigned_abs();
        let wait_ms = missing.saturating_mul(1000).div_ceil(self.per_second.max(1));
        Deadline(self.refilled.load(Ordering::Relaxed).saturating_add(wait_ms))
    }

    /// Takes tokens, even if that overdraws the bucket.
    pub(crate) fn take(&self, count: usize) {
        self.tokens.fetch_sub(signed_token_count(count), Ordering::Relaxed);
    }

    /// Adds the tokens earned since the last refill by any thread.
    pub(crate) fn refill(&self, now: Now) {
        let before = self.refilled.load(Ordering::Relaxed);
        let due = now.0.saturating_sub(before).saturating_mul(self.per_second) / 1000;
        if due == 0 || self.refilled.compare_exchange(before, now.0, Ordering::Relaxed, Ordering::Relaxed).is_err() {
            return;
        }
        let due = i64::try_from(due).unwrap_or(i64::MAX);
        let more = |left: i64| Some(left.saturating_add(due).min(self.burst));
        let _always = self.tokens.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }
}

fn signed_token_count(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refill_pays_the_debt_first_and_stops_at_the_burst() {
        let bucket = SharedTokenBucket::new(1000, 100);
        bucket.take(350);
        bucket.refill(Now(200));
        assert_eq!(bucket.debt(), 50);
        assert_eq!(
            (bucket.time_when_debt_falls_to(20), bucket.time_when_debt_falls_to(0)),
            (Deadline(230), Deadline(251))
        );
        assert!(bucket.is_empty(), "the bucket should still be overdrawn by 50");
        bucket.refill(Now(251));
        assert!(!bucket.is_empty());
        assert_eq!(bucket.debt(), 0);
        bucket.refill(Now(100_000));
        bucket.take(100);
        assert!(bucket.is_empty(), "the bucket must not fill beyond its burst size");
    }

    #[test]
    fn a_refill_too_small_to_count_is_not_lost() {
        let bucket = SharedTokenBucket::new(10, 1);
        bucket.take(1);
        for now in 1..100 {
            bucket.refill(Now(now));
            assert!(bucket.is_empty(), "{now}");
        }
        bucket.refill(Now(100));
        assert!(!bucket.is_empty());
    }
}
