//! What happens to the leases of a shared queue when a worker disconnects, fails or stops answering (protocol §5).
//!
//! A named worker whose stream has ended is *absent* until it reconnects or its time runs out. A connected worker that
//! let a lease run out is *silent* until it shows life.

use std::collections::BTreeMap;
use std::time::Duration;

use super::lease::AnswerTarget;
use super::queue::{WorkerId, holder};
use super::{Deliveries, NEVER, Nack, PendingKey, QueueLease};
use crate::base::time::{Deadline, Now};

/// A worker that is still connected this long after its last answer is waiting for a task, and not about to exit.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// How long a worker may be silent before the relay ends its stream, which a live worker then opens again.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// After this many disconnects, a lease that runs out uses its attempt. Otherwise a task could forever crash a worker
/// that restarts under the same name.
const FREE_DISCONNECTS: u8 = 2;
/// After this many disconnects, another one no longer extends a lease.
const EXTENDING_DISCONNECTS: u8 = 16;

const WORKER_FAILED: &str =
    r#"{"code":"session_error","message":"the worker disconnected without an answer","retryable":true}"#;

/// Why a stream gives up its deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The worker announced that it would stop, or the relay ended the stream.
    Orderly,
    /// The stream ended without notice.
    Failure,
}

/// A timer of one worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WorkerTimer {
    /// The worker has not reconnected in time.
    Absence,
    /// The worker has been silent for too long.
    Silence,
}

/// The lease whose end made a worker silent.
#[derive(Debug)]
struct MissedLease {
    key: PendingKey,
    event_id: Box<str>,
    attempt: u32,
    /// The send order of the session's newest attempt at that time.
    last_order: u64,
    is_named: bool,
    check_at: Deadline,
}

/// The signs of life of the workers that have received a shared delivery.
#[derive(Debug, Default)]
pub(super) struct WorkerHealth {
    /// When each worker last posted an ack, a nack or progress.
    last_active: BTreeMap<WorkerId, Option<Now>>,
    silent: BTreeMap<WorkerId, MissedLease>,
    /// When each absent worker counts as failed, and the time that it was given.
    absent: BTreeMap<WorkerId, (Deadline, Duration)>,
}

impl WorkerHealth {
    pub(super) fn enter(&mut self, worker: WorkerId) {
        self.last_active.entry(worker).or_default();
    }

    /// Records an ack, a nack or progress, unless the worker has left.
    pub(super) fn note_activity(&mut self, worker: WorkerId, now: Now) {
        let Some(last) = self.last_active.get_mut(&worker) else { return };
        *last = Some(now);
        self.silent.remove(&worker);
        if let Some((until, time)) = self.absent.get_mut(&worker) {
            *until = now.after(*time);
        }
    }

    /// Returns the time from which a worker that holds nothing is known to be waiting for a task.
    pub(super) fn idle_at(&self, worker: WorkerId) -> Deadline {
        self.last_active.get(&worker).copied().flatten().map_or(Deadline(0), |last| last.after(IDLE_TIME))
    }

    /// Returns how many deliveries a worker may hold if it takes this one.
    ///
    /// If all workers are silent, retries must still happen. A worker without a name may not know that it should answer
    /// every task, so it also gets new ones.
    pub(super) fn limit(&self, worker: WorkerId, key: PendingKey, has_responsive: bool) -> usize {
        match self.silent.get(&worker) {
            None => usize::MAX,
            Some(missed) => usize::from(!has_responsive && (!missed.is_named || missed.key == key)),
        }
    }
}

impl Deliveries {
    /// Returns whether any of `workers` is not silent. Returns true if there are no silent workers at all.
    pub(crate) fn has_responsive(&self, mut workers: impl Iterator<Item = WorkerId>) -> bool {
        self.health.silent.is_empty() || workers.any(|worker| !self.health.silent.contains_key(&worker))
    }

    /// Returns the earliest timer of any worker.
    pub(crate) fn next_worker_timer(&self) -> Option<(Deadline, WorkerId, WorkerTimer)> {
        let absent = self.health.absent.iter().map(|(worker, (until, _))| (*until, *worker, WorkerTimer::Absence));
        let silent = self.health.silent.iter().map(|(worker, missed)| (missed.check_at, *worker, WorkerTimer::Silence));
        absent.chain(silent).min()
    }

    /// Returns the worker whose lease on this delivery has just run out, unless an interruption excuses that.
    pub(crate) fn overdue_holder(&self, key: PendingKey, now: Now) -> Option<WorkerId> {
        holder(self.get(key).filter(|entry| entry.fails_at.is_due(now) && !entry.is_interrupted)?)
    }

    /// Handles a connected worker's lease that has run out. The worker becomes silent, unless it was active during the
    /// lease. If it is silent already, the delivery was waiting behind an earlier one, and uses no attempt.
    pub(crate) fn note_overdue(&mut self, key: PendingKey, is_named: bool, has_responsive: bool, now: Now) {
        let Some((entry, worker)) = self.get(key).and_then(|entry| Some((entry, entry.worker?))) else { return };
        if let Some(missed) = self.health.silent.get(&worker) {
            if missed.key != key && entry.order <= missed.last_order && (is_named || has_responsive) {
                self.change(key, |entry| entry.is_interrupted = true);
            }
            return;
        }
        let last_active = self.health.last_active.get(&worker).copied().flatten();
        if last_active.is_none_or(|last| last.after(entry.policy().ack_timeout()) <= entry.fails_at) {
            let missed = MissedLease {
                key,
                event_id: entry.event_id.clone(),
                attempt: entry.attempts(),
                last_order: self.progress.last_order(),
                is_named,
                check_at: now.after(SILENCE_MAX),
            };
            self.health.silent.insert(worker, missed);
        }
    }

    /// Lets a silent worker keep its stream for another period.
    pub(crate) fn prolong_silence(&mut self, worker: WorkerId, now: Now) {
        if let Some(missed) = self.health.silent.get_mut(&worker) {
            missed.check_at = now.after(SILENCE_MAX);
        }
    }

    /// Records that a worker has shown life, so that it gets tasks again.
    pub(crate) fn end_silence(&mut self, worker: WorkerId) {
        self.health.silent.remove(&worker);
    }

    /// Ends the silence of a worker that answers a task too late. Another worker may have the task by now, so the
    /// answer must name the missed attempt, or be one that no attempt was waiting for (`is_unexpected`).
    pub(crate) fn note_late_answer(&mut self, target: AnswerTarget<'_>, is_unexpected: bool) {
        self.health.silent.retain(|_, missed| {
            *missed.event_id != *target.event_id || !(is_unexpected || target.attempt == Some(missed.attempt))
        });
    }

    /// Keeps a worker's leases when it replaces its stream. The old stream may have lost a delivery, so a lease that
    /// now runs out without progress uses no attempt.
    pub(crate) fn carry_over(&mut self, worker: WorkerId) {
        self.end_silence(worker);
        for (_, key) in self.held_by(worker) {
            self.change(key, |entry| entry.is_interrupted = true);
        }
    }

    /// Keeps the leases of a worker whose stream has ended, for `time`.
    pub(crate) fn await_return(&mut self, worker: WorkerId, time: Duration, now: Now) {
        self.end_silence(worker);
        self.health.absent.insert(worker, (now.after(time), time));
        for (_, key) in self.held_by(worker) {
            // The lease must outlast the absence, so that the absence is what ends it.
            self.extend_lease(key, now.after(time + Duration::from_millis(1)));
        }
    }

    /// Ends a worker's absence, if it is absent. It may not have been able to post meanwhile, so it gets time for that.
    pub(crate) fn note_return(&mut self, worker: WorkerId, now: Now) {
        let Some((_, time)) = self.health.absent.remove(&worker) else { return };
        for (_, key) in self.held_by(worker) {
            let timeout = self.get(key).map_or(time, |entry| entry.policy().ack_timeout());
            self.extend_lease(key, now.after(time.min(timeout)));
            self.change(key, |entry| {
                entry.is_interrupted |= entry.disconnects < FREE_DISCONNECTS;
                entry.disconnects = entry.disconnects.saturating_add(1);
            });
        }
    }

    fn extend_lease(&mut self, key: PendingKey, until: Deadline) {
        self.change(key, |entry| {
            if entry.disconnects < EXTENDING_DISCONNECTS {
                entry.fails_at = entry.fails_at.max(until);
            }
        });
    }

    /// Makes the deliveries of a departed worker available to the others at once, and returns them.
    ///
    /// A failure makes suspects of the deliveries that the worker had started and of its oldest. Each earlier
    /// disconnect doubles how many of the oldest, which finds the cause among parallel tasks. It costs an attempt for
    /// the oldest and for earlier suspects, but a last attempt only if the worker had started it and held nothing else.
    pub(crate) fn release(&mut self, worker: WorkerId, why: Departure, now: Now) -> Vec<PendingKey> {
        self.health.last_active.remove(&worker);
        self.health.silent.remove(&worker);
        self.health.absent.remove(&worker);
        let mut held: Vec<_> = self.held_by(worker).into_iter().map(|(_, key)| key).collect();
        held.retain(|&key| {
            self.extend_timeout(key);
            self.get(key).is_some_and(|entry| entry.is_in_flight(now))
        });
        let has_failed = why == Departure::Failure;
        for (index, &key) in held.iter().enumerate() {
            self.change(key, |entry| {
                let is_likely_cause = index == 0 || entry.crashes > 0;
                let is_last = entry.attempts() >= entry.policy().max_attempts;
                // A suspect's last attempt always goes to an idle worker. Unlike `is_started`, that survives a restart.
                let is_started = entry.is_started || entry.crashes > 0;
                let is_blamed = if is_last { held.len() == 1 && is_started } else { is_likely_cause };
                if has_failed && is_blamed {
                    entry.fail(Nack { error: WORKER_FAILED.into(), retryable: true }, now);
                } else {
                    (entry.lease, entry.is_interrupted) = (QueueLease::Ended, true);
                }
                if has_failed {
                    let is_among_oldest = index < 2_usize.saturating_pow(entry.disconnects.into());
                    let is_suspect = is_likely_cause || is_among_oldest || entry.is_started;
                    entry.crashes = entry.crashes.saturating_add(is_suspect.into());
                    entry.disconnects = entry.disconnects.saturating_add(1);
                }
                if !entry.is_last() {
                    entry.fails_at = NEVER;
                }
            });
        }
        held
    }
}
