//! A single-threaded token bucket. `shared_token_bucket.rs` has the one for several threads.
//!
//! Connections have their own buckets, so a bucket stores only the time at which it will be full. Every call for one
//! bucket must pass the same rate.

use crate::base::time::{Deadline, Now};

/// The parts per token, chosen so that a millisecond earns a whole number of parts.
const PARTS: u64 = 1000;

/// The refill rate and capacity of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TokenRate {
    /// At least 1.
    pub(crate) per_second: u32,
    /// The capacity; at least 1.
    pub(crate) burst: u32,
}

/// A token bucket, which is full by default.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TokenBucket {
    /// When the bucket will be full, measured in parts earned since time 0.
    full_at: u64,
}

impl TokenBucket {
    /// Returns whether less than one token is available.
    #[must_use]
    pub(crate) fn is_empty(self, rate: TokenRate, now: Now) -> bool {
        self.deficit(rate, now) > rate.max_deficit()
    }

    #[must_use]
    pub(crate) fn is_full(self, rate: TokenRate, now: Now) -> bool {
        self.deficit(rate, now) == 0
    }

    /// Takes tokens, even if that overdraws the bucket.
    pub(crate) fn take(&mut self, count: u32, rate: TokenRate, now: Now) {
        self.full_at = self.full_at.max(rate.refill_since_time_zero(now)) + u64::from(count) * PARTS;
    }

    /// Takes one token. Returns false if there is none.
    pub(crate) fn try_take(&mut self, rate: TokenRate, now: Now) -> bool {
        let has_one = !self.is_empty(rate, now);
        if has_one {
            self.take(1, rate, now);
        }
        has_one
    }

    /// Returns when a token will be available, if no more are taken.
    #[must_use]
    pub(crate) fn next_token_at(self, rate: TokenRate) -> Deadline {
        Deadline(self.full_at.saturating_sub(rate.max_deficit()).div_ceil(u64::from(rate.per_second)))
    }

    /// Returns the parts that the bucket lacks to be full.
    fn deficit(self, rate: TokenRate, now: Now) -> u64 {
        self.full_at.saturating_sub(rate.refill_since_time_zero(now))
    }
}

impl TokenRate {
    /// Returns the parts earned since time 0.
    fn refill_since_time_zero(self, now: Now) -> u64 {
        now.0.saturating_mul(self.per_second.into())
    }

    /// Returns how many parts a bucket can lack and still have a token.
    fn max_deficit(self) -> u64 {
        u64::from(self.burst).saturating_sub(1) * PARTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: TokenRate = TokenRate { per_second: 150, burst: 300 };

    /// Takes all tokens and returns their number.
    fn take_all_tokens(bucket: &mut TokenBucket, now: Now) -> u32 {
        let mut count = 0;
        while bucket.try_take(RATE, now) {
            count += 1;
        }
        count
    }

    #[test]
    fn bucket_allows_a_burst_and_then_exactly_its_rate() {
        let mut bucket = TokenBucket::default();
        assert_eq!(take_all_tokens(&mut bucket, Now(5)), 300);
        // A token takes 6⅔ ms, and no fraction is lost between calls.
        let gained: u32 = (6..=1005).map(|now| take_all_tokens(&mut bucket, Now(now))).sum();
        assert_eq!(gained, 150);
        assert_eq!(take_all_tokens(&mut bucket, Now(1_000_000)), 300, "the bucket must not fill beyond its burst size");
    }

    #[test]
    fn refill_pays_the_debt_first() {
        let mut bucket = TokenBucket::default();
        assert!(bucket.is_full(RATE, Now(0)));
        bucket.take(300 + 149, RATE, Now(0));
        assert_eq!(bucket.next_token_at(RATE), Deadline(1000));
        assert!(bucket.is_empty(RATE, Now(999)) && !bucket.is_empty(RATE, Now(1000)));
        assert!(!bucket.is_full(RATE, Now(2993)) && bucket.is_full(RATE, Now(2994)));
    }
}
