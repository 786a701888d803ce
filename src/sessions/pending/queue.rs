//! Work queues: the state of subscriptions that set `max_in_flight` or `"distribution":"shared"` (contract §5).
//!
//! Their deliveries do not follow the session log. `owner/attempts/dispatch.rs` sends them when there is capacity.
//! A delivery is in flight from its first attempt until it is settled, backoff included.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use super::{Deliveries, NEVER, Pending, PendingKey};

/// Identifies one stream within its session.
pub(crate) type WorkerId = NonZeroU32;

/// What a subscription asks of its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueOptions {
    pub(crate) max_in_flight: usize,
    pub(crate) is_shared: bool,
}

#[derive(Debug)]
struct WorkQueue {
    options: QueueOptions,
    in_flight: BTreeSet<u64>,
    /// In-flight deliveries that must be sent again.
    ready: BTreeSet<u64>,
    /// No delivery below this sequence waits for its first attempt.
    unsent_from: u64,
    /// The subscription has ended, so nothing more is sent.
    is_stopped: bool,
}

/// The queues of one session.
#[derive(Debug, Default)]
pub(crate) struct WorkQueues {
    by_subscription: BTreeMap<u32, WorkQueue>,
    /// How many shared deliveries each stream holds.
    loads: BTreeMap<WorkerId, usize>,
}

impl WorkQueues {
    /// Adds the queue of a subscription that has no deliveries yet.
    pub(crate) fn add(&mut self, subscription: u32, options: QueueOptions) {
        let (in_flight, ready) = Default::default();
        self.by_subscription
            .insert(subscription, WorkQueue { options, in_flight, ready, unsent_from: 0, is_stopped: false });
    }

    pub(crate) fn stop(&mut self, subscription: u32) {
        if let Some(queue) = self.by_subscription.get_mut(&subscription) {
            queue.is_stopped = true;
        }
    }

    pub(crate) fn remove(&mut self, subscription: u32) {
        self.by_subscription.remove(&subscription);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_subscription.is_empty()
    }

    /// Returns a subscription's options, or `None` if it has no queue.
    pub(crate) fn options(&self, subscription: u32) -> Option<QueueOptions> {
        self.by_subscription.get(&subscription).map(|queue| queue.options)
    }

    pub(crate) fn load(&self, worker: WorkerId) -> usize {
        self.loads.get(&worker).copied().unwrap_or(0)
    }

    /// Returns whether every stream that attaches receives this delivery.
    pub(crate) fn is_for_every_stream(&self, key: PendingKey) -> bool {
        let queue = self.by_subscription.get(&key.subscription);
        queue.is_none_or(|queue| !queue.options.is_shared && queue.in_flight.contains(&key.sequence))
    }

    /// Takes the delivery that [`next`] returned off its queue.
    pub(crate) fn advance(&mut self, key: PendingKey) {
        if let Some(queue) = self.by_subscription.get_mut(&key.subscription)
            && !queue.ready.remove(&key.sequence)
        {
            queue.unsent_from = key.sequence + 1;
        }
    }

    /// Indexes a delivery that was added or changed.
    pub(super) fn link(&mut self, key: PendingKey, entry: &Pending) {
        let Some(queue) = self.by_subscription.get_mut(&key.subscription) else { return };
        if entry.attempts == 0 {
            queue.unsent_from = queue.unsent_from.min(key.sequence);
            return;
        }
        queue.in_flight.insert(key.sequence);
        if entry.fails_at == NEVER || (queue.options.is_shared && entry.worker.is_none()) {
            queue.ready.insert(key.sequence);
        }
        if let Some(worker) = entry.worker {
            *self.loads.entry(worker).or_default() += 1;
        }
    }

    /// Undoes [`Self::link`].
    pub(super) fn unlink(&mut self, key: PendingKey, entry: &Pending) {
        let Some(queue) = self.by_subscription.get_mut(&key.subscription) else { return };
        queue.in_flight.remove(&key.sequence);
        queue.ready.remove(&key.sequence);
        if let Some(worker) = entry.worker {
            match self.load(worker) {
                0 | 1 => self.loads.remove(&worker),
                load => self.loads.insert(worker, load - 1),
            };
        }
    }
}

/// Returns the oldest queued delivery that may be sent now.
pub(crate) fn next(deliveries: &Deliveries) -> Option<PendingKey> {
    let running = deliveries.queues.by_subscription.iter().filter(|(_, queue)| !queue.is_stopped);
    let heads = running.filter_map(|(&subscription, queue)| {
        let sequence = match queue.ready.first() {
            Some(sequence) => *sequence,
            None if queue.in_flight.len() >= queue.options.max_in_flight => return None,
            None => deliveries.subscriptions.get(&subscription)?.starting_at(queue.unsent_from).next()?.0,
        };
        Some(PendingKey { sequence, subscription })
    });
    heads.min()
}

/// Returns whether [`next`] stopped at a delivery that a stream already has.
pub(crate) fn is_sent(deliveries: &Deliveries, key: PendingKey) -> bool {
    let queue = deliveries.queues.by_subscription.get(&key.subscription);
    queue.is_some_and(|queue| queue.in_flight.contains(&key.sequence) && !queue.ready.contains(&key.sequence))
}

/// Returns the lowest sequence, starting at `from`, with a delivery that an attaching stream receives.
pub(crate) fn next_for_every_stream(deliveries: &Deliveries, from: u64) -> Option<u64> {
    let heads = deliveries.subscriptions.iter().filter_map(|(number, entries)| {
        match deliveries.queues.by_subscription.get(number) {
            None => entries.starting_at(from).next().map(|(sequence, _)| *sequence),
            Some(queue) if queue.options.is_shared => None,
            Some(queue) => queue.in_flight.range(from..).next().copied(),
        }
    });
    heads.min()
}

/// Gives a shared delivery to a stream, after everything that the stream has already.
pub(crate) fn assign(deliveries: &mut Deliveries, key: PendingKey, worker: WorkerId) {
    let order = deliveries.progress.next_order();
    deliveries.change(key, |entry| (entry.worker, entry.order) = (Some(worker), order));
}

/// Makes the shared deliveries of a departed stream available to the others.
pub(crate) fn release(deliveries: &mut Deliveries, worker: WorkerId) {
    let in_flight = deliveries.queues.by_subscription.iter().flat_map(|(&subscription, queue)| {
        queue.in_flight.iter().map(move |&sequence| PendingKey { sequence, subscription })
    });
    let held = in_flight.filter(|key| deliveries.get(*key).is_some_and(|entry| entry.worker == Some(worker)));
    for key in held.take(deliveries.queues.load(worker)).collect::<Vec<_>>() {
        deliveries.change(key, |entry| entry.worker = None);
    }
}
