//! Decides which task a worker of a shared queue may take (protocol §5). `fleet.rs` keeps the workers' records.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use super::PendingKey;
use crate::base::time::{Deadline, Now};

/// How long last attempts wait after a worker's first task and first answer, in case it does one task and exits.
pub(super) const EXIT_TIME: Duration = Duration::from_secs(3);
/// From this many failures in a row, a worker pauses for a second. Each further failure doubles the pause.
const FAILURES_BEFORE_PAUSE: u8 = 3;
const PAUSE_DOUBLINGS_MAX: u8 = 6;

/// Identifies a worker within its session. A stream that takes over a worker's name also takes over its id.
pub(crate) type WorkerId = NonZeroU32;

/// What is at stake in an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptRisk {
    pub(super) is_retry: bool,
    pub(super) is_last: bool,
    pub(super) is_suspect: bool,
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
    /// The number of its confirmed leases, by queue and risk.
    pub(super) held: BTreeMap<(u32, AttemptRisk), usize>,
    /// The send order of its newest task.
    pub(super) last_order: u64,
    pub(super) is_named: bool,
    /// Its nacks and timeouts since its last ack.
    pub(super) failures: u8,
    /// How many streams in a row ended without an ack, including those of the workers that it replaced.
    pub(super) crashes: u8,
    pub(super) failed_at: Option<Now>,
    pub(super) last_active: Option<Now>,
    pub(super) first_task_at: Option<Now>,
    /// From when it is known to go on after a task. `None` before its first answer.
    pub(super) stays_from: Option<Deadline>,
    /// The event id and attempt of the first task that timed out since it last showed life.
    pub(super) missed: Option<(Box<str>, u32)>,
    pub(super) has_missed_several: bool,
}

impl QueueWorker {
    /// Returns its failures in a row. One crash is not among them, because any deploy or outage causes that.
    fn streak(&self) -> u8 {
        self.failures.saturating_add(self.crashes.saturating_sub(1))
    }

    pub(super) fn health(&self) -> WorkerHealth {
        match (&self.missed, self.streak()) {
            (Some(_), _) if self.has_missed_several => WorkerHealth::MissedSeveral,
            (Some(_), _) => WorkerHealth::MissedOne,
            (None, 0) => WorkerHealth::Healthy,
            (None, FAILURES_BEFORE_PAUSE..) => WorkerHealth::FailedRepeatedly,
            (None, _) => WorkerHealth::Failed,
        }
    }

    /// Returns whether it holds fewer than `prefetch` tasks of a queue, and fewer than `total` of all queues.
    pub(super) fn has_credit(&self, subscription: u32, prefetch: usize, total: usize) -> bool {
        let total = if self.has_missed_several { 1 } else { total };
        let in_queue = self.held.iter().filter(|((queue, _), _)| *queue == subscription).map(|(_, count)| count);
        self.held.values().sum::<usize>() < total && in_queue.sum::<usize>() < prefetch
    }

    /// Returns from when it may take an attempt although a healthier worker exists.
    pub(super) fn trusted_from(&self, risk: AttemptRisk) -> Option<Deadline> {
        if self.missed.is_some() || (risk.is_retry && risk.is_last) {
            return None;
        }
        let doublings = self.streak().checked_sub(FAILURES_BEFORE_PAUSE).filter(|_| risk.is_retry || risk.is_last);
        let Some(doublings) = doublings else { return Some(Deadline(0)) };
        Some(self.failed_at?.after(Duration::from_secs(1 << doublings.min(PAUSE_DOUBLINGS_MAX))))
    }

    /// Returns from when it may take an attempt without putting a last attempt in avoidable danger.
    pub(super) fn safe_from(&self, risk: AttemptRisk, has_prefetch: bool) -> Option<Deadline> {
        let held = || self.held.keys().map(|(_, risk)| risk);
        if risk.is_suspect && held().any(|other| other.is_suspect && (other.is_last || risk.is_last)) {
            return None;
        }
        if !risk.is_last {
            return Some(Deadline(0));
        }
        let may_not_start = !has_prefetch && held().any(|other| other.is_last || self.stays_from.is_none());
        // A client without a name may not know that it should answer every task.
        let is_frozen = self.has_missed_several && self.is_named;
        let first_task = held().next().and(self.first_task_at).map(|at| at.after(EXIT_TIME));
        (!may_not_start && !is_frozen).then(|| self.stays_from.or(first_task).unwrap_or(Deadline(0)))
    }
}
