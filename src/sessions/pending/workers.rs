//! Decides which task a worker of a shared queue may take (protocol §5). `fleet.rs` keeps the workers' records.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use super::{AT_ONCE, PendingKey};
use crate::base::time::{Deadline, Now};

/// How long a worker stays on probation after its first answer, in case it does one task and exits.
pub(super) const EXIT_TIME: Duration = Duration::from_secs(3);
/// Without `prefetch`, the most suspects and last attempts that a worker holds during its probation, and after it.
const AT_RISK_MAX: (usize, usize) = (4, 32);
/// From this many failures in a row, a worker pauses for a second. Each further failure doubles the pause.
const FAILURES_BEFORE_PAUSE: usize = 3;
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
    /// The checksums of the first few tasks that it rejected or let time out since its last ack.
    pub(super) failed_tasks: Vec<u32>,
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
    fn streak(&self) -> usize {
        self.failed_tasks.len() + usize::from(self.crashes.saturating_sub(1))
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

    /// Counts the confirmed leases whose queue and risk match.
    pub(super) fn count(&self, matches: impl Fn(u32, AttemptRisk) -> bool) -> usize {
        self.held.iter().filter(|((queue, risk), _)| matches(*queue, *risk)).map(|(_, count)| count).sum()
    }

    /// Returns whether it holds fewer than `prefetch` tasks of a queue, and fewer than `total` of all queues.
    pub(super) fn has_credit(&self, subscription: u32, prefetch: usize, total: usize) -> bool {
        let total = if self.has_missed_several { 1 } else { total };
        self.count(|_, _| true) < total && self.count(|queue, _| queue == subscription) < prefetch
    }

    /// Returns until when it leaves an attempt to healthier workers, or `None` if it does so until it recovers.
    pub(super) fn penalty_ends(&self, risk: AttemptRisk) -> Option<Deadline> {
        match self.streak().checked_sub(FAILURES_BEFORE_PAUSE).filter(|_| risk.is_retry || risk.is_last) {
            _ if self.missed.is_some() || (risk.is_retry && risk.is_last) => None,
            Some(excess) => Some(self.failed_at?.after(Duration::from_secs(1 << excess.min(PAUSE_DOUBLINGS_MAX)))),
            None => Some(AT_ONCE),
        }
    }

    /// Returns when it can take an attempt without endangering a task, or `None` if it must answer first.
    pub(super) fn danger_ends(&self, risk: AttemptRisk, prefetch: usize, is_handover: bool) -> Option<Deadline> {
        let conflicts = self.count(|_, held| (risk.is_suspect && held.is_last) || (risk.is_last && held.is_suspect));
        let is_capped = prefetch == usize::MAX && is_handover && (risk.is_last || risk.is_suspect);
        let at_risk = self.count(|_, held| is_capped && (held.is_last || held.is_suspect));
        // A client without a name may not know that it should answer every task.
        let is_frozen = self.has_missed_several && self.is_named;
        (conflicts == 0 && at_risk < AT_RISK_MAX.1 && !(risk.is_last && is_frozen)).then_some(())?;
        let is_first = self.held.is_empty() && self.probation_ends.is_none();
        // Long tasks with one attempt would otherwise run one at a time, although the worker has asked for several.
        let is_trusted = !risk.is_retry && self.first_reported.is_some() && (2..usize::MAX).contains(&prefetch);
        let is_withheld = risk.is_last && !is_first && !is_trusted;
        if is_withheld || at_risk >= AT_RISK_MAX.0 { self.probation_ends } else { Some(AT_ONCE) }
    }
}
