//! One session's unacknowledged deliveries and their retry timers (protocol §5).
//!
//! This module has no clock and does no I/O. The caller sends the attempts and stores the changes.
//!
//! Invariants: an entry is in `subscriptions` under its key, in `ids` under its event id, and in `times` if it has a
//! timer. All index keys derive from the entry, so its removal leaves nothing behind.

mod ack_progress;
mod dense_map;
pub(crate) mod lease;
mod lease_renewals;
pub(crate) mod queue;
pub(crate) mod retry;
pub(crate) mod scheduler;
pub(crate) mod worker_eligibility;
mod worker_loads;
pub(crate) mod worker_tracking;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use crate::base::time::{Deadline, Now};
use ack_progress::AckProgress;
use dense_map::DenseMap;
use queue::WorkQueues;
use retry::RetryPolicy;
use worker_eligibility::{AttemptRisk, WorkerId};
use worker_tracking::WorkerFleet;

/// The deadline of a timer that is not running.
const NEVER: Deadline = Deadline(u64::MAX);
const AT_ONCE: Deadline = Deadline(0);

/// The most pending deliveries that may share one event id. An ack examines all of them.
const SAME_ID_MAX: usize = 1024;

/// Identifies a delivery within its session. Keys sort in delivery order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PendingKey {
    /// The event's sequence in the session's log, from 1.
    pub sequence: u64,
    /// The subscription's number.
    pub subscription: u32,
}

/// A [`PendingKey`] that sorts by the hash of an event id or a task id. It is flat, so that it takes 16 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HashedKey {
    hash: u32,
    subscription: u32,
    sequence: u64,
}

impl HashedKey {
    const fn new(hash: u32, key: PendingKey) -> Self {
        Self { hash, subscription: key.subscription, sequence: key.sequence }
    }

    /// Returns the lowest key with this hash.
    const fn first(hash: u32) -> Self {
        Self { hash, subscription: 0, sequence: 0 }
    }

    const fn key(self) -> PendingKey {
        PendingKey { sequence: self.sequence, subscription: self.subscription }
    }
}

/// A consumer's rejection of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Nack {
    /// The JSON error. The caller limits its length.
    pub error: Box<str>,
    /// Whether another attempt is allowed.
    pub(crate) retryable: bool,
}

/// The state of one delivery: waiting for a stream, in flight, or in backoff.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Pending {
    event_id: Box<str>,
    /// `None` for the default policy without a nack.
    terms: Option<Arc<RetryTerms>>,
    expires_at: Deadline,
    previous: u64,
    attempts: u8,
    /// Before the first attempt, the time of its arrival.
    last_attempt: PackedTime,
    /// When the last attempt times out or failed. [`NEVER`] while the next one waits for a stream.
    fails_at: Deadline,
    /// The position of its last attempt among all that the session has sent; 0 before the first.
    order: u64,
    /// The stream that received its last attempt, if its subscription is shared.
    worker: Option<WorkerId>,
    lease: QueueLease,
    /// Its last attempt does not count, because a restart or a departing worker interrupted it. The next transmission
    /// has the same attempt number.
    is_interrupted: bool,
    /// A worker crashed or hung while it held this delivery, which may have been the cause.
    is_suspect: bool,
    /// Its worker has reported progress on the last attempt.
    is_started: bool,
    /// A checksum of the event, which distinguishes events that share an id. 0 until this process has sent it.
    content: u32,
    /// A hash of the event's `task_id`. 0 if it has none or has not been sent.
    task: u32,
}

/// Unix milliseconds in six bytes, which last until the year 10889.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PackedTime([u16; 3]);

impl PackedTime {
    const fn new(ms: u64) -> Self {
        Self([(ms >> 32) as u16, (ms >> 16) as u16, ms as u16])
    }

    fn as_millis(self) -> u64 {
        self.0.iter().fold(0, |ms, part| ms << 16 | u64::from(*part))
    }
}

/// Whether a delivery counts towards the limits of its work queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueLease {
    /// No work queue has sent it.
    Unleased,
    /// It was sent and awaits an answer.
    Held,
    /// Its queue has a name, and its worker has reconnected without `resume`, so it has probably restarted. The lease
    /// takes no credit, and runs on until that worker can take the next attempt.
    Unconfirmed,
    /// Its queue has no name, and its worker has reconnected without `resume`, which it may not know. The lease takes
    /// no credit, and runs on until an answer or its timeout.
    Kept,
    /// It waits for a backoff to end, or for a worker.
    Ended,
}

/// The rarely used part of a [`Pending`]. Consecutive deliveries share it if it is equal.
#[derive(Debug, PartialEq)]
struct RetryTerms {
    policy: RetryPolicy,
    nack: Option<Nack>,
}

impl RetryTerms {
    fn new(policy: RetryPolicy, nack: Option<Nack>) -> Option<Arc<Self>> {
        (policy != RetryPolicy::default() || nack.is_some()).then(|| Arc::new(Self { policy, nack }))
    }
}

/// An attempt that must be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Attempt {
    /// The attempt number, from 1.
    pub number: u32,
    /// Whether the event was sent before, so that `event.redelivered` must precede it.
    pub(crate) again: bool,
}

impl Attempt {
    /// Checks whether this is a retry, given the attempts made before. Resending the current attempt to another stream
    /// is not a retry.
    pub(crate) const fn is_retry(self, attempts_before: u32) -> bool {
        self.again && self.number > attempts_before
    }
}

/// Why a delivery became a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeadLetterReason {
    /// The event has expired.
    Expired,
    /// The last attempt was not answered in time.
    NoAck,
    /// The last attempt was rejected; see [`Pending::nack`].
    Nacked,
}

/// The action for a delivery whose timer is due.
#[derive(Debug, PartialEq)]
pub(crate) enum DueDelivery {
    /// Begin the next attempt if a stream is live. Otherwise the delivery waits for the next stream.
    Attempt(PendingKey),
    /// The delivery has been removed, and must become a dead letter.
    DeadLetter(PendingKey, Pending, DeadLetterReason),
}

/// All pending deliveries of one session.
#[derive(Debug, Default)]
pub(crate) struct Deliveries {
    /// By subscription and sequence; none of the inner maps is empty.
    subscriptions: BTreeMap<u32, DenseMap<u64, Pending>>,
    times: DenseMap<(Deadline, PendingKey), ()>,
    /// The deliveries by event id. Lookups also compare the id itself.
    ids: DenseMap<HashedKey, ()>,
    /// Like `ids`, for the `task_id` of the deliveries that were sent.
    tasks: DenseMap<HashedKey, ()>,
    /// Keyed, so that no client can choose ids that collide.
    hasher: RandomState,
    progress: AckProgress,
    queues: WorkQueues,
    fleet: WorkerFleet,
    /// The sequences of the events that must not be sent, because their commit has not finished. Ascending.
    unstored: VecDeque<u64>,
    /// The terms of the last delivery that had any.
    last_terms: Option<Arc<RetryTerms>>,
}

impl Pending {
    /// Creates an unsent delivery. `previous` is the sequence last delivered to the same subscription, or 0.
    #[must_use]
    pub(crate) fn new(event_id: &str, policy: RetryPolicy, expires_at: Option<Deadline>, previous: u64) -> Self {
        Self {
            event_id: event_id.into(),
            terms: RetryTerms::new(policy, None),
            expires_at: expires_at.unwrap_or(NEVER),
            previous,
            attempts: 0,
            last_attempt: PackedTime::new(0),
            fails_at: NEVER,
            order: 0,
            worker: None,
            lease: QueueLease::Unleased,
            is_interrupted: false,
            is_suspect: false,
            is_started: false,
            content: 0,
            task: 0,
        }
    }

    pub(crate) const fn with_arrival_time(mut self, wall_ms: u64) -> Self {
        self.last_attempt = PackedTime::new(wall_ms);
        self
    }

    /// Restores the attempt count after a restart. The last attempt gets its full ack timeout again.
    #[must_use]
    pub(crate) fn with_restored_attempts(mut self, attempts: u32, last_attempt_ms: u64, now: Now) -> Self {
        self.attempts = u8::try_from(attempts).unwrap_or(u8::MAX);
        self.last_attempt = PackedTime::new(last_attempt_ms);
        if attempts > 0 {
            self.fails_at = now.after(self.policy().ack_timeout());
        }
        self
    }

    /// Fails the delivery now. If `why` is not retryable, it is due as a dead letter at once.
    #[must_use]
    pub(crate) fn with_failure(mut self, why: Nack, now: Now) -> Self {
        self.fail_current_attempt(why, now);
        self
    }

    fn fail_current_attempt(&mut self, why: Nack, now: Now) {
        self.fails_at = Deadline(now.0);
        self.is_interrupted = false;
        self.terms = RetryTerms::new(self.policy(), Some(why));
        if self.is_leased() {
            self.lease = QueueLease::Ended;
        }
    }

    /// Restores a nack that arrived `age_ms` before a restart. A backoff that had not ended starts again.
    pub(crate) fn with_restored_nack(self, nack: Nack, age_ms: u64, now: Now) -> Self {
        let mut entry = self.with_failure(nack, now);
        if !entry.is_last_attempt() && entry.retry_deadline().is_due(Now(now.0 + age_ms)) {
            entry.fails_at = NEVER;
        }
        entry
    }

    /// Returns the event's id.
    #[must_use]
    pub(crate) fn event_id(&self) -> &str {
        &self.event_id
    }

    /// Returns the sequence delivered to the same subscription before this one, or 0.
    #[must_use]
    pub(crate) const fn previous(&self) -> u64 {
        self.previous
    }

    /// Returns whether the delivery has an expiry time.
    #[must_use]
    pub(crate) fn expires(&self) -> bool {
        self.expires_at != NEVER
    }

    /// Returns the number of attempts made.
    #[must_use]
    pub(crate) const fn attempts(&self) -> u32 {
        self.attempts as u32
    }

    /// Returns the start of the last attempt, in Unix milliseconds.
    #[must_use]
    pub(crate) fn last_attempt_ms(&self) -> Option<u64> {
        (self.attempts > 0).then_some(self.last_attempt.as_millis())
    }

    /// Returns the nack of the last attempt, if there was one.
    #[must_use]
    pub(crate) fn nack(&self) -> Option<&Nack> {
        self.terms.as_ref()?.nack.as_ref()
    }

    /// Returns when the next attempt or the dead letter is due without an ack, or `None` while it waits for a stream.
    #[must_use]
    pub(crate) fn next_retry_at(&self) -> Option<Deadline> {
        Some(self.retry_deadline()).filter(|&at| at != NEVER)
    }

    fn policy(&self) -> RetryPolicy {
        self.terms.as_ref().map(|terms| terms.policy).unwrap_or_default()
    }

    /// Returns whether no further attempt is allowed.
    fn is_last_attempt(&self) -> bool {
        let is_exhausted = !self.is_interrupted && self.attempts() >= self.policy().max_attempts;
        is_exhausted || self.nack().is_some_and(|nack| !nack.retryable)
    }

    const fn is_leased(&self) -> bool {
        matches!(self.lease, QueueLease::Held | QueueLease::Unconfirmed | QueueLease::Kept)
    }

    /// Records that the worker has shown that it has the delivery, so that the attempt counts.
    fn confirm_worker_received(&mut self) {
        self.is_interrupted = false;
        if self.is_leased() {
            self.lease = QueueLease::Held;
        }
    }

    fn dead_letter_risk_of_attempt(&self, attempt: u32) -> AttemptRisk {
        let is_last = attempt >= self.policy().max_attempts;
        AttemptRisk { is_retry: attempt > 1, is_last, is_suspect: self.is_suspect }
    }

    fn is_in_flight(&self, now: Now) -> bool {
        self.fails_at != NEVER && !self.fails_at.is_due(now)
    }

    fn retry_deadline(&self) -> Deadline {
        // The addition saturates, so `NEVER` stays `NEVER`.
        if self.is_last_attempt() {
            self.fails_at
        } else {
            Now(self.fails_at.0).after(self.policy().delay_after(self.attempts()))
        }
    }

    /// Returns whether the delivery has expired or its last attempt has failed.
    pub(crate) fn is_expired_or_exhausted(&self, now: Now) -> bool {
        self.expires_at.is_due(now) || (self.is_last_attempt() && self.fails_at.is_due(now))
    }

    /// Returns the delivery's next timer.
    fn next_timer_at(&self) -> Deadline {
        let next = if self.is_leased() { self.fails_at } else { self.retry_deadline() };
        next.min(self.expires_at)
    }
}

impl Deliveries {
    /// Adds or replaces a delivery, without beginning an attempt.
    pub(crate) fn track(&mut self, key: PendingKey, mut entry: Pending) {
        self.remove(key);
        if entry.terms == self.last_terms {
            entry.terms.clone_from(&self.last_terms);
        } else if entry.terms.is_some() {
            self.last_terms.clone_from(&entry.terms);
        }
        if entry.attempts > 0 && entry.order == 0 {
            entry.order = self.progress.allocate_send_number();
        }
        self.progress.extend_ack_retention_for(&entry);
        self.queues.index_delivery(&mut self.fleet, key, &entry);
        self.ids.insert(HashedKey::new(self.hash_event_id(&entry.event_id), key), ());
        if entry.task != 0 {
            self.tasks.insert(HashedKey::new(entry.task, key), ());
        }
        if entry.next_timer_at() != NEVER {
            self.times.insert((entry.next_timer_at(), key), ());
        }
        self.subscriptions.entry(key.subscription).or_default().insert(key.sequence, entry);
    }

    /// Holds back the deliveries of the newest event until [`Self::on_commit_finished`].
    pub(crate) fn hold_until_committed(&mut self, sequence: u64) {
        self.unstored.push_back(sequence);
    }

    /// Records that an event's commit has succeeded or failed. Returns whether the event was waiting for it.
    pub(crate) fn on_commit_finished(&mut self, sequence: u64) -> bool {
        let was_waiting = self.unstored.binary_search(&sequence).map(|index| self.unstored.remove(index)).is_ok();
        if self.unstored.is_empty() {
            self.unstored = VecDeque::new();
        }
        was_waiting
    }

    /// Returns whether the event with this sequence waits for its commit.
    pub(crate) fn awaits_commit(&self, sequence: u64) -> bool {
        self.unstored.binary_search(&sequence).is_ok()
    }

    /// Returns whether no event up to and including `sequence` waits for its commit.
    pub(crate) fn is_stored(&self, sequence: u64) -> bool {
        self.unstored.front().is_none_or(|first| sequence < *first)
    }

    /// Rolls back an ack or nack. A delivery that waited for a stream may have missed one, so it is due after a
    /// backoff.
    pub(crate) fn restore(&mut self, key: PendingKey, mut entry: Pending, now: Now) {
        // A work queue finds its waiting deliveries by itself.
        if entry.fails_at == NEVER && self.queues.options(key.subscription).is_none() {
            entry.fails_at = Deadline(now.0);
        }
        // Progress that arrived since the answer must not extend the lease.
        if let Some(worker) = entry.worker {
            self.apply_renewals_of_worker(worker);
        }
        self.track(key, entry);
    }

    /// Begins the next attempt, or repeats the one in flight with the same number and deadline. `wall_ms` is the Unix
    /// time. Returns `None` if the delivery is settled, expired, in backoff or about to become a dead letter.
    pub(crate) fn begin_attempt(&mut self, key: PendingKey, now: Now, wall_ms: u64) -> Option<Attempt> {
        self.extend_timeout_after_earlier_acks(key);
        let entry = self.get(key).filter(|entry| !entry.is_expired_or_exhausted(now))?;
        let again = entry.attempts > 0;

        if !entry.is_in_flight(now) {
            if entry.next_retry_at().is_some_and(|at| !at.is_due(now)) {
                return None;
            }

            let order = self.progress.allocate_send_number();
            let is_queued = self.queues.options(key.subscription).is_some();
            self.modify_delivery_and_reindex(key, |entry| {
                if !std::mem::take(&mut entry.is_interrupted) {
                    entry.attempts = entry.attempts.saturating_add(1);
                }
                if is_queued {
                    entry.lease = QueueLease::Held;
                    entry.worker = None;
                }
                entry.last_attempt = PackedTime::new(wall_ms);
                entry.fails_at = now.after(entry.policy().ack_timeout());
                entry.order = order;
                if entry.nack().is_some() {
                    entry.terms = RetryTerms::new(entry.policy(), None);
                }
            });
        }

        self.get(key).map(|entry| Attempt { number: entry.attempts(), again })
    }

    fn apply_nack_to_deliveries(
        &mut self,
        mut keys: Vec<PendingKey>,
        nack: &Nack,
        now: Now,
    ) -> Vec<(PendingKey, Pending)> {
        for &key in &keys {
            self.extend_timeout_after_earlier_acks(key);
        }
        let concerns = |entry: &Pending| {
            !entry.is_expired_or_exhausted(now) && (!nack.retryable || entry.is_in_flight(now) || entry.is_interrupted)
        };
        keys.retain(|&key| self.get(key).is_some_and(concerns));
        let before = keys.iter().filter_map(|&key| Some((key, self.get(key)?.clone()))).collect();
        for key in keys {
            self.modify_delivery_and_reindex(key, |entry| entry.fail_current_attempt(nack.clone(), now));
        }
        before
    }

    /// Removes a delivery.
    pub(crate) fn remove(&mut self, key: PendingKey) -> Option<Pending> {
        let entries = self.subscriptions.get_mut(&key.subscription)?;
        let mut entry = entries.remove(key.sequence)?;
        if entries.is_empty() {
            self.subscriptions.remove(&key.subscription);
        }
        self.times.remove((entry.next_timer_at(), key));
        self.ids.remove(HashedKey::new(self.hash_event_id(&entry.event_id), key));
        if entry.task != 0 {
            self.tasks.remove(HashedKey::new(entry.task, key));
        }
        self.queues.unindex_delivery(&mut self.fleet, key, &entry);
        entry.fails_at = self.renewed_deadline(&entry).unwrap_or(entry.fails_at);
        Some(entry)
    }

    /// Removes and returns the first `most` deliveries of an ended subscription. The rest can still be settled or fall
    /// due.
    pub(crate) fn end_subscription(&mut self, subscription: u32, most: usize) -> Vec<(PendingKey, Pending)> {
        let sequences = self.subscriptions.get(&subscription).into_iter().flat_map(|all| all.iter_from(0)).take(most);
        let keys: Vec<_> = sequences.map(|&(sequence, _)| PendingKey { sequence, subscription }).collect();
        keys.into_iter().filter_map(|key| Some((key, self.remove(key)?))).collect()
    }

    /// Returns the earliest timer.
    #[must_use]
    pub(crate) fn next_at(&self) -> Option<Deadline> {
        self.times.first().map(|&((at, _), ())| at)
    }

    /// Takes the action of the earliest due timer.
    pub(crate) fn take_due(&mut self, now: Now) -> Option<DueDelivery> {
        let key = self.due(now)?;
        let entry = self.get(key)?;
        if !entry.is_expired_or_exhausted(now) {
            self.modify_delivery_and_reindex(key, |entry| entry.fails_at = NEVER);
            return Some(DueDelivery::Attempt(key));
        }
        let why = match entry.nack() {
            _ if entry.expires_at.is_due(now) => DeadLetterReason::Expired,
            Some(_) => DeadLetterReason::Nacked,
            None => DeadLetterReason::NoAck,
        };
        self.remove(key).map(|entry| DueDelivery::DeadLetter(key, entry, why))
    }

    /// Returns the delivery that [`Self::take_due`] would handle.
    #[must_use]
    pub(crate) fn due(&self, now: Now) -> Option<PendingKey> {
        self.times.first().and_then(|&((at, key), ())| at.is_due(now).then_some(key))
    }

    /// Returns a subscription's first pending delivery.
    #[must_use]
    pub(crate) fn first_pending_key(&self, subscription: u32) -> Option<PendingKey> {
        let &(sequence, _) = self.subscriptions.get(&subscription)?.first()?;
        Some(PendingKey { sequence, subscription })
    }

    /// Returns at most `most` keys after `after`, in order, up to and including the sequence `up_to`.
    #[must_use]
    pub(crate) fn page(&self, after: PendingKey, up_to: u64, most: usize) -> Vec<PendingKey> {
        let first = |subscription: u32, from: u64| {
            let &(sequence, _) = self.subscriptions.get(&subscription)?.iter_from(from).next()?;
            (sequence <= up_to).then_some(Reverse(PendingKey { sequence, subscription }))
        };
        let from = |subscription| after.sequence.saturating_add((subscription <= after.subscription).into());
        let mut heads: BinaryHeap<_> = self.subscriptions.keys().filter_map(|&s| first(s, from(s))).collect();
        let mut page = Vec::new();
        while let Some(Reverse(key)) = heads.pop()
            && page.len() < most
        {
            heads.extend(first(key.subscription, key.sequence + 1));
            page.push(key);
        }
        page
    }

    /// Returns a delivery's state.
    #[must_use]
    pub(crate) fn get(&self, key: PendingKey) -> Option<&Pending> {
        self.subscriptions.get(&key.subscription)?.get(key.sequence)
    }

    /// Returns the number of pending deliveries.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    /// Returns whether the limit of pending deliveries with this event id has been reached.
    #[must_use]
    pub(crate) fn is_event_id_at_limit(&self, event_id: &str) -> bool {
        let hash = self.hash_event_id(event_id);
        self.ids
            .iter_from(HashedKey::first(hash))
            .take_while(move |(id, ())| id.hash == hash)
            .nth(SAME_ID_MAX - 1)
            .is_some()
    }

    /// Returns whether no delivery is pending.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Returns a subscription's number of pending deliveries.
    #[must_use]
    pub(crate) fn count(&self, subscription: u32) -> usize {
        self.subscriptions.get(&subscription).map_or(0, DenseMap::len)
    }

    /// Returns the last sequence delivered to a subscription before its first pending one, or 0 if there was none.
    /// Returns `None` if nothing is pending.
    #[must_use]
    pub(crate) fn cursor(&self, subscription: u32) -> Option<u64> {
        self.subscriptions.get(&subscription)?.first().map(|(_, first)| first.previous)
    }

    fn hash_event_id(&self, event_id: &str) -> u32 {
        self.hasher.hash_one(event_id) as u32
    }

    fn keys_for_event_id(&self, event_id: &str) -> impl Iterator<Item = PendingKey> {
        let hash = self.hash_event_id(event_id);
        let alike = self.ids.iter_from(HashedKey::first(hash)).take_while(move |(id, ())| id.hash == hash);
        let keys = alike.map(|(id, ())| id.key());
        keys.filter(move |&key| self.get(key).is_some_and(|entry| *entry.event_id == *event_id))
    }

    /// Modifies a delivery and updates its timer and work queue.
    fn modify_delivery_and_reindex(&mut self, key: PendingKey, change: impl FnOnce(&mut Pending)) {
        let entries = self.subscriptions.get_mut(&key.subscription);
        let Some(entry) = entries.and_then(|entries| entries.get_mut(key.sequence)) else { return };
        let before = entry.next_timer_at();
        self.queues.unindex_delivery(&mut self.fleet, key, entry);
        change(entry);
        self.queues.index_delivery(&mut self.fleet, key, entry);
        let after = entry.next_timer_at();
        if after == before {
            return;
        }
        self.times.remove((before, key));
        if after != NEVER {
            self.times.insert((after, key), ());
        }
    }
}

#[cfg(test)]
mod tests;
