//! Queues received inter-core messages, and limits the work spent on them in one event loop iteration.
//!
//! The queue is usually empty. But one message can hold hundreds of items, and an item may have to be matched against
//! thousands of consumers. Work beyond an iteration's budget therefore waits, so that the core can serve its sockets.
//! The protocol reports the queued bytes with [`Outbox::report_unprocessed`](crate::engine::service::Outbox::report_unprocessed), and
//! the resulting backpressure bounds the queue.
//!
//! The budget is reset at the end of [`Service::on_iteration`](crate::engine::service::Service::on_iteration), so it
//! also covers the messages that arrive before the next call. An item of [`IterationLimits::large_bytes`] or more takes
//! milliseconds in each stage: parsing, buffering and delivery. Such an item uses up the budget in any stage
//! ([`InboundQueue::record_processed_bytes`]), and a message of that size starts only on a full budget.
//!
//! Invariants: messages leave in arrival order. An item is finished in the iteration in which it starts.

use std::collections::VecDeque;

use crate::engine::service::{CoreId, Mail};

/// The work limits of one event loop iteration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IterationLimits {
    /// The budget, in units such as items processed and subscriptions checked.
    pub(crate) work_per_iteration: usize,
    /// An item of at least this many bytes needs a separate iteration for each stage.
    pub(crate) large_bytes: usize,
}

/// An iteration's remaining budget, and the progress through the first queued message.
#[derive(Debug)]
pub(crate) struct IterationBudget {
    work_left: usize,
    /// The index of the message's first unprocessed item.
    item: usize,
}

impl IterationBudget {
    /// Returns the next index below `items`, or `None` if the items or the budget are exhausted.
    pub(crate) fn next_item_index(&mut self, items: usize) -> Option<usize> {
        if self.work_left == 0 || self.item >= items {
            return None;
        }
        self.item += 1;
        Some(self.item - 1)
    }

    /// Returns whether all `items` have been processed.
    #[must_use]
    pub(crate) fn are_all_items_processed(&self, items: usize) -> bool {
        self.item >= items
    }

    pub(crate) fn spend(&mut self, work: usize) {
        self.work_left = self.work_left.saturating_sub(work);
    }
}

/// A queued message, with the size that was added to `InboundQueue::bytes` for it.
#[derive(Debug)]
struct WaitingMail<M> {
    from: CoreId,
    mail: M,
    weight: usize,
}

/// A FIFO queue of messages and the cores that sent them.
#[derive(Debug)]
pub(crate) struct InboundQueue<M> {
    waiting: VecDeque<WaitingMail<M>>,
    bytes: usize,
    pace: IterationLimits,
    budget: IterationBudget,
    had_large: bool,
}

impl<M: Mail> InboundQueue<M> {
    #[must_use]
    pub(crate) fn new(pace: IterationLimits) -> Self {
        let budget = IterationBudget { work_left: pace.work_per_iteration, item: 0 };
        Self { waiting: VecDeque::new(), bytes: 0, pace, budget, had_large: false }
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    #[inline]
    pub(crate) fn push(&mut self, from: CoreId, mail: M) {
        let waiting = self.add_message_to_queued_bytes(from, mail);
        self.waiting.push_back(waiting);
    }

    /// Removes the next message if the budget allows it, and lends the budget for processing it.
    pub(crate) fn take(&mut self) -> Option<(CoreId, M, &mut IterationBudget)> {
        if self.budget.work_left == 0 {
            return None;
        }
        let is_large = self.waiting.front().is_some_and(|waiting| waiting.weight >= self.pace.large_bytes);
        if is_large && self.budget.work_left < self.pace.work_per_iteration {
            return None;
        }
        let WaitingMail { from, mail, weight } = self.waiting.pop_front()?;
        self.bytes -= weight;
        Some((from, mail, &mut self.budget))
    }

    /// Adds a message's size to the queued bytes.
    fn add_message_to_queued_bytes(&mut self, from: CoreId, mail: M) -> WaitingMail<M> {
        let weight = mail.weight();
        self.bytes += weight;
        WaitingMail { from, mail, weight }
    }

    /// Returns a partly processed message to the front of the queue.
    pub(crate) fn put_back(&mut self, from: CoreId, mail: M) {
        let waiting = self.add_message_to_queued_bytes(from, mail);
        self.waiting.push_front(waiting);
    }

    /// Returns a message that is not ready to the front of the queue, and ends this iteration's work.
    pub(crate) fn put_back_and_end_iteration(&mut self, from: CoreId, mail: M) {
        self.put_back(from, mail);
        self.budget.work_left = 0;
    }

    /// Resets the item index after a message with several items has been fully processed.
    pub(crate) fn finish_message(&mut self) {
        self.budget.item = 0;
    }

    /// Charges work to this iteration's budget.
    pub(crate) fn spend(&mut self, work: usize) {
        self.budget.spend(work);
    }

    /// Records that a stage has processed an item of `bytes` bytes. A large item uses up the budget.
    pub(crate) fn record_processed_bytes(&mut self, bytes: usize) {
        if bytes >= self.pace.large_bytes {
            self.budget.work_left = 0;
            self.had_large = true;
        }
    }

    /// Returns whether this iteration has processed a large item.
    #[must_use]
    pub(crate) fn has_processed_large_item(&self) -> bool {
        self.had_large
    }

    /// Resets the budget for the next iteration.
    pub(crate) fn begin_iteration(&mut self) {
        self.budget.work_left = self.pace.work_per_iteration;
        self.had_large = false;
    }

    /// Returns the total size of the queued messages.
    #[must_use]
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::engine::service::Group;

    const PACE: IterationLimits = IterationLimits { work_per_iteration: 24, large_bytes: 2 << 10 };

    /// A message of the given size in bytes.
    struct SizedMessage(usize);

    impl Mail for SizedMessage {
        fn weight(&self) -> usize {
            self.0
        }

        fn group(&self) -> Group {
            Group(0)
        }
    }

    #[test]
    fn large_message_gets_its_own_iteration() {
        let mut inflow = InboundQueue::new(PACE);
        for bytes in [1, PACE.large_bytes, 1] {
            inflow.push(CoreId(0), SizedMessage(bytes));
        }
        let taken = |inflow: &mut InboundQueue<SizedMessage>| {
            let (_, mail, budget) = inflow.take()?;
            budget.spend(1);
            inflow.record_processed_bytes(mail.weight());
            Some(mail.weight() >= PACE.large_bytes)
        };

        assert_eq!(
            (taken(&mut inflow), taken(&mut inflow)),
            (Some(false), None),
            "a large message must be the first of its iteration"
        );

        inflow.begin_iteration();
        assert_eq!(
            (taken(&mut inflow), taken(&mut inflow)),
            (Some(true), None),
            "a large message must be the last of its iteration"
        );
        assert!(inflow.has_processed_large_item());

        inflow.begin_iteration();
        assert_eq!((taken(&mut inflow), inflow.has_processed_large_item()), (Some(false), false));
    }

    #[test]
    fn partly_processed_message_resumes_at_its_next_item() {
        let mut inflow = InboundQueue::<SizedMessage>::new(PACE);
        let budget = &mut inflow.budget;
        assert_eq!(budget.next_item_index(3), Some(0));
        budget.spend(PACE.work_per_iteration);
        assert_eq!((budget.next_item_index(3), budget.are_all_items_processed(3)), (None, false));
        inflow.begin_iteration();
        let budget = &mut inflow.budget;
        assert_eq!(
            (budget.next_item_index(3), budget.next_item_index(3), budget.next_item_index(3)),
            (Some(1), Some(2), None)
        );
        assert!(budget.are_all_items_processed(3));
    }

    #[test]
    fn requeued_or_paused_message_is_taken_first() {
        let mut inflow = InboundQueue::new(PACE);
        (1..=2).for_each(|bytes| inflow.push(CoreId(0), SizedMessage(bytes)));
        let taken = |inflow: &mut InboundQueue<SizedMessage>| inflow.take().map(|(from, mail, _)| (from, mail));
        let (from, mail) = taken(&mut inflow).unwrap();
        inflow.put_back(from, mail);
        let (from, mail) = taken(&mut inflow).unwrap();
        assert_eq!((mail.0, inflow.bytes), (1, 2));
        inflow.put_back_and_end_iteration(from, mail);
        assert!(taken(&mut inflow).is_none(), "the iteration's budget is used up");
        inflow.begin_iteration();
        assert_eq!(taken(&mut inflow).map(|(_, mail)| mail.0), Some(1));
        assert_eq!(taken(&mut inflow).map(|(_, mail)| mail.0), Some(2));
    }
    #[test]
    fn dequeuing_subtracts_the_size_recorded_when_queued() {
        /// A message that reports a larger size on each call.
        #[derive(Debug, Default)]
        struct GrowingMessage(AtomicUsize);
        impl Mail for GrowingMessage {
            fn weight(&self) -> usize {
                self.0.fetch_add(1, Ordering::Relaxed) + 1
            }

            fn group(&self) -> Group {
                Group(0)
            }
        }
        let mut inflow = InboundQueue::new(PACE);
        inflow.push(CoreId(0), GrowingMessage::default());
        let (from, mail, _) = inflow.take().unwrap();
        assert_eq!(inflow.bytes, 0);
        inflow.put_back(from, mail);
        inflow.take().unwrap();
        assert_eq!(inflow.bytes, 0);
    }
}
