//! Keeps or takes back the leases of workers that disconnect, reconnect or stop answering (protocol §5).
//!
//! A disconnected worker may be unable to report progress. Its attempts therefore last at least for the reconnect time,
//! plus that time again or their ack timeout, whichever is shorter.
//!
//! A worker that reconnects without `resume` may have restarted, so a task takes none of its capacity until it reports
//! progress on it. No other worker gets the task before its ack timeout, unless this one crashes. Tasks that the relay
//! interrupted stay as they are.
//!
//! The stream of a silent worker is ended only while it holds no task. A stream without a `worker_id` stays open while
//! all workers are silent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::lease::AckTarget;
use super::worker_eligibility::{COUNTED_FAILURES_MAX, EXIT_TIME, QueueWorker, WorkerHealth, WorkerId};
use super::worker_loads::WorkerLoads;
use super::{AT_ONCE, Deliveries, NEVER, Nack, Pending, PendingKey, QueueLease};
use crate::base::time::{Deadline, Now};

/// How long after a missed task the relay ends a worker's stream. A live worker then reconnects.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long failing workers leave last retries to the replacement of a healthy worker that has stopped.
const REPLACEMENT_TIME: Duration = Duration::from_secs(30);

const WORKER_FAILED: &str =
    r#"{"code":"session_error","message":"the worker disconnected without an answer","retryable":true}"#;

/// Why a stream gives up its deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The worker announced that it would stop, or reports that it does not have them.
    Declared,
    /// The relay ended the stream.
    Orderly,
    /// The stream ended without notice.
    Failure,
}

#[derive(Debug, Default)]
pub(super) struct WorkerFleet {
    /// A stream has no entry until there is something to record.
    pub(super) workers: BTreeMap<WorkerId, QueueWorker>,
    pub(super) loads: WorkerLoads,
    /// A wrapping count of the workers and buckets that searches have examined. A `Cell` would make sessions `!Sync`.
    examined: AtomicUsize,
    /// When workers are removed. A worker with a grace period is removed whatever it holds, and a worker without one
    /// only once it holds nothing.
    pub(super) removals: BTreeMap<WorkerId, (Deadline, Option<Duration>)>,
    /// The crashes that a new worker starts with, because a worker in a crash loop may have a new name each time.
    pub(super) crashes: u8,
    pub(super) replacement_due: Option<Deadline>,
    /// A process exited after one answer and abandoned other tasks, so the next may not use its `prefetch` either. The
    /// doubt ends when a new worker answers, or reports progress on, two tasks.
    pub(super) is_prefetch_doubted: bool,
    /// Until then, a lease may have more than its ack timeout left.
    pub(super) long_leases_until: Option<Deadline>,
}

impl WorkerFleet {
    pub(super) fn count_examined(&self, count: usize) {
        self.examined.store(self.examined.load(Ordering::Relaxed).wrapping_add(count), Ordering::Relaxed);
    }

    /// Iterates over the disconnected workers whose reconnect time has not ended.
    pub(super) fn workers_awaiting_reconnect(&self) -> impl Iterator<Item = WorkerId> + Clone {
        self.removals.iter().filter(|(_, (_, grace))| grace.is_some()).map(|(id, _)| *id)
    }
}

fn record_failed_task(worker: &mut QueueWorker, task: u32, now: Now) {
    worker.failed_tasks.extend((!worker.failed_tasks.contains(&task)).then_some(task));
    worker.failed_tasks.truncate(COUNTED_FAILURES_MAX);
    worker.failed_at = Some(now);
}

impl Deliveries {
    /// Returns a worker's leases with their send order, oldest first.
    pub(super) fn leases_held_by(&self, worker: WorkerId) -> Vec<(u64, PendingKey)> {
        self.fleet.workers.get(&worker).into_iter().flat_map(|worker| &worker.leases).copied().collect()
    }

    pub(super) fn is_lease_kept_after_reconnect(&self, key: PendingKey) -> bool {
        self.get(key).is_some_and(|entry| entry.lease == QueueLease::Kept)
    }

    pub(crate) fn has_worker_record(&self, worker: WorkerId) -> bool {
        self.fleet.workers.contains_key(&worker)
    }

    /// Returns a wrapping count of the workers and buckets that searches have examined.
    pub(crate) fn examined(&self) -> usize {
        self.fleet.examined.load(Ordering::Relaxed)
    }

    /// Returns the increase of [`Self::examined`], which work limits use.
    pub(crate) fn examined_since(&self, before: usize) -> usize {
        self.examined().wrapping_sub(before)
    }

    pub(crate) fn worker_health(&self, id: WorkerId) -> WorkerHealth {
        self.fleet.count_examined(1);
        self.fleet.workers.get(&id).map_or(WorkerHealth::Healthy, QueueWorker::health)
    }

    /// Iterates over the running removal timers, in no particular order.
    fn worker_removals(&self) -> impl Iterator<Item = (Deadline, WorkerId)> {
        self.fleet.count_examined(self.fleet.removals.len());
        let is_idle = |id| self.fleet.workers.get(id).is_none_or(|worker| worker.leases.is_empty());
        let running = self.fleet.removals.iter().filter(move |(id, (_, grace))| grace.is_some() || is_idle(*id));
        running.map(|(id, (at, _))| (*at, *id))
    }

    pub(crate) fn next_worker_removal(&self) -> Option<(Deadline, WorkerId)> {
        self.fleet.removals.first_key_value()?;
        self.worker_removals().min()
    }

    /// Returns the workers whose removal is due, earliest first.
    pub(crate) fn due_worker_removals(&self, now: Now) -> Vec<(Deadline, WorkerId)> {
        let mut due: Vec<_> = self.worker_removals().filter(|(at, _)| at.is_due(now)).collect();
        due.sort_unstable();
        due
    }

    pub(crate) fn postpone_worker_removal(&mut self, worker: WorkerId, now: Now) {
        self.fleet.removals.insert(worker, (now.after(SILENCE_MAX), None));
    }

    /// Records that a worker has posted something.
    pub(crate) fn record_worker_activity(&mut self, id: WorkerId, now: Now) {
        let Some(worker) = self.fleet.workers.get_mut(&id) else { return };
        match self.fleet.removals.get_mut(&id) {
            Some((at, Some(grace))) => *at = now.after(*grace),
            // A worker that the relay disconnected is forgotten with its last lease.
            Some((AT_ONCE, None)) | None => {}
            Some(_) => _ = self.fleet.removals.remove(&id),
        }
        worker.last_active = Some(now);
        worker.missed = None;
        worker.has_missed_several = false;
    }

    /// Records a worker's ack or nack. Only a retryable nack is a failure: any other blames the task.
    pub(crate) fn record_attempt_outcome(&mut self, answered: &Pending, has_failed: bool, now: Now) {
        let Some(id) = answered.worker else { return };
        self.record_worker_activity(id, now);
        let Some(worker) = self.fleet.workers.get_mut(&id) else { return };
        let is_second_answer = worker.probation_ends.is_some_and(|end| end != AT_ONCE);
        self.fleet.is_prefetch_doubted &= !is_second_answer;
        worker.probation_ends = Some(worker.probation_ends.map_or(now.after(EXIT_TIME), |_| AT_ONCE));
        worker.has_rejected = has_failed;
        if has_failed {
            // Only the process that received a task can reject it, so the reconnects were no crashes.
            if answered.lease == QueueLease::Kept {
                worker.crashes = 0;
            }
            return record_failed_task(worker, answered.content, now);
        }
        worker.failed_tasks.clear();
        if std::mem::take(&mut worker.crashes) > 0 {
            self.fleet.crashes = 0;
        }
    }

    /// Records life for a worker that answers too late. Another worker may have the task by now, so the answer must
    /// name the missed attempt, or be one that no attempt was waiting for (`is_unexpected`).
    pub(crate) fn record_late_response_as_activity(&mut self, target: AckTarget<'_>, is_unexpected: bool, now: Now) {
        self.fleet.count_examined(self.fleet.removals.len());

        let is_named = |(id, attempt): &(Box<str>, u32)| {
            **id == *target.event_id && (is_unexpected || target.attempt == Some(*attempt))
        };
        let is_late = |worker: &QueueWorker| worker.missed.as_ref().is_some_and(is_named);
        while let Some(&id) = self.fleet.removals.keys().find(|id| self.fleet.workers.get(id).is_some_and(is_late)) {
            self.record_worker_activity(id, now);
        }
    }

    /// Counts a due delivery against its worker, if the worker let the lease run out.
    pub(crate) fn record_lease_timeout(&mut self, key: PendingKey, now: Now) {
        let is_overdue =
            |one: &&Pending| one.lease == QueueLease::Held && one.fails_at.is_due(now) && !one.is_interrupted;
        let entry = self.subscriptions.get(&key.subscription).and_then(|entries| entries.get(key.sequence));
        let Some(entry @ &Pending { worker: Some(id), .. }) = entry.filter(is_overdue) else { return };
        let Some(worker) = self.fleet.workers.get_mut(&id) else { return };
        record_failed_task(worker, entry.content, now);
        worker.has_rejected = false;
        if worker.last_active.is_none_or(|last| last.after(entry.policy().ack_timeout()) <= entry.fails_at) {
            let (first, _) = worker.missed.get_or_insert_with(|| (entry.event_id.clone(), entry.attempts()));
            worker.has_missed_several |= *first != entry.event_id;
            self.fleet.removals.entry(id).or_insert((now.after(SILENCE_MAX), None));
            self.modify_delivery_and_reindex(key, |entry| entry.is_suspect = true);
        }
    }

    /// Records that a worker drains, or that its stream has ended.
    pub(crate) fn record_worker_departure(&mut self, id: WorkerId, why: Departure, now: Now) {
        let Some(worker) = self.fleet.workers.get(&id) else { return };
        if why == Departure::Failure && !(worker.leases.is_empty() && worker.failed_tasks.is_empty()) {
            self.fleet.crashes = worker.crashes.saturating_add(1);
        }
        if why == Departure::Failure && worker.is_pausing_after_first_response(now) && !worker.held.is_empty() {
            self.fleet.is_prefetch_doubted = true;
        }
        if worker.health() == WorkerHealth::Healthy && worker.last_active.is_some() {
            self.fleet.replacement_due = Some(now.after(REPLACEMENT_TIME));
        }
    }

    /// Keeps a disconnected worker's leases for `grace`. Without one, they stay until they run out, and use no attempt.
    pub(crate) fn keep_leases_for_reconnect(&mut self, worker: WorkerId, grace: Option<Duration>, now: Now) {
        self.fleet.removals.insert(worker, (grace.map_or(AT_ONCE, |grace| now.after(grace)), grace));
        // A crash loop must not extend kept leases forever. Those behind a held one may be waiting in a live worker.
        let leases = self.leases_held_by(worker).into_iter().map(|(_, key)| key);
        for key in leases.skip_while(|key| self.is_lease_kept_after_reconnect(*key)).collect::<Vec<_>>() {
            self.modify_delivery_and_reindex(key, |entry| match grace {
                _ if entry.lease == QueueLease::Unconfirmed => {}
                None => entry.is_interrupted = true,
                // The worker may be unable to post until it is back, and then needs time to report progress.
                Some(grace) => {
                    entry.fails_at = entry.fails_at.max(now.after(grace + grace.min(entry.policy().ack_timeout())));
                }
            });
            self.record_long_lease(key, self.get(key).map_or(0, Pending::ack_timeout_ms));
        }
    }

    /// Handles a worker's new stream. `resumed` has the sorted sequences that it still holds, if it is the same
    /// process. Returns the deliveries that it never received.
    pub(crate) fn handle_worker_attach(&mut self, id: WorkerId, resumed: Option<&[u64]>, now: Now) -> Vec<PendingKey> {
        self.fleet.removals.remove(&id);
        self.fleet.loads.insert(id, self.fleet.workers.get(&id).unwrap_or(&QueueWorker::default()));
        let leases = self.leases_held_by(id);
        // Each crash in a loop needs a new task, so a lease that was kept before is no sign of one.
        let was_busy = leases.iter().any(|(_, key)| !self.is_lease_kept_after_reconnect(*key));

        let Some(worker) = self.fleet.workers.get_mut(&id) else {
            if let (crashes @ 1.., None) = (self.fleet.crashes, resumed) {
                self.fleet.workers.insert(id, QueueWorker { crashes, failed_at: Some(now), ..QueueWorker::default() });
            }
            return Vec::new();
        };

        worker.missed = None;
        worker.has_missed_several = false;
        if resumed.is_none() {
            worker.crashes = worker.crashes.saturating_add(was_busy.into());
            worker.failed_at = Some(now);
            worker.probation_ends = None;
            worker.first_reported = None;
        }

        let mut lost = Vec::new();
        for (_, key) in leases {
            let expects_resume = self.queues.options(key.subscription).is_some_and(|queue| queue.is_named);
            self.modify_delivery_and_reindex(key, |entry| {
                match resumed.map(|held| held.binary_search(&key.sequence).is_ok()) {
                    Some(true) => entry.confirm_worker_received(),
                    Some(false) if entry.lease == QueueLease::Held => lost.push(key),
                    Some(false) => {}
                    None if entry.is_interrupted => {}
                    None if expects_resume => (entry.lease, entry.is_suspect) = (QueueLease::Unconfirmed, true),
                    None => entry.lease = QueueLease::Kept,
                }
            });
        }
        lost
    }

    /// Forgets a worker, and returns the deliveries that it held.
    pub(crate) fn remove_worker(&mut self, worker: WorkerId) -> Vec<PendingKey> {
        self.apply_renewals_of_worker(worker);
        self.fleet.removals.remove(&worker);
        let record = self.fleet.workers.remove(&worker).unwrap_or_default();
        self.fleet.loads.remove(worker, &record);
        record.leases.into_iter().map(|(_, key)| key).collect()
    }

    /// Makes a leased delivery ready for any worker at once. If it may have started, that uses its attempt.
    pub(crate) fn revoke_lease(&mut self, key: PendingKey, why: Departure, now: Now) {
        self.extend_timeout_after_earlier_acks(key);
        // The new order shows which tasks are sent while this one waits.
        let order = self.progress.allocate_send_number();
        self.modify_delivery_and_reindex(key, |entry| {
            let may_have_started = why == Departure::Failure || (why == Departure::Declared && entry.is_started);
            if may_have_started || entry.lease == QueueLease::Unconfirmed || !entry.is_in_flight(now) {
                entry.fail_current_attempt(Nack { error: WORKER_FAILED.into(), retryable: true }, now);
                entry.is_suspect = true;
            } else {
                entry.lease = QueueLease::Ended;
                entry.is_interrupted = true;
            }
            if !entry.is_last_attempt() {
                entry.fails_at = NEVER;
                entry.order = order;
            }
        });
    }
}
