//! Chooses the next delivery of a session's work queues, and the worker that gets it (protocol §5).
//!
//! Each worker makes an *offer* for the first delivery of each lane, unless a rule excludes it. The best offer wins.
//! The rules that concern only one worker are in `worker_eligibility.rs`.

use std::cell::OnceCell;

use super::queue::LaneHead;
use super::worker_eligibility::{AttemptRisk, QueueWorker, WorkerHealth, WorkerId};
use super::{AT_ONCE, Deliveries, PendingKey};
use crate::base::time::{Deadline, Now};

/// A delivery that can be sent. The fields are in order of precedence, and the smallest value goes first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DispatchChoice {
    from: Deadline,
    /// A restarted worker gets its own tasks before any others.
    is_unheld: bool,
    key: PendingKey,
    /// `None` if every stream gets the delivery.
    worker: Option<WorkerId>,
}

/// A worker's offer to take a delivery. The fields are in order of precedence, and the smallest value wins.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WorkerOffer {
    from: Deadline,
    /// The worker had the previous attempt, or a healthier worker should get this one.
    is_avoided: bool,
    /// Suspects stay together, which leaves the other workers free for last attempts.
    spreads_suspects: bool,
    leases: usize,
    /// The worker that has waited longest for a task wins a tie.
    last_order: u64,
    worker: WorkerId,
}

/// A worker that is kept free for a waiting suspect, which a steady flow of last attempts would otherwise starve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SuspectReservation {
    sequence: u64,
    worker: WorkerId,
}

impl SuspectReservation {
    /// Returns whether `head` is a newer last attempt that would keep the reserved worker busy.
    fn blocks_newer_last_attempt(self, head: LaneHead, id: WorkerId, worker: &QueueWorker) -> bool {
        let is_newer_last_attempt = head.risk.is_last && self.sequence < head.key.sequence;
        self.worker == id && is_newer_last_attempt && !worker.held.is_empty()
    }
}

/// The inputs of one scheduling decision.
struct QueueScheduler<'a, Live, Connected> {
    deliveries: &'a Deliveries,
    live: Live,
    connected: Connected,
    now: Deadline,
    /// The most tasks that one worker may hold across all queues.
    total_prefetch: usize,
    /// Computed only if a worker is unhealthy.
    best_health: OnceCell<Option<WorkerHealth>>,
    /// Computed only if a worker has rejected one or two tasks.
    is_outage: OnceCell<bool>,
    /// Stands in for the workers that have no record yet.
    new_worker: QueueWorker,
}

impl<Live, Connected> QueueScheduler<'_, Live, Connected>
where
    Live: Iterator<Item = WorkerId> + Clone,
    Connected: Iterator<Item = WorkerId> + Clone,
{
    fn worker(&self, id: WorkerId) -> &QueueWorker {
        self.deliveries.fleet.workers.get(&id).unwrap_or(&self.new_worker)
    }

    fn has_prefetch_credit(&self, worker: &QueueWorker, head: LaneHead) -> bool {
        worker.has_prefetch_credit(head.key.subscription, head.options.prefetch, self.total_prefetch)
    }

    /// Reserves the worker that can take `head` soonest, if `head` is a suspect that any worker may get.
    fn reserve_worker_for_crash_suspect(&self, head: LaneHead) -> Option<SuspectReservation> {
        if !head.risk.is_suspect || head.holder.is_some() {
            return None;
        }
        let waiting_since = self.deliveries.get(head.key)?.order;
        let has_slot =
            |id: &WorkerId| self.worker(*id).has_slot_for_crash_suspect(head.key, waiting_since, head.options.prefetch);
        let worker = self.live.clone().filter(has_slot).min_by_key(|id| {
            let worker = self.worker(*id);
            let is_full = !self.has_prefetch_credit(worker, head);
            let last_attempts = worker.count_confirmed_leases(|_, held| held.is_last);
            (worker.health(), is_full, last_attempts, *id)
        })?;
        Some(SuspectReservation { sequence: head.key.sequence, worker })
    }

    /// Returns when and where `head` can be sent, or `None` if it must wait for a commit or a worker.
    fn choose_send_time_and_worker(
        &self,
        head: LaneHead,
        reservation: Option<SuspectReservation>,
    ) -> Option<DispatchChoice> {
        let key = head.key;
        if !self.deliveries.is_stored(key.sequence) {
            return None;
        }
        if !head.options.is_shared {
            return Some(DispatchChoice { from: self.now, is_unheld: true, key, worker: None });
        }
        let previous = self.deliveries.get(key)?.worker;
        let may_get = |id: &WorkerId| head.holder.is_none_or(|holder| holder == *id);
        let is_unreserved =
            |id: &WorkerId| !reservation.is_some_and(|one| one.blocks_newer_last_attempt(head, *id, self.worker(*id)));
        let candidates = self.live.clone().filter(may_get).filter(is_unreserved);
        let best = candidates.filter_map(|id| self.worker_availability_for_task(head, id, previous)).min()?;
        Some(DispatchChoice { from: best.from, is_unheld: head.holder.is_none(), key, worker: Some(best.worker) })
    }

    /// Returns a worker's offer for `head`, whose last attempt went to `previous`.
    fn worker_availability_for_task(
        &self,
        head: LaneHead,
        id: WorkerId,
        previous: Option<WorkerId>,
    ) -> Option<WorkerOffer> {
        let worker = self.worker(id);
        if !self.has_prefetch_credit(worker, head) {
            return None;
        }

        let LaneHead { risk, options, holder, .. } = head;
        let healthy_from = self.yield_to_healthier_worker_until(worker, risk)?;
        let is_prefetch_doubted = self.deliveries.fleet.is_prefetch_doubted;
        let safe_from =
            worker.earliest_safe_attempt_time(risk, options.prefetch, holder.is_none(), is_prefetch_doubted)?;

        let prefers_health = risk.is_retry || risk.is_last;
        let packs_suspects = risk.is_suspect && options.prefetch < usize::MAX;
        Some(WorkerOffer {
            from: self.now.max(healthy_from).max(safe_from),
            is_avoided: previous == Some(id) || (prefers_health && self.has_healthier_peer(worker)),
            spreads_suspects: packs_suspects && worker.count_confirmed_leases(|_, held| held.is_suspect) == 0,
            leases: worker.leases.len(),
            last_order: worker.last_order,
            worker: id,
        })
    }

    fn has_healthier_peer(&self, worker: &QueueWorker) -> bool {
        let best = || *self.best_health.get_or_init(|| self.deliveries.best_worker_health(self.connected.clone()));
        worker.health() != WorkerHealth::Healthy && Some(worker.health()) != best()
    }

    /// Returns whether more workers reject tasks than are healthy, which points to a cause outside the workers.
    fn do_rejecting_workers_outnumber_healthy(&self) -> bool {
        *self.is_outage.get_or_init(|| {
            let workers = self
                .connected
                .clone()
                .chain(self.deliveries.fleet.workers_awaiting_reconnect())
                .map(|id| self.worker(id));
            let rejecting = workers.clone().filter(|worker| worker.is_unhealthy_from_rejections()).count();
            let healthy = workers.filter(|worker| worker.health() == WorkerHealth::Healthy).count();
            rejecting > healthy
        })
    }

    /// Returns whether an outage explains a worker's one or two failures. It may then take last retries, although a
    /// healthier worker with capacity is still preferred.
    fn are_failures_explained_by_outage(&self, worker: &QueueWorker) -> bool {
        worker.health() == WorkerHealth::Failed
            && worker.is_unhealthy_from_rejections()
            && self.do_rejecting_workers_outnumber_healthy()
    }

    /// Returns until when a worker leaves an attempt to a healthier one, or `None` if it does so until it recovers.
    fn yield_to_healthier_worker_until(&self, worker: &QueueWorker, risk: AttemptRisk) -> Option<Deadline> {
        if self.has_healthier_peer(worker) && !self.are_failures_explained_by_outage(worker) {
            return worker.failure_penalty_deadline(risk);
        }
        let awaits_replacement = risk.is_last && risk.is_retry && worker.health() == WorkerHealth::FailedRepeatedly;
        match self.deliveries.fleet.replacement_due {
            Some(due) if awaits_replacement => Some(due),
            _ => Some(AT_ONCE),
        }
    }
}

impl Deliveries {
    /// Returns the health of the best worker among those that are connected or are expected back.
    pub(crate) fn best_worker_health(&self, connected: impl Iterator<Item = WorkerId>) -> Option<WorkerHealth> {
        let health = |id| self.fleet.workers.get(&id).map_or(WorkerHealth::Healthy, QueueWorker::health);
        connected.chain(self.fleet.workers_awaiting_reconnect()).map(health).min()
    }

    /// Returns when the next queued delivery can be sent, which it is, and its worker if the queue is shared. `live`
    /// are those of the `connected` workers whose streams have caught up.
    pub(crate) fn next_queued_dispatch(
        &self,
        live: impl Iterator<Item = WorkerId> + Clone,
        connected: impl Iterator<Item = WorkerId> + Clone,
        now: Now,
    ) -> Option<(Deadline, PendingKey, Option<WorkerId>)> {
        let scheduler = QueueScheduler {
            deliveries: self,
            live,
            connected,
            now: Deadline(now.0),
            total_prefetch: self.queues.largest_prefetch(),
            best_health: OnceCell::new(),
            is_outage: OnceCell::new(),
            new_worker: QueueWorker::default(),
        };

        // Only the oldest suspect gets a reservation.
        let reservation = self
            .queues
            .first_delivery_of_each_lane()
            .filter_map(|head| scheduler.reserve_worker_for_crash_suspect(head))
            .min();

        let next = self
            .queues
            .first_delivery_of_each_lane()
            .filter_map(|head| scheduler.choose_send_time_and_worker(head, reservation))
            .min()?;
        Some((next.from, next.key, next.worker))
    }
}
