//! Work queues: the state of subscriptions that set `max_in_flight`, `prefetch` or `distribution: shared` (protocol
//! §5).
//!
//! Their deliveries do not follow the session log. `owner/attempts/dispatch.rs` sends them when there is capacity. A
//! delivery is in flight while its lease is held, which excludes its backoff.
//!
//! A delivery is a *suspect* if it may have made a worker fail (`workers.rs`). A stream that holds a suspect gets no
//! further shared deliveries, so that the next failure shows which delivery causes it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use super::{Deliveries, NEVER, Pending, PendingKey, QueueLease};
use crate::base::time::{Deadline, Now};

/// A delivery that is suspected of this many worker failures is sent only to a stream that holds nothing else.
const CRASHES_BEFORE_ISOLATION: u8 = 2;

/// Identifies a worker within its session. Each stream gets a new id, unless it takes over from a worker of the same
/// name.
pub(crate) type WorkerId = NonZeroU32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueOptions {
    pub(crate) max_in_flight: usize,
    /// The most shared deliveries that one stream may hold.
    pub(crate) prefetch: usize,
    pub(crate) is_shared: bool,
}

impl QueueOptions {
    /// A queue that sends everything to every stream at once.
    const UNLIMITED: Self = Self { max_in_flight: usize::MAX, prefetch: usize::MAX, is_shared: false };
}

/// The options of a subscription that a repeated request can change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeliveryOptions {
    /// `None` if the subscription needs no work queue.
    pub(crate) queue: Option<QueueOptions>,
    pub(crate) ack_timeout_ms: Option<u64>,
}

/// The shared deliveries that one stream holds.
#[derive(Debug, Clone, Copy, Default)]
struct WorkerLoad {
    held: usize,
    suspects: usize,
}

#[derive(Debug)]
struct WorkQueue {
    options: QueueOptions,
    in_flight: BTreeSet<u64>,
    /// Deliveries that must be sent again as soon as there is capacity.
    ready: BTreeSet<u64>,
    /// No delivery below this sequence waits for its first attempt.
    unsent_from: u64,
    /// The subscription has ended, so nothing more is sent.
    is_stopped: bool,
}

#[derive(Debug, Default)]
pub(crate) struct WorkQueues {
    by_subscription: BTreeMap<u32, WorkQueue>,
    loads: BTreeMap<WorkerId, WorkerLoad>,
    /// The subscriptions' own ack timeouts, in milliseconds. These need no queue.
    ack_timeouts: BTreeMap<u32, u64>,
}

impl WorkQueues {
    pub(crate) fn stop(&mut self, subscription: u32) {
        if let Some(queue) = self.by_subscription.get_mut(&subscription) {
            queue.is_stopped = true;
        }
    }

    pub(crate) fn remove(&mut self, subscription: u32) {
        self.by_subscription.remove(&subscription);
        self.ack_timeouts.remove(&subscription);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_subscription.is_empty()
    }

    /// Returns a subscription's options, or `None` if it has no queue.
    pub(crate) fn options(&self, subscription: u32) -> Option<QueueOptions> {
        self.by_subscription.get(&subscription).map(|queue| queue.options)
    }

    pub(super) fn ack_timeout_ms(&self, subscription: u32) -> Option<u64> {
        self.ack_timeouts.get(&subscription).copied()
    }

    pub(crate) fn load(&self, worker: WorkerId) -> usize {
        self.loads.get(&worker).map_or(0, |load| load.held)
    }

    pub(super) fn in_flight(&self) -> usize {
        self.by_subscription.values().map(|queue| queue.in_flight.len()).sum()
    }

    /// Returns whether every stream that attaches receives this delivery.
    pub(crate) fn is_for_every_stream(&self, key: PendingKey) -> bool {
        let queue = self.by_subscription.get(&key.subscription);
        queue.is_none_or(|queue| !queue.options.is_shared && queue.in_flight.contains(&key.sequence))
    }

    /// Takes the delivery that [`Deliveries::next_queued`] returned off its queue.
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
        if entry.lease == QueueLease::Held {
            queue.in_flight.insert(key.sequence);
        } else if entry.fails_at == NEVER {
            queue.ready.insert(key.sequence);
        }
        if let Some(worker) = holder(entry) {
            let load = self.loads.entry(worker).or_default();
            load.held += 1;
            load.suspects += usize::from(entry.crashes > 0);
        }
    }

    pub(super) fn unlink(&mut self, key: PendingKey, entry: &Pending) {
        let Some(queue) = self.by_subscription.get_mut(&key.subscription) else { return };
        queue.in_flight.remove(&key.sequence);
        queue.ready.remove(&key.sequence);
        if let Some(worker) = holder(entry)
            && let Some(load) = self.loads.get_mut(&worker)
        {
            load.held -= 1;
            load.suspects -= usize::from(entry.crashes > 0);
            if load.held == 0 {
                self.loads.remove(&worker);
            }
        }
    }
}

/// Returns the stream that holds the lease on a shared delivery.
pub(super) fn holder(entry: &Pending) -> Option<WorkerId> {
    entry.worker.filter(|_| entry.lease == QueueLease::Held)
}

impl Deliveries {
    /// Sets or changes a subscription's options. Attempts that are running keep their leases.
    pub(crate) fn configure(&mut self, subscription: u32, options: DeliveryOptions, now: Now) {
        let queues = &mut self.queues;
        match options.ack_timeout_ms {
            Some(timeout) => queues.ack_timeouts.insert(subscription, timeout),
            None => queues.ack_timeouts.remove(&subscription),
        };
        if let Some(queue) = queues.by_subscription.get_mut(&subscription) {
            // The queue must stay, because streams have read past the deliveries that wait in it.
            queue.options = options.queue.unwrap_or(QueueOptions::UNLIMITED);
            return;
        }
        let Some(options) = options.queue else { return };
        let (in_flight, ready) = Default::default();
        let queue = WorkQueue { options, in_flight, ready, unsent_from: 0, is_stopped: false };
        queues.by_subscription.insert(subscription, queue);
        let entries = self.subscriptions.get(&subscription).into_iter().flat_map(|entries| entries.starting_at(0));
        let sent: Vec<_> = entries.filter(|(_, entry)| entry.attempts > 0).map(|(sequence, _)| *sequence).collect();
        for sequence in sent {
            let key = PendingKey { sequence, subscription };
            self.extend_timeout(key);
            self.change(key, |entry| {
                entry.lease = if entry.is_in_flight(now) { QueueLease::Held } else { QueueLease::Ended };
            });
        }
    }

    /// Returns a function that gives the time from which a stream may take this shared delivery, or `None` if it has no
    /// room. The time is [`NEVER`] if the stream must first finish its other deliveries. `has_responsive` is whether
    /// any of the session's workers is not silent.
    pub(crate) fn room_at(&self, key: PendingKey, has_responsive: bool) -> impl Fn(WorkerId) -> Option<Deadline> {
        let Self { queues, health, .. } = self;
        let entry = self.get(key);
        let is_last_trial = entry.is_some_and(|entry| {
            entry.crashes > 0 && entry.attempts() + u32::from(!entry.is_interrupted) >= entry.policy().max_attempts
        });
        let is_isolated = is_last_trial || entry.is_some_and(|entry| entry.crashes >= CRASHES_BEFORE_ISOLATION);
        let limit = queues.options(key.subscription).map_or(1, |options| options.prefetch);
        move |worker| {
            let limit = limit.min(health.limit(worker, key, has_responsive));
            let load = queues.loads.get(&worker).copied().unwrap_or_default();
            if load.held >= limit || load.suspects > 0 {
                None
            } else if is_isolated && load.held > 0 {
                Some(NEVER)
            } else {
                Some(if is_last_trial { health.idle_at(worker) } else { Deadline(0) })
            }
        }
    }

    /// Returns the oldest queued delivery for which there is room, and from when it can be sent. `workers` are the
    /// streams that take shared deliveries.
    pub(crate) fn next_queued(
        &self,
        workers: impl Iterator<Item = WorkerId> + Clone,
        has_responsive: bool,
    ) -> Option<(Deadline, PendingKey)> {
        let is_open = |queue: &WorkQueue| !queue.is_stopped && queue.in_flight.len() < queue.options.max_in_flight;
        let open = self.queues.by_subscription.iter().filter(|(_, queue)| is_open(queue));
        let head = |(&subscription, queue): (&u32, &WorkQueue)| {
            let sequence = match queue.ready.first() {
                Some(sequence) => *sequence,
                None => self.subscriptions.get(&subscription)?.starting_at(queue.unsent_from).next()?.0,
            };
            let key = self.is_stored(sequence).then_some(PendingKey { sequence, subscription })?;
            if !queue.options.is_shared {
                return Some((Deadline(0), key));
            }
            let mut times = workers.clone().filter_map(self.room_at(key, has_responsive));
            let first = times.next()?;
            let from = if first == Deadline(0) { first } else { times.fold(first, Deadline::min) };
            // A delivery that was sent already is only skipped, so it needs no idle worker.
            Some((if from != Deadline(0) && self.is_sent(key) { Deadline(0) } else { from }, key))
        };
        // A suspect that waits for an idle worker holds back the later deliveries of all shared queues. Otherwise those
        // could keep the workers busy forever.
        let shared = open.clone().filter(|(_, queue)| queue.options.is_shared).filter_map(head);
        let shared = shared.min_by_key(|(_, key)| *key).filter(|(from, _)| *from != NEVER);
        open.filter(|(_, queue)| !queue.options.is_shared).filter_map(head).chain(shared).min()
    }

    /// Returns whether [`Deliveries::next_queued`] stopped at a delivery that was sent before and is not due again.
    pub(crate) fn is_sent(&self, key: PendingKey) -> bool {
        let queue = self.queues.by_subscription.get(&key.subscription);
        queue.is_some_and(|queue| !queue.ready.contains(&key.sequence))
            && self.get(key).is_some_and(|entry| entry.attempts > 0)
    }

    /// Returns the lowest sequence, starting at `from`, with a delivery that an attaching stream receives.
    pub(crate) fn next_for_every_stream(&self, from: u64) -> Option<u64> {
        let heads =
            self.subscriptions.iter().filter_map(|(number, entries)| match self.queues.by_subscription.get(number) {
                None => entries.starting_at(from).next().map(|(sequence, _)| *sequence),
                Some(queue) if queue.options.is_shared => None,
                Some(queue) => queue.in_flight.range(from..).next().copied(),
            });
        heads.min()
    }

    /// Records which stream received the attempt that has just begun.
    pub(crate) fn assign(&mut self, key: PendingKey, worker: WorkerId, now: Now) {
        let is_started = self.queues.load(worker) == 0 && self.health.idle_at(worker).is_due(now);
        self.health.enter(worker);
        self.change(key, |entry| (entry.worker, entry.is_started) = (Some(worker), is_started));
    }

    /// Returns the deliveries that a stream holds with their send order, oldest first.
    pub(super) fn held_by(&self, worker: WorkerId) -> Vec<(u64, PendingKey)> {
        let in_flight = self.queues.by_subscription.iter().flat_map(|(&subscription, queue)| {
            queue.in_flight.iter().map(move |&sequence| PendingKey { sequence, subscription })
        });
        let own = |key| self.get(key).filter(|entry| entry.worker == Some(worker)).map(|entry| (entry.order, key));
        let mut held: Vec<_> = in_flight.filter_map(own).take(self.queues.load(worker)).collect();
        held.sort_unstable();
        held
    }
}
