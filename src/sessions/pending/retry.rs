//! Retry policies and backoff delays (protocol §5).
//!
//! Invariants: every value is clamped, so no sum of times overflows. A delay is rounded up to a whole millisecond, so
//! an attempt is never early.

use std::time::Duration;

use crate::wire::json::{Kind, Value};

/// How often and when an unacknowledged event is sent again.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct RetryPolicy {
    /// Attempts before the event is dead-lettered, 1 to 100.
    pub(crate) max_attempts: u32,
    /// The delay after the first failed attempt, in milliseconds.
    pub(crate) backoff_ms: u64,
    /// The factor by which each delay grows.
    pub(crate) backoff_multiplier: f64,
    /// The longest delay, in milliseconds.
    pub(crate) max_backoff_ms: u64,
    /// How long an attempt waits for its ack, in milliseconds.
    pub(crate) ack_timeout_ms: u64,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            max_attempts: 3,
            backoff_ms: 1000,
            backoff_multiplier: 2.0,
            max_backoff_ms: 30_000,
            ack_timeout_ms: 30_000,
        }
    }
}

/// `delivery.retry` is not an object, or one of its members is not a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InvalidRetryPolicy;

impl RetryPolicy {
    /// Parses `delivery.retry` and clamps its values. An absent or null member gets its default.
    ///
    /// # Errors
    /// `retry` is not an object, or a member is not a number.
    pub(crate) fn read(retry: Value<'_>) -> Result<Self, InvalidRetryPolicy> {
        if retry.kind != Kind::Object {
            return Err(InvalidRetryPolicy);
        }
        let default = Self::default();
        let number = |name: &str, default: f64, least: f64, most: f64| match retry.non_null_member(name) {
            None => Ok(default),
            // A number too large for `f64` parses as infinity, and is clamped like any other.
            Some(Value { kind: Kind::Number, text, .. }) => {
                Ok(text.parse::<f64>().map_err(|_| InvalidRetryPolicy)?.clamp(least, most))
            }
            Some(_) => Err(InvalidRetryPolicy),
        };
        // The limits are far below 2^53, so the casts only drop the fraction.
        let whole = |name, default: u64, least: f64, most| number(name, default as f64, least, most).map(|n| n as u64);
        Ok(Self {
            max_attempts: whole("max_attempts", default.max_attempts.into(), 1.0, 100.0)? as u32,
            backoff_ms: whole("backoff_ms", default.backoff_ms, 0.0, 3_600_000.0)?,
            backoff_multiplier: number("backoff_multiplier", default.backoff_multiplier, 1.0, 100.0)?,
            max_backoff_ms: whole("max_backoff_ms", default.max_backoff_ms, 0.0, 86_400_000.0)?,
            ack_timeout_ms: whole("ack_timeout_ms", default.ack_timeout_ms, 10.0, 86_400_000.0)?,
        })
    }

    /// Returns the backoff after the failure of `attempt`, counted from 1.
    #[must_use]
    pub(crate) fn delay_after(&self, attempt: u32) -> Duration {
        let steps = i32::try_from(attempt.saturating_sub(1)).unwrap_or(i32::MAX);
        let delay = self.backoff_ms as f64 * self.backoff_multiplier.powi(steps);
        // If the product is infinite or NaN, `min` returns the limit.
        Duration::from_millis(delay.min(self.max_backoff_ms as f64).ceil() as u64)
    }

    /// Returns how long an attempt waits for its ack.
    #[must_use]
    pub(crate) const fn ack_timeout(&self) -> Duration {
        Duration::from_millis(self.ack_timeout_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::json;

    fn parse_policy(retry: &str) -> Result<RetryPolicy, InvalidRetryPolicy> {
        RetryPolicy::read(json::scan(retry.as_bytes()).unwrap().root)
    }

    fn backoff_delays_ms(policy: RetryPolicy, attempts: u32) -> Vec<u128> {
        (1..=attempts).map(|attempt| policy.delay_after(attempt).as_millis()).collect()
    }

    #[test]
    fn delays_grow_up_to_the_maximum() {
        assert_eq!(backoff_delays_ms(RetryPolicy::default(), 7), [1000, 2000, 4000, 8000, 16_000, 30_000, 30_000]);
        let slow = RetryPolicy { backoff_ms: 100, backoff_multiplier: 1.5, ..RetryPolicy::default() };
        assert_eq!(backoff_delays_ms(slow, 5), [100, 150, 225, 338, 507], "delays should be rounded up");
        let steep = RetryPolicy { backoff_multiplier: 100.0, max_backoff_ms: 86_400_000, ..RetryPolicy::default() };
        assert_eq!(steep.delay_after(100).as_millis(), 86_400_000);
        let none = RetryPolicy { backoff_ms: 0, backoff_multiplier: 100.0, ..RetryPolicy::default() };
        assert_eq!(none.delay_after(100), Duration::ZERO);
    }

    #[test]
    fn retry_policy_values_are_clamped_and_override_the_defaults() {
        let default = RetryPolicy::default();
        assert_eq!(parse_policy("{}"), Ok(default));
        assert_eq!(parse_policy(r#"{"max_attempts":null,"other":"x"}"#), Ok(default));
        for (text, clamped) in [("-1", 1), ("0", 1), ("2.5", 2), ("1e400", 100), ("-1e400", 1), ("1e30", 100)] {
            let policy = parse_policy(&format!(r#"{{"max_attempts":{text}}}"#)).unwrap();
            assert_eq!(policy, RetryPolicy { max_attempts: clamped, ..default }, "{text}");
        }
        let policy =
            parse_policy(r#"{"backoff_ms":-1,"backoff_multiplier":1.25,"max_backoff_ms":1e9,"ack_timeout_ms":9.9}"#);
        let expected = RetryPolicy {
            backoff_ms: 0,
            backoff_multiplier: 1.25,
            max_backoff_ms: 86_400_000,
            ack_timeout_ms: 10,
            ..default
        };
        assert_eq!(policy, Ok(expected));
    }

    #[test]
    fn non_numeric_retry_policy_values_are_rejected() {
        for retry in [r#"{"max_attempts":"3"}"#, r#"{"backoff_ms":true}"#, "[]", "3", r#"{"ack_timeout_ms":{}}"#] {
            assert_eq!(parse_policy(retry), Err(InvalidRetryPolicy), "{retry}");
        }
    }
}
