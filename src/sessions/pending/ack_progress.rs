//! Restarts ack timeouts while a consumer works through the deliveries that were sent earlier (protocol §5).
//!
//! Attempts are numbered in the order in which they are sent. An ack or nack only pushes that number and the time onto
//! a stack, which is amortised O(1). A delivery consults the stack when its timer fires. The order covers the whole
//! session, because all its subscriptions share the same streams.
//!
//! Invariant: both numbers and times ascend in the stack.

use std::collections::VecDeque;

use super::{Deliveries, NEVER, Pending, PendingKey, QueueLease};
use crate::base::time::{Deadline, Now};

#[derive(Debug, Default)]
pub(super) struct AckProgress {
    /// The number of the last attempt sent.
    sent: u64,
    answers: VecDeque<(u64, Now)>,
    /// The longest timeout plus backoff in use. Older answers cannot affect any delivery.
    horizon_ms: u64,
}

impl AckProgress {
    /// Returns the number of an attempt that is sent now.
    pub(super) fn allocate_send_number(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Keeps answers for as long as they can matter to `entry`.
    pub(super) fn extend_ack_retention_for(&mut self, entry: &Pending) {
        let policy = entry.policy();
        self.horizon_ms = self.horizon_ms.max(policy.ack_timeout_ms + policy.max_backoff_ms);
    }

    /// Returns the new ack deadline of `entry`, if an ack or nack of an earlier attempt has extended it.
    fn extended_ack_deadline(&self, entry: &Pending) -> Option<Deadline> {
        if entry.fails_at == NEVER || entry.nack().is_some() || entry.lease == QueueLease::Ended {
            return None;
        }
        let latest = self.answers.partition_point(|(order, _)| *order < entry.order).checked_sub(1)?;
        Some(self.answers[latest].1.after(entry.policy().ack_timeout())).filter(|at| *at > entry.fails_at)
    }
}

impl Deliveries {
    /// Records that the consumer acknowledged or rejected `answered`.
    pub(crate) fn record_ack_or_nack(&mut self, answered: &Pending, now: Now) {
        if self.is_empty() {
            self.progress.answers = VecDeque::new();
            return;
        }
        if answered.attempts > 0 {
            self.restart_timeouts_of_later_attempts(answered.order, now);
        }
    }

    /// Restarts the timeouts of all attempts that were sent after the one with the number `answered`.
    pub(super) fn restart_timeouts_of_later_attempts(&mut self, answered: u64, now: Now) {
        let AckProgress { answers, horizon_ms, .. } = &mut self.progress;
        while answers.back().is_some_and(|(order, _)| *order >= answered) {
            answers.pop_back();
        }
        while answers.front().is_some_and(|(_, at)| at.0 + *horizon_ms < now.0) {
            answers.pop_front();
        }
        if answers.back().is_none_or(|(_, at)| at.0 < now.0) {
            answers.push_back((answered, now));
        }
        // With very long timeouts the stack would outgrow the deliveries. Applying it to all of them empties it.
        if answers.len() > 1024 + self.ids.len() {
            for key in self.page(PendingKey { sequence: 0, subscription: 0 }, u64::MAX, usize::MAX) {
                self.extend_timeout_after_earlier_acks(key);
            }
            self.progress.answers = VecDeque::new();
        }
    }

    /// Returns the new ack deadline of `entry`, if recorded answers or progress reports have extended it.
    fn extended_deadline(&self, entry: &Pending) -> Option<Deadline> {
        self.progress.extended_ack_deadline(entry).max(self.renewed_deadline(entry))
    }

    /// Applies the recorded answers and progress reports to one delivery. Returns whether its deadline moved.
    pub(crate) fn extend_timeout_after_earlier_acks(&mut self, key: PendingKey) -> bool {
        let Some(later) = self.get(key).and_then(|entry| self.extended_deadline(entry)) else {
            return false;
        };
        self.modify_delivery_and_reindex(key, |entry| entry.fails_at = later);
        true
    }

    /// Returns [`Pending::next_retry_at`] with the recorded answers applied.
    pub(crate) fn next_retry_at(&self, entry: &Pending) -> Option<Deadline> {
        let fails_at = self.extended_deadline(entry).unwrap_or(entry.fails_at);
        Pending { fails_at, ..entry.clone() }.next_retry_at()
    }
}
