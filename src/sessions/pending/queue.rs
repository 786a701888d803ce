//! Work queues: the state of subscriptions that set `max_in_flight`, `prefetch` or `distribution: shared` (protocol
//! §5).
//!
//! Their deliveries do not follow the session log. `owner/attempts/queue_dispatch.rs` sends them when there is capacity. A
//! delivery is in flight while its lease is held, which excludes its backoff.
//!
//! Ready deliveries wait in *buckets*. Workers treat all deliveries of a bucket alike, so `scheduler.rs` examines only
//! the first of each bucket, and a delivery that must wait holds back no other that could be sent.

use std::collections::{BTreeMap, BTreeSet};

use super::worker_eligibility::{AttemptRisk, WorkerId};
use super::worker_tracking::WorkerFleet;
use super::{Deliveries, NEVER, Pending, PendingKey, QueueLease};
use crate::base::time::{Deadline, Now};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueOptions {
    pub(crate) max_in_flight: usize,
    /// The most deliveries of this queue that one stream may hold, or `usize::MAX`.
    pub(crate) prefetch: usize,
    pub(crate) is_shared: bool,
    /// Whether it has a name, so that its filter may have changed.
    pub(crate) is_named: bool,
}

impl QueueOptions {
    /// A queue that sends everything to every stream at once.
    const UNLIMITED: Self = Self { max_in_flight: usize::MAX, prefetch: usize::MAX, is_shared: false, is_named: false };
}

/// The options of a subscription that a repeated request can change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeliveryOptions {
    /// `None` if the subscription needs no work queue.
    pub(crate) queue: Option<QueueOptions>,
    pub(crate) ack_timeout_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueBucket {
    risk: AttemptRisk,
    /// The only worker that may get these deliveries while their leases last, because it may still be running them.
    holder: Option<WorkerId>,
}

impl QueueBucket {
    /// Returns a delivery's bucket, if it is ready to be sent.
    fn for_delivery(entry: &Pending) -> Option<Self> {
        let holder = match entry.worker {
            Some(worker) if entry.lease == QueueLease::Unconfirmed && !entry.is_last_attempt() => Some(worker),
            _ => None,
        };
        let next = entry.attempts() + u32::from(!entry.is_interrupted);
        (entry.fails_at == NEVER || holder.is_some())
            .then(|| Self { risk: entry.dead_letter_risk_of_attempt(next), holder })
    }
}

/// The first delivery of a bucket, with the properties of that bucket and its queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct BucketHead {
    pub(super) key: PendingKey,
    pub(super) options: QueueOptions,
    pub(super) risk: AttemptRisk,
    pub(super) holder: Option<WorkerId>,
}

#[derive(Debug)]
struct WorkQueue {
    options: QueueOptions,
    in_flight: BTreeSet<u64>,
    /// No bucket is empty.
    ready: BTreeMap<QueueBucket, BTreeSet<u64>>,
    /// The subscription has ended, so nothing more is sent.
    is_stopped: bool,
}

impl WorkQueue {
    fn can_send_another_delivery(&self) -> bool {
        !self.is_stopped && self.in_flight.len() < self.options.max_in_flight
    }
}

#[derive(Debug, Default)]
pub(crate) struct WorkQueues {
    by_subscription: BTreeMap<u32, WorkQueue>,
    /// The subscriptions' own ack timeouts, in milliseconds. These need no queue.
    ack_timeouts: BTreeMap<u32, u64>,
}

impl WorkQueues {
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

    /// Returns the largest `prefetch` of the shared queues.
    pub(super) fn largest_prefetch(&self) -> usize {
        let shared = self.by_subscription.values().filter(|queue| queue.options.is_shared);
        shared.map(|queue| queue.options.prefetch).max().unwrap_or(0)
    }

    /// Iterates over the first delivery of each bucket, in the queues that may send.
    pub(super) fn first_delivery_of_each_bucket(&self) -> impl Iterator<Item = BucketHead> {
        let open = self.by_subscription.iter().filter(|(_, queue)| queue.can_send_another_delivery());
        open.flat_map(|(&subscription, queue)| {
            queue.ready.iter().filter_map(move |(&QueueBucket { risk, holder }, ready)| {
                let key = PendingKey { sequence: *ready.first()?, subscription };
                Some(BucketHead { key, options: queue.options, risk, holder })
            })
        })
    }

    /// Returns whether every stream that attaches receives this delivery.
    pub(crate) fn is_delivered_to_every_stream(&self, key: PendingKey) -> bool {
        let queue = self.by_subscription.get(&key.subscription);
        queue.is_none_or(|queue| !queue.options.is_shared && queue.in_flight.contains(&key.sequence))
    }

    /// Indexes a delivery that was added or changed.
    pub(super) fn index_delivery(&mut self, fleet: &mut WorkerFleet, key: PendingKey, entry: &Pending) {
        let Some(queue) = self.by_subscription.get_mut(&key.subscription) else { return };
        if entry.lease == QueueLease::Held {
            queue.in_flight.insert(key.sequence);
        } else if let Some(bucket) = QueueBucket::for_delivery(entry) {
            queue.ready.entry(bucket).or_default().insert(key.sequence);
        }
        if let Some(id) = entry.worker
            && entry.is_leased()
            && let Some(worker) = fleet.workers.get_mut(&id)
        {
            fleet.loads.remove(id, worker);
            worker.leases.insert((entry.order, key));
            worker.last_order = worker.last_order.max(entry.order);
            if entry.lease == QueueLease::Held {
                *worker
                    .held
                    .entry((key.subscription, entry.dead_letter_risk_of_attempt(entry.attempts())))
                    .or_default() += 1;
            }
            fleet.loads.insert(id, worker);
        }
    }

    pub(super) fn unindex_delivery(&mut self, fleet: &mut WorkerFleet, key: PendingKey, entry: &Pending) {
        let Some(queue) = self.by_subscription.get_mut(&key.subscription) else { return };
        queue.in_flight.remove(&key.sequence);
        if let Some(bucket) = QueueBucket::for_delivery(entry)
            && queue.ready.get_mut(&bucket).is_some_and(|ready| ready.remove(&key.sequence) && ready.is_empty())
        {
            queue.ready.remove(&bucket);
        }

        let Some(id) = entry.worker else { return };
        let Some(worker) = fleet.workers.get_mut(&id) else { return };
        fleet.loads.remove(id, worker);
        if worker.leases.remove(&(entry.order, key)) && entry.lease == QueueLease::Held {
            worker
                .held
                .entry((key.subscription, entry.dead_letter_risk_of_attempt(entry.attempts())))
                .and_modify(|count| *count -= 1);
            worker.held.retain(|_, count| *count > 0);
        }
        fleet.loads.insert(id, worker);
    }
}

impl Deliveries {
    pub(crate) const fn queues(&self) -> &WorkQueues {
        &self.queues
    }

    pub(crate) fn stop_queue(&mut self, subscription: u32) {
        if let Some(queue) = self.queues.by_subscription.get_mut(&subscription) {
            queue.is_stopped = true;
        }
    }

    pub(crate) fn remove_queue(&mut self, subscription: u32) {
        self.queues.by_subscription.remove(&subscription);
        self.queues.ack_timeouts.remove(&subscription);
    }

    /// Sets or changes a subscription's options. Attempts that are running keep their leases.
    pub(crate) fn set_subscription_options(&mut self, subscription: u32, options: DeliveryOptions, now: Now) {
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
        let queue = WorkQueue { options, in_flight, ready, is_stopped: false };
        queues.by_subscription.insert(subscription, queue);
        let entries = self.subscriptions.get(&subscription).into_iter().flat_map(|entries| entries.iter_from(0));
        for sequence in entries.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
            let key = PendingKey { sequence, subscription };
            self.extend_timeout_after_earlier_acks(key);
            self.modify_delivery_and_reindex(key, |entry| {
                entry.lease = if entry.is_in_flight(now) { QueueLease::Held } else { QueueLease::Ended };
            });
        }
    }

    /// Returns the earliest arrival or previous attempt among the first deliveries of all buckets, in Unix
    /// milliseconds.
    pub(crate) fn oldest_queued_since_ms(&self) -> Option<u64> {
        let heads = self.queues.by_subscription.iter().flat_map(|(&subscription, queue)| {
            let buckets = queue.ready.values().filter_map(BTreeSet::first);
            buckets.filter_map(move |&sequence| self.get(PendingKey { sequence, subscription }))
        });
        heads.map(|entry| entry.last_attempt.as_millis()).min()
    }

    /// Prepares a ready delivery for sending: ends an unconfirmed lease, and leaves an expired delivery to its timer.
    pub(crate) fn prepare_delivery_for_sending(&mut self, key: PendingKey, now: Now) {
        if self
            .get(key)
            .is_some_and(|entry| entry.lease == QueueLease::Unconfirmed || entry.is_expired_or_exhausted(now))
        {
            self.modify_delivery_and_reindex(key, |entry| {
                entry.fails_at = if entry.is_expired_or_exhausted(now) { Deadline(now.0) } else { NEVER };
                entry.lease = QueueLease::Ended;
            });
        }
    }

    /// Returns the lowest sequence, starting at `from`, with a delivery that an attaching stream receives.
    pub(crate) fn next_broadcast_sequence(&self, from: u64) -> Option<u64> {
        let heads =
            self.subscriptions.iter().filter_map(|(number, entries)| match self.queues.by_subscription.get(number) {
                None => entries.iter_from(from).next().map(|(sequence, _)| *sequence),
                Some(queue) if queue.options.is_shared => None,
                Some(queue) => queue.in_flight.range(from..).next().copied(),
            });
        heads.min()
    }

    /// Records which stream received the attempt that has just begun.
    pub(crate) fn assign_worker(&mut self, key: PendingKey, worker: WorkerId, is_named: bool) {
        self.fleet.workers.entry(worker).or_default().is_named = is_named;
        self.modify_delivery_and_reindex(key, |entry| (entry.worker, entry.is_started) = (Some(worker), false));
    }
}
