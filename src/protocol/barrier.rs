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
pub struct Barrier<W> {
    sent: Vec<u64>,
    acknowledged: Vec<u64>,
    waiting: VecDeque<Wait<W>>,
}

#[derive(Debug)]
struct Wait<W> {
    /// The acknowledgement count that each receiver must reach.
    until: SmallVec<[u64; 4]>,
    waiter: W,
}

impl<W> Barrier<W> {
    /// Creates a barrier whose receivers are numbered from 0.
    #[must_use]
    pub fn new(receivers: usize) -> Self {
        Self { sent: vec![0; receivers], acknowledged: vec![0; receivers], waiting: VecDeque::new() }
    }

    /// Records an item sent to a receiver.
    pub fn hand_over(&mut self, receiver: usize) {
        if let Some(count) = self.sent.get_mut(receiver) {
            *count += 1;
        }
    }

    /// Records a receiver's acknowledgement of its oldest outstanding item.
    pub fn acknowledged(&mut self, receiver: usize) {
        if let Some(count) = self.acknowledged.get_mut(receiver) {
            *count += 1;
            debug_assert!(
                self.sent.get(receiver).is_some_and(|handed| *count <= *handed),
                "more items were acknowledged than were sent"
            );
        }
    }

    /// Queues `waiter` until everything sent so far is acknowledged.
    pub fn wait(&mut self, waiter: W) {
        self.waiting.push_back(Wait { until: SmallVec::from_slice(&self.sent), waiter });
    }

    /// Offers to merge work into the last waiter, so that small items do not pile up. Returns whether it was merged.
    ///
    /// After a merge, that waiter waits for everything sent so far. The first waiter is never extended, because a
    /// steady stream of items would then delay it forever.
    pub fn merge_into_last(&mut self, merge: impl FnOnce(&mut W) -> bool) -> bool {
        let is_first = self.waiting.len() == 1;
        let Some(last) = self.waiting.back_mut().filter(|_| !is_first) else { return false };
        let merged = merge(&mut last.waiter);
        if merged {
            last.until.copy_from_slice(&self.sent);
        }
        merged
    }

    /// Removes the first waiter if its wait is over.
    pub fn take(&mut self) -> Option<W> {
        let mut counts = self.waiting.front()?.until.iter().zip(&self.acknowledged);
        let reached = counts.all(|(until, acknowledged)| acknowledged >= until);
        if reached { self.waiting.pop_front().map(|wait| wait.waiter) } else { None }
    }

    /// Returns whether everything is acknowledged and no waiter is queued.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.sent == self.acknowledged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_is_released_once_earlier_items_are_acknowledged() {
        let mut barrier = Barrier::new(2);
        barrier.hand_over(0);
        barrier.hand_over(1);
        barrier.acknowledged(1);
        barrier.wait('a');
        barrier.wait('b');
        barrier.hand_over(1);
        barrier.wait('c');
        assert_eq!(barrier.take(), None, "the first receiver has acknowledged nothing");
        barrier.acknowledged(0);
        assert_eq!((barrier.take(), barrier.take(), barrier.take()), (Some('a'), Some('b'), None));
        assert!(!barrier.is_idle(), "an item is still in flight");
        barrier.acknowledged(1);
        assert!(!barrier.is_idle(), "a waiter has not been taken yet");
        assert_eq!(barrier.take(), Some('c'));
        assert!(barrier.is_idle());
    }

    #[test]
    fn waiter_is_released_at_once_if_nothing_is_outstanding() {
        let mut barrier = Barrier::new(1);
        barrier.wait('a');
        assert_eq!(barrier.take(), Some('a'));
    }

    #[test]
    fn merged_waiters_neither_accumulate_nor_delay_the_first() {
        let mut barrier = Barrier::new(2);
        barrier.hand_over(0);
        for more in 1..=100 {
            barrier.hand_over(1);
            barrier.acknowledged(1);
            let joined = barrier.merge_into_last(|sum| {
                *sum += more;
                true
            });
            if !joined {
                barrier.wait(more);
            }
        }
        assert!(!barrier.merge_into_last(|_| false), "a refused merge should return false");
        assert_eq!(barrier.waiting.len(), 2);
        barrier.hand_over(1);
        barrier.acknowledged(0);
        assert_eq!((barrier.take(), barrier.take(), barrier.take()), (Some(1), Some(5049), None));
    }
}
