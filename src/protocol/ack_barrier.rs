//! Holds work back until everything sent before it has been acknowledged, for example by the owner cores.
//!
//! Each receiver acknowledges items in the order in which they were sent, so two counters per receiver suffice: items
//! sent and items acknowledged. A waiter records the first, and is released when the second catches up.
//!
//! Invariants: no receiver acknowledges more than it was sent. Waiters are released in FIFO order.

use std::collections::VecDeque;

use smallvec::SmallVec;

/// Counts the items sent to a fixed set of receivers, and queues the waiters (`W`).
#[derive(Debug)]
pub(crate) struct AckBarrier<W> {
    sent: Vec<u64>,
    acknowledged: Vec<u64>,
    waiting: VecDeque<QueuedWaiter<W>>,
}

#[derive(Debug)]
struct QueuedWaiter<W> {
    /// The acknowledgement count that each receiver must reach.
    until: SmallVec<[u64; 4]>,
    waiter: W,
}

impl<W> AckBarrier<W> {
    /// Creates a barrier whose receivers are numbered from 0.
    #[must_use]
    pub(crate) fn new(receivers: usize) -> Self {
        Self { sent: vec![0; receivers], acknowledged: vec![0; receivers], waiting: VecDeque::new() }
    }

    /// Records an item sent to a receiver.
    pub(crate) fn record_sent(&mut self, receiver: usize) {
        if let Some(count) = self.sent.get_mut(receiver) {
            *count += 1;
        }
    }

    /// Records a receiver's acknowledgement of its oldest outstanding item.
    pub(crate) fn record_ack(&mut self, receiver: usize) {
        if let Some(count) = self.acknowledged.get_mut(receiver) {
            *count += 1;
            debug_assert!(
                self.sent.get(receiver).is_some_and(|handed| *count <= *handed),
                "more items were acknowledged than were sent"
            );
        }
    }

    /// Queues `waiter` until everything sent so far is acknowledged.
    pub(crate) fn push_waiter(&mut self, waiter: W) {
        self.waiting.push_back(QueuedWaiter { until: SmallVec::from_slice(&self.sent), waiter });
    }

    /// Offers to merge work into the last waiter, so that small items do not pile up. Returns whether it was merged.
    ///
    /// After a merge, that waiter waits for everything sent so far. The first waiter is never extended, because a
    /// steady stream of items would then delay it forever.
    pub(crate) fn try_merge_into_last_waiter(&mut self, merge: impl FnOnce(&mut W) -> bool) -> bool {
        if self.waiting.len() == 1 {
            return false;
        }

        let Some(last) = self.waiting.back_mut() else { return false };
        let merged = merge(&mut last.waiter);
        if merged {
            last.until.copy_from_slice(&self.sent);
        }
        merged
    }

    /// Returns the number of items sent to each receiver.
    pub(crate) fn sent_counts(&self) -> &[u64] {
        &self.sent
    }

    /// Returns whether each receiver has acknowledged as many items as `counts` gives for it.
    pub(crate) fn has_acknowledged(&self, counts: &[u64]) -> bool {
        counts.iter().zip(&self.acknowledged).all(|(until, acknowledged)| acknowledged >= until)
    }

    /// Removes the first waiter if its wait is over.
    pub(crate) fn pop_ready_waiter(&mut self) -> Option<W> {
        let reached = self.has_acknowledged(&self.waiting.front()?.until);
        if reached { self.waiting.pop_front().map(|wait| wait.waiter) } else { None }
    }

    /// Returns whether everything is acknowledged and no waiter is queued.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.sent == self.acknowledged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_is_released_once_earlier_items_are_acknowledged() {
        let mut barrier = AckBarrier::new(2);
        barrier.record_sent(0);
        barrier.record_sent(1);
        barrier.record_ack(1);
        barrier.push_waiter('a');
        barrier.push_waiter('b');
        barrier.record_sent(1);
        barrier.push_waiter('c');
        assert_eq!(barrier.pop_ready_waiter(), None, "the first receiver has acknowledged nothing");
        barrier.record_ack(0);
        assert_eq!(
            (barrier.pop_ready_waiter(), barrier.pop_ready_waiter(), barrier.pop_ready_waiter()),
            (Some('a'), Some('b'), None)
        );
        assert!(!barrier.is_idle(), "an item is still in flight");
        barrier.record_ack(1);
        assert!(!barrier.is_idle(), "a waiter has not been taken yet");
        assert_eq!(barrier.pop_ready_waiter(), Some('c'));
        assert!(barrier.is_idle());
    }

    #[test]
    fn waiter_is_released_at_once_if_nothing_is_outstanding() {
        let mut barrier = AckBarrier::new(1);
        barrier.push_waiter('a');
        assert_eq!(barrier.pop_ready_waiter(), Some('a'));
    }

    #[test]
    fn merged_waiters_neither_accumulate_nor_delay_the_first() {
        let mut barrier = AckBarrier::new(2);
        barrier.record_sent(0);
        for more in 1..=100 {
            barrier.record_sent(1);
            barrier.record_ack(1);
            let joined = barrier.try_merge_into_last_waiter(|sum| {
                *sum += more;
                true
            });
            if !joined {
                barrier.push_waiter(more);
            }
        }
        assert!(!barrier.try_merge_into_last_waiter(|_| false), "a refused merge should return false");
        assert_eq!(barrier.waiting.len(), 2);
        barrier.record_sent(1);
        barrier.record_ack(0);
        assert_eq!(
            (barrier.pop_ready_waiter(), barrier.pop_ready_waiter(), barrier.pop_ready_waiter()),
            (Some(1), Some(5049), None)
        );
    }
}
