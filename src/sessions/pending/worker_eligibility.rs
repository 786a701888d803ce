//! Decides which task a worker of a shared queue may take (protocol §5). `worker_tracking.rs` keeps the workers' records.
//!
//! A last attempt goes only where it can start and finish, even if it must wait beside a worker with capacity:
//!
//! - A *suspect* is a task that was held in a crash or by a silent worker. It never runs beside another last attempt.
//! - A new worker may freeze, or do one task and exit. It is on *probation*, and gets a last attempt only while it
//!   holds no task and has answered none. Probation ends [`EXIT_TIME`] after its first answer, at its second answer,
//!   or with progress on two tasks.
//!
//! A *silent* worker posted nothing during a task's ack timeout. After a second timeout it gets one task at a time, and
//! no last attempts if it has a `worker_id`. Health is not stored, so every worker is new and healthy after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use super::{AT_ONCE, PendingKey};
use crate::base::time::{Deadline, Now};

/// How long a worker stays on probation after its first answer, in case it does one task and exits.
pub(super) const EXIT_TIME: Duration = Duration::from_secs(3);
/// Without `prefetch`, the most suspects and last attempts that a worker holds. Further ones wait.
const AT_RISK_MAX: usize = 32;
/// Replaces [`AT_RISK_MAX`] while the worker is on probation.
const AT_RISK_ON_PROBATION_MAX: usize = 4;
/// From this many failures in a row, a worker pauses for a second. Each further failure doubles the pause.
const FAILURES_BEFORE_PAUSE: usize = 3;
/// The longest pause is 64 seconds. It counts from the last failure, and delays only retries and last attempts.
const PAUSE_DOUBLINGS_MAX: usize = 6;
pub(super) const COUNTED_FAILURES_MAX: usize = FAILURES_BEFORE_PAUSE + PAUSE_DOUBLINGS_MAX;

/// Identifies a worker within its session. A stream that takes over a worker's name also takes over its id.
pub(crate) type WorkerId = NonZeroU32;

/// What is at stake in an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptRisk {
    pub(super) is_retry: bool,
    pub(super) is_last: bool,
    pub(super) is_suspect: bool,
}

impl AttemptRisk {
    const fn is_last_attempt_or_crash_suspect(self) -> bool {
        self.is_last || self.is_suspect
    }

    /// Returns whether one of two attempts could crash their worker, and so make the other a dead letter.
    const fn is_unsafe_on_same_worker_as(self, other: Self) -> bool {
        (self.is_suspect && other.is_last) || (self.is_last && other.is_suspect)
    }
}

/// How a worker's latest attempts ended, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WorkerHealth {
    Healthy,
    Failed,
    FailedRepeatedly,
    MissedOne,
    MissedSeveral,
}

#[derive(Debug, Default)]
pub(super) struct QueueWorker {
    /// By send order.
    pub(super) leases: BTreeSet<(u64, PendingKey)>,
    /// Its progress reports, as the send order of the task and the time. Both ascend (`lease_renewals.rs`).
    pub(super) renewals: Vec<(u64, Now)>,
    /// The number of its confirmed leases, by queue and risk.
    pub(super) held: BTreeMap<(u32, AttemptRisk), usize>,
    /// The send order of its newest task.
    pub(super) last_order: u64,
    pub(super) is_named: bool,
    /// The checksums of the first few different tasks that it rejected or let time out since its last ack.
    pub(super) failed_tasks: Vec<u32>,
    /// Its latest attempt ended with a retryable nack.
    pub(super) has_rejected: bool,
    /// How many streams in a row ended without an ack, including those of the workers that it replaced.
    pub(super) crashes: u8,
    pub(super) failed_at: Option<Now>,
    pub(super) last_active: Option<Now>,
    /// From when it is known to start more than one task. `None` until it answers one or reports progress on two.
    pub(super) probation_ends: Option<Deadline>,
    /// The sequence of the first task that it reported progress on.
    pub(super) first_reported: Option<u64>,
    /// The event id and attempt of the first task that timed out since it last showed life.
    pub(super) missed: Option<(Box<str>, u32)>,
    pub(super) has_missed_several: bool,
}

impl QueueWorker {
    /// Returns its failures in a row. One crash is not among them, because any deploy or outage causes that.
    fn consecutive_failures(&self) -> usize {
        self.failed_tasks.len() + usize::from(self.crashes.saturating_sub(1))
    }

    pub(super) fn health(&self) -> WorkerHealth {
        match (&self.missed, self.consecutive_failures()) {
            (Some(_), _) if self.has_missed_several => WorkerHealth::MissedSeveral,
            (Some(_), _) => WorkerHealth::MissedOne,
            (None, 0) => WorkerHealth::Healthy,
            (None, FAILURES_BEFORE_PAUSE..) => WorkerHealth::FailedRepeatedly,
            (None, _) => WorkerHealth::Failed,
        }
    }

    /// Returns whether it is unhealthy because it rejects tasks, and not because it hangs or keeps crashing.
    pub(super) const fn is_unhealthy_from_rejections(&self) -> bool {
        self.has_rejected && self.crashes <= 1
    }

    /// Counts the confirmed leases whose queue and risk match.
    pub(super) fn count_confirmed_leases(&self, matches: impl Fn(u32, AttemptRisk) -> bool) -> usize {
        self.held.iter().filter(|((queue, risk), _)| matches(*queue, *risk)).map(|(_, count)| count).sum()
    }

    pub(super) fn holds_suspect(&self) -> bool {
        self.held.keys().any(|(_, risk)| risk.is_suspect)
    }

    /// Returns whether it holds fewer than `prefetch` tasks of a queue, and fewer than `total` of all queues.
    pub(super) fn has_prefetch_credit(&self, subscription: u32, prefetch: usize, total: usize) -> bool {
        let total = if self.has_missed_several { 1 } else { total };
        self.count_confirmed_leases(|_, _| true) < total
            && self.count_confirmed_leases(|queue, _| queue == subscription) < prefetch
    }

    /// Returns whether it has a slot for a suspect that has waited since the send order `since`. Newer tasks that have
    /// taken the slot do not count, because they must not cancel the suspect's reservation.
    pub(super) fn has_slot_for_crash_suspect(&self, suspect: PendingKey, since: u64, prefetch: usize) -> bool {
        let same_queue = self.leases.iter().filter(|(_, key)| key.subscription == suspect.subscription);
        let older = same_queue.filter(|(order, key)| key.sequence < suspect.sequence || *order < since);
        self.leases.len() < prefetch || older.count() < prefetch
    }

    /// Returns until when it leaves an attempt to healthier workers, or `None` if it does so until it recovers.
    pub(super) fn failure_penalty_deadline(&self, risk: AttemptRisk) -> Option<Deadline> {
        match self.consecutive_failures().checked_sub(FAILURES_BEFORE_PAUSE) {
            _ if self.missed.is_some() || (risk.is_retry && risk.is_last) => None,
            Some(excess) if risk.is_retry || risk.is_last => {
                Some(self.failed_at?.after(Duration::from_secs(1 << excess.min(PAUSE_DOUBLINGS_MAX))))
            }
            _ => Some(AT_ONCE),
        }
    }

    /// Returns when it can take an attempt without endangering a task, or `None` if it must answer first.
    /// `is_handover` is false if the worker itself still has the task's lease.
    pub(super) fn earliest_safe_attempt_time(
        &self,
        risk: AttemptRisk,
        prefetch: usize,
        is_handover: bool,
        is_prefetch_doubted: bool,
    ) -> Option<Deadline> {
        if !risk.is_last_attempt_or_crash_suspect() {
            return Some(AT_ONCE);
        }
        if self.holds_conflicting_attempt(risk) {
            return None;
        }
        let mut from = AT_ONCE;
        if prefetch == usize::MAX && is_handover {
            from = self.next_suspect_or_last_attempt_time()?;
        }
        if risk.is_last {
            from = from.max(self.earliest_last_attempt_time(risk, prefetch, is_prefetch_doubted)?);
        }
        Some(from)
    }

    fn holds_conflicting_attempt(&self, risk: AttemptRisk) -> bool {
        self.held.keys().any(|(_, held)| risk.is_unsafe_on_same_worker_as(*held))
    }

    /// Returns when it may hold another suspect or last attempt of a queue without `prefetch`.
    fn next_suspect_or_last_attempt_time(&self) -> Option<Deadline> {
        match self.count_confirmed_leases(|_, held| held.is_last_attempt_or_crash_suspect()) {
            AT_RISK_MAX.. => None,
            AT_RISK_ON_PROBATION_MAX.. => self.probation_ends,
            _ => Some(AT_ONCE),
        }
    }

    /// Returns from when it can be expected to start a last attempt.
    fn earliest_last_attempt_time(
        &self,
        risk: AttemptRisk,
        prefetch: usize,
        is_prefetch_doubted: bool,
    ) -> Option<Deadline> {
        if self.has_stopped_responding() {
            return None;
        }
        if self.awaits_first_task() || self.may_prefetch_last_attempts(risk, prefetch, is_prefetch_doubted) {
            return Some(AT_ONCE);
        }
        self.probation_ends
    }

    /// Returns whether it has stopped working. A client without a name may not know that it should answer every task.
    const fn has_stopped_responding(&self) -> bool {
        self.has_missed_several && self.is_named
    }

    fn awaits_first_task(&self) -> bool {
        self.held.is_empty() && self.probation_ends.is_none()
    }

    /// Returns whether it is in the pause that follows its first answer.
    pub(super) fn is_pausing_after_first_response(&self, now: Now) -> bool {
        self.probation_ends.is_some_and(|end| !end.is_due(now))
    }

    /// Returns whether an explicit `prefetch` above 1 overrides its probation, so that last attempts run in parallel.
    ///
    /// That holds for a healthy worker before its first answer, except for suspects and while the fleet's `prefetch` is
    /// doubted. A worker that has reported progress gets single-attempt tasks in any case.
    fn may_prefetch_last_attempts(&self, risk: AttemptRisk, prefetch: usize, is_prefetch_doubted: bool) -> bool {
        if !(2..usize::MAX).contains(&prefetch) {
            return false;
        }
        if !risk.is_retry && self.first_reported.is_some() {
            return true;
        }
        let has_answered = self.probation_ends.is_some();
        let follows_failure = is_prefetch_doubted || risk.is_suspect || self.health() != WorkerHealth::Healthy;
        !has_answered && !follows_failure
    }
}
