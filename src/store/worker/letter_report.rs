//! Reports the number of dead letters, and what their limits have done, in the metrics and the log.

use std::time::{Duration, Instant};

use tracing::warn;

use crate::ops::metrics::CoreMetrics;
use crate::store::letter_limits::{AffectedLetters, DeadLetterCount};

/// The least time between two warnings of the same kind.
const WARNING_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct LetterReport {
    /// The counts that the metrics already include. The counters outlive a worker that loses its lease.
    reported: DeadLetterCount,
    evicted: LastWarning,
    pushed_out: LastWarning,
    refused: LastWarning,
}

impl LetterReport {
    pub(super) fn update(&mut self, count: &DeadLetterCount, metrics: &CoreMetrics, now: Instant) {
        let DeadLetterCount { held, acknowledged, evicted, pushed_out, refused } = count;
        let before = &self.reported;
        metrics.dead_letters.set(*held);
        metrics.dead_letters_pushed_out.add(evicted.count() - before.evicted.count());
        metrics.dead_letters_pushed_out.add(pushed_out.count() - before.pushed_out.count());
        metrics.dead_letters_refused.add(refused.count() - before.refused.count());
        metrics.session_acknowledged.add(acknowledged - before.acknowledged);
        self.reported.clone_from(count);

        if let Some(letters) = self.evicted.new_letters_if_due(evicted, now) {
            warn!(
                "the dead letter queue is full at {held} entries: deleted {letters} of the tenants that hold the most, \
                 last from {}; resend or drop them with aep-relay dlq",
                evicted.last_owner()
            );
        }
        if let Some(letters) = self.pushed_out.new_letters_if_due(pushed_out, now) {
            warn!(
                "AEP_SESSION_UNMATCHED_BYTES: deleted the {letters} oldest dead letters without a subscriber of the \
                 tenants that hold the most, last from {}; resend or drop the others with aep-relay dlq",
                pushed_out.last_owner()
            );
        }
        if let Some(letters) = self.refused.new_letters_if_due(refused, now) {
            warn!(
                "AEP_SESSION_UNMATCHED_BYTES: rejected {letters} events without a subscriber, last from {}; start a \
                 worker, or free space with aep-relay dlq drop",
                refused.last_owner()
            );
        }
    }
}

/// When a warning was last logged, and how many letters had been affected by then.
#[derive(Debug, Default)]
struct LastWarning {
    at: Option<Instant>,
    count: u64,
}

impl LastWarning {
    /// Returns the number of letters affected since the last warning, if the next one is due.
    fn new_letters_if_due(&mut self, letters: &AffectedLetters, now: Instant) -> Option<u64> {
        let new_letters = letters.count() - self.count;
        if new_letters == 0 || self.at.is_some_and(|at| now - at < WARNING_TIME) {
            return None;
        }
        *self = Self { at: Some(now), count: letters.count() };
        Some(new_letters)
    }
}
