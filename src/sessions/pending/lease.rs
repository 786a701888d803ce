//! The lease that a worker holds on a delivery: how it starts, is renewed and is answered (protocol §5).
//!
//! A lease starts when an attempt is sent and lasts for the ack timeout. An ack or nack ends it, and a progress event
//! renews it.
//!
//! A delivery is in flight while its lease is `Held`. Its timer fires when the lease runs out, which frees the slot,
//! and again when the backoff ends. An attempt that a restart or a departing worker *interrupted* is sent again with
//! the same number. A worker's failure is stored as a nack, so that attempt stays used.
//!
//! The database records a lease's holder only for streams with a `worker_id`, and does not record workers' health. When
//! a worker reconnects without `resume`, its leases keep their timeouts but take no credit until progress makes them
//! `Held` again. On an unnamed queue they are `Kept`, and wait for an answer or their timeout. On a named queue they
//! are `Unconfirmed`, and only that worker may get their next attempt before they run out.

use std::collections::BTreeMap;

use super::retry::RetryPolicy;
use super::worker_eligibility::WorkerId;
use super::{
    AT_ONCE, Attempt, Deliveries, HashedKey, NEVER, Nack, Pending, PendingKey, QueueLease, RetryTerms, SAME_ID_MAX,
};
use crate::base::time::Now;

/// The properties of an event that its lease depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseTerms<'a> {
    pub(crate) json: &'a str,
    pub(crate) task_id: Option<&'a str>,
    /// The event's own ack timeout, which takes precedence over that of the subscription.
    pub(crate) ack_timeout_ms: Option<u64>,
}

/// The delivery that an ack or nack names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AckTarget<'a> {
    pub(crate) event_id: &'a str,
    /// Distinguishes events that share an id.
    pub(crate) sequence: Option<u64>,
    /// The attempt that the answer is about.
    pub(crate) attempt: Option<u32>,
}

/// The task that a progress event names, and what its sender claims to hold.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProgressReport<'a> {
    pub(crate) causation_id: Option<&'a str>,
    pub(crate) task_id: Option<&'a str>,
    pub(crate) attempt: Option<u32>,
    /// The sender, if it gave its name. The inner value is `None` if no worker has that name.
    pub(crate) worker: Option<Option<WorkerId>>,
}

impl ProgressReport<'_> {
    /// Returns whether this report can come from the worker that holds the current attempt.
    fn is_from_lease_holder(&self, entry: &Pending) -> bool {
        // A worker that got a task again after a reconnect may still be running the earlier attempt.
        let may_be_resent = entry.is_suspect && self.worker.is_some();
        self.attempt.is_none_or(|attempt| may_be_resent || attempt >= entry.attempts())
            && self.worker.is_none_or(|worker| entry.worker.is_none() || worker == entry.worker)
    }
}

/// The result of a progress event.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseRenewal {
    /// How many deliveries were examined.
    pub(crate) examined: usize,
    /// Whether the sender still holds a lease on the task.
    pub(crate) is_held: bool,
}

/// Hashes a `task_id`. The hash is never 0, and is the same in every process because it is stored.
fn hash_task_id(task_id: &str) -> u32 {
    crc32fast::hash(task_id.as_bytes()).max(1)
}

impl Pending {
    /// Marks the last attempt as interrupted by a restart. The delivery waits for a stream and uses no attempt.
    pub(crate) const fn with_attempt_interrupted_by_restart(mut self) -> Self {
        if self.attempts > 0 {
            self.is_interrupted = true;
            self.fails_at = NEVER;
        }
        self
    }

    pub(crate) const fn is_suspected_of_crashing_workers(&self) -> bool {
        self.is_suspect
    }

    pub(crate) const fn task_id_hash(&self) -> u32 {
        self.task
    }

    pub(crate) fn ack_timeout_ms(&self) -> u64 {
        self.policy().ack_timeout_ms
    }
}

impl Deliveries {
    /// Begins or repeats an attempt like [`Self::begin_attempt`], with the ack timeout that applies now.
    pub(crate) fn begin_leased_attempt(
        &mut self,
        key: PendingKey,
        terms: LeaseTerms<'_>,
        now: Now,
        wall_ms: u64,
    ) -> Option<Attempt> {
        let timeout = terms.ack_timeout_ms.or(self.queues.ack_timeout_ms(key.subscription));
        let timeout = timeout.unwrap_or(RetryPolicy::default().ack_timeout_ms);
        let content = crc32fast::hash(terms.json.as_bytes()).max(1);
        self.set_lease_properties(key, timeout, content, terms.task_id.map_or(0, hash_task_id));
        self.begin_attempt(key, now, wall_ms)
    }

    /// Sets the properties of a delivery that affect neither its timer nor its queue.
    fn set_lease_properties(&mut self, key: PendingKey, ack_timeout_ms: u64, content: u32, task: u32) {
        // Recorded progress must be applied with the timeout that the lease had then.
        if let Some(entry) = self.get(key)
            && let Some(worker) = entry.worker
            && entry.is_leased()
            && entry.ack_timeout_ms() != ack_timeout_ms
        {
            self.apply_renewals_of_worker(worker);
            self.record_long_lease(key, ack_timeout_ms);
        }

        let entries = self.subscriptions.get_mut(&key.subscription);
        let Some(entry) = entries.and_then(|entries| entries.get_mut(key.sequence)) else { return };
        entry.content = content;
        if entry.task == 0 && task != 0 {
            entry.task = task;
            self.tasks.insert(HashedKey::new(task, key), ());
        }
        if entry.ack_timeout_ms() != ack_timeout_ms {
            let terms = RetryTerms::new(RetryPolicy { ack_timeout_ms, ..entry.policy() }, entry.nack().cloned());
            if terms != self.last_terms {
                self.last_terms = terms;
            }
            entry.terms.clone_from(&self.last_terms);
            self.progress.extend_ack_retention_for(entry);
        }
    }

    /// Gives a shared delivery back to the named worker that held it before a restart, for one ack timeout. Leases
    /// must be restored in the order in which they were sent.
    pub(crate) fn restore_lease(&mut self, key: PendingKey, worker: WorkerId, task: u32, timeout_ms: u64, now: Now) {
        self.set_lease_properties(key, timeout_ms, 0, task);
        self.fleet.removals.insert(worker, (AT_ONCE, None));
        let order = self.progress.allocate_send_number();
        self.modify_delivery_and_reindex(key, |entry| {
            entry.lease = QueueLease::Held;
            entry.order = order;
            entry.fails_at = now.after(entry.policy().ack_timeout());
        });
        self.assign_worker(key, worker, true);
    }

    pub(crate) fn restore_crash_suspect_flag(&mut self, key: PendingKey) {
        self.modify_delivery_and_reindex(key, |entry| entry.is_suspect = true);
    }

    /// Ends the lease of a queued delivery whose timer is due, which frees its slot. Returns whether it did.
    pub(crate) fn end_lease(&mut self, key: PendingKey, now: Now) -> bool {
        let has_lapsed = self.get(key).is_some_and(|entry| entry.is_leased() && !entry.is_expired_or_exhausted(now));
        if has_lapsed {
            self.modify_delivery_and_reindex(key, |entry| {
                // The timeout of a kept lease is the first evidence that its worker restarted.
                let has_crashed = entry.lease == QueueLease::Kept;
                entry.is_suspect |= has_crashed;
                entry.lease = QueueLease::Ended;
                // Neither a crash nor an interruption has a backoff.
                if has_crashed || entry.is_interrupted {
                    entry.fails_at = NEVER;
                }
            });
        }
        has_lapsed
    }

    /// Restarts the ack timeouts of the deliveries that a progress event names, and of those that wait behind them on
    /// the same stream. If a worker names an attempt that is not the current one, all its deliveries wait behind that.
    pub(crate) fn renew_leases(&mut self, report: ProgressReport<'_>, now: Now) -> LeaseRenewal {
        let ProgressReport { causation_id, task_id, .. } = report;
        let mut keys: Vec<_> =
            causation_id.into_iter().chain(task_id).flat_map(|id| self.keys_for_event_id(id)).collect();
        if let Some(hash) = task_id.map(hash_task_id) {
            let named = self
                .tasks
                .iter_from(HashedKey::first(hash))
                .take_while(|(task, ())| task.hash == hash)
                .take(SAME_ID_MAX);
            keys.extend(named.map(|(task, ())| task.key()));
        }

        let mut examined = keys.len();
        let mut is_held = false;
        let is_unambiguous = keys.iter().all(|key| key.sequence == keys[0].sequence);
        let mut earliest = BTreeMap::new();
        for key in keys {
            if self.restart_timeout(key, now) {
                let own = self.get(key).filter(|entry| report.is_from_lease_holder(entry)).map(|entry| entry.worker);
                is_held |= own.is_some();
                let was_kept = self.is_lease_kept_after_reconnect(key);
                self.modify_delivery_and_reindex(key, |entry| {
                    if own.is_some() {
                        entry.confirm_worker_received();
                        entry.is_started |= is_unambiguous;
                    }
                    let is_earlier =
                        own.flatten().is_some() && report.attempt.is_some_and(|one| one < entry.attempts());
                    let sent = if is_earlier { 0 } else { entry.order };
                    earliest.entry(entry.worker).and_modify(|order| *order = sent.min(*order)).or_insert(sent);
                });
                if let Some(worker) = own.flatten() {
                    self.record_worker_progress(worker, key, report.attempt, was_kept, now);
                }
            }
        }

        if let Some(worker) = report.worker.flatten()
            && !is_held
            && report.attempt.is_some()
        {
            earliest.insert(Some(worker), 0);
        }
        for (worker, order) in earliest {
            let Some(worker) = worker else {
                self.restart_timeouts_of_later_attempts(order, now);
                continue;
            };
            examined += self.renew_later_leases(worker, order, now);
        }

        LeaseRenewal { examined, is_held }
    }

    /// Records what progress proves: that a worker runs two tasks, or has not restarted since it got this one.
    fn record_worker_progress(
        &mut self,
        id: WorkerId,
        key: PendingKey,
        attempt: Option<u32>,
        was_kept: bool,
        now: Now,
    ) {
        self.record_worker_activity(id, now);
        let Some((is_started, attempts)) = self.get(key).map(|one| (one.is_started, one.attempts())) else { return };
        let Some(worker) = self.fleet.workers.get_mut(&id) else { return };
        if is_started && *worker.first_reported.get_or_insert(key.sequence) != key.sequence {
            let was_on_probation = worker.probation_ends.replace(AT_ONCE) != Some(AT_ONCE);
            self.fleet.is_prefetch_doubted &= !was_on_probation;
        }
        if was_kept || attempt.is_some_and(|attempt| attempt < attempts) {
            worker.crashes = 0;
        }
    }

    /// Gives an attempt its whole ack timeout again. Returns false if it has already failed or was not sent.
    pub(super) fn restart_timeout(&mut self, key: PendingKey, now: Now) -> bool {
        self.extend_timeout_after_earlier_acks(key);
        let is_running = self.get(key).is_some_and(|entry| entry.is_in_flight(now));
        if is_running {
            self.modify_delivery_and_reindex(key, |entry| entry.fails_at = now.after(entry.policy().ack_timeout()));
        }
        is_running
    }

    pub(crate) fn apply_ack(&mut self, target: AckTarget<'_>) -> Vec<(PendingKey, Pending)> {
        self.keys_for_ack_target(target).into_iter().filter_map(|key| Some((key, self.remove(key)?))).collect()
    }

    /// Fails the attempts that a nack is about, unless a later attempt has begun. Returns their previous states.
    pub(crate) fn apply_nack(&mut self, target: AckTarget<'_>, nack: &Nack, now: Now) -> Vec<(PendingKey, Pending)> {
        let mut keys = self.keys_for_ack_target(target);
        // A client may reject an event that has not been sent yet. That is safe, because the event becomes a dead
        // letter, whereas an ack would lose it.
        if keys.is_empty() && !nack.retryable && target.sequence.is_none() && target.attempt.is_none() {
            keys.extend(self.keys_for_event_id(target.event_id));
            let oldest = keys.iter().map(|key| key.sequence).min();
            keys.retain(|key| Some(key.sequence) == oldest);
        }
        if let Some(attempt) = target.attempt {
            keys.retain(|key| self.get(*key).is_some_and(|entry| entry.attempts() <= attempt));
        }
        self.apply_nack_to_deliveries(keys, nack, now)
    }

    /// Returns the sequence of the oldest event with the id that an answer names, if the answer finds no sent one.
    pub(crate) fn oldest_unsent_sequence_for_ack(&self, target: AckTarget<'_>) -> Option<u64> {
        let oldest = self.keys_for_event_id(target.event_id).map(|key| key.sequence).min()?;
        if target.sequence.is_none() && self.keys_for_ack_target(target).is_empty() { Some(oldest) } else { None }
    }

    /// Returns the deliveries of the event that an ack or nack names. Without a sequence, only sent events qualify, and
    /// the one that has awaited a response longest is chosen, together with its identical copies.
    fn keys_for_ack_target(&self, target: AckTarget<'_>) -> Vec<PendingKey> {
        let mut keys: Vec<_> = self.keys_for_event_id(target.event_id).collect();
        if let Some(sequence) = target.sequence {
            keys.retain(|key| key.sequence == sequence);
            return keys;
        }
        let is_sent = |key: PendingKey| self.get(key).filter(|entry| entry.attempts > 0).map(|entry| (key, entry));
        if let [only] = keys[..] {
            keys.truncate(usize::from(is_sent(only).is_some()));
            return keys;
        }
        let sent: Vec<_> = keys.iter().copied().filter_map(is_sent).collect();
        let has_failed = |entry: &Pending| entry.fails_at == NEVER || entry.nack().is_some();
        let first = sent.iter().min_by_key(|(_, entry)| (has_failed(entry), entry.order));
        let Some(&(first, &Pending { content, .. })) = first else { return Vec::new() };
        let copies = sent.iter().filter(|(key, entry)| *key == first || (content != 0 && entry.content == content));
        let mut sequences: Vec<_> = copies.map(|(key, _)| key.sequence).collect();
        sequences.sort_unstable();
        keys.retain(|key| sequences.binary_search(&key.sequence).is_ok());
        keys
    }
}
