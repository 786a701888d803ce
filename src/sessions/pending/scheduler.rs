//! Chooses the next delivery of a session's work queues, and the worker that gets it (protocol §5).
//!
//! Each worker makes an *offer* for the first delivery of each bucket, unless a rule excludes it. The best offer wins.
//! The rules that concern only one worker are in `worker_eligibility.rs`.
//!
//! Buckets and workers (`worker_loads.rs`) are examined in the order that breaks ties, so a search usually ends at the
//! first.
//!
//! The least loaded worker is asked first, and those at their largest `prefetch` are skipped. The scheduler runs once
//! for all of an iteration's messages, and once for each task that it sends. Some decisions still examine many workers,
//! for example to pass over frozen ones. That counts towards the iteration's work limit.

use std::cell::OnceCell;

use super::queue::BucketHead;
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
    fn blocks_newer_last_attempt(self, head: BucketHead, id: WorkerId, worker: &QueueWorker) -> bool {
        let is_newer_last_attempt = head.risk.is_last && self.sequence < head.key.sequence;
        self.worker == id && is_newer_last_attempt && !worker.held.is_empty()
    }
}

/// Cached facts about all workers. Sending a task changes none, so consecutive decisions can share them.
#[derive(Debug, Default)]
pub(crate) struct FleetHealth {
    /// Computed only if a worker is unhealthy.
    best: OnceCell<Option<WorkerHealth>>,
    /// Computed only if a worker has rejected one or two tasks.
    is_outage: OnceCell<bool>,
}

/// The inputs of one scheduling decision.
struct QueueScheduler<'a, Live, Connected> {
    deliveries: &'a Deliveries,
    /// Returns whether a worker is among `connected` and its stream has caught up.
    is_live: Live,
    connected: Connected,
    now: Deadline,
    /// The most tasks that one worker may hold across all queues.
    total_prefetch: usize,
    health: &'a FleetHealth,
    /// Stands in for the workers that have no record yet.
    new_worker: QueueWorker,
}

impl<'a, Live, Connected> QueueScheduler<'a, Live, Connected>
where
    Live: Fn(WorkerId) -> bool,
    Connected: Iterator<Item = WorkerId> + Clone,
{
    fn new(deliveries: &'a Deliveries, is_live: Live, connected: Connected, health: &'a FleetHealth, now: Now) -> Self {
        Self {
            deliveries,
            is_live,
            connected,
            now: Deadline(now.0),
            total_prefetch: deliveries.queues.largest_prefetch(),
            health,
            new_worker: QueueWorker::default(),
        }
    }

    fn worker(&self, id: WorkerId) -> &QueueWorker {
        self.deliveries.fleet.count_examined(1);
        self.deliveries.fleet.workers.get(&id).unwrap_or(&self.new_worker)
    }

    fn is_live(&self, id: WorkerId) -> bool {
        self.deliveries.fleet.count_examined(1);
        (self.is_live)(id)
    }

    fn has_prefetch_credit(&self, worker: &QueueWorker, head: BucketHead) -> bool {
        worker.has_prefetch_credit(head.key.subscription, head.options.prefetch, self.total_prefetch)
    }

    /// Reserves a worker for the oldest suspect among the sorted `heads`, if that can hold back a last attempt.
    fn reserve_worker_for_oldest_suspect(&self, heads: &[BucketHead]) -> Option<SuspectReservation> {
        if !heads.iter().any(|head| head.risk.is_last) {
            return None;
        }
        let mut events = heads.chunk_by(|one, next| one.key.sequence == next.key.sequence);
        events.find_map(|event| event.iter().filter_map(|head| self.reserve_worker_for_crash_suspect(*head)).min())
    }

    /// Reserves the worker that can take `head` soonest, if `head` is a suspect that any worker may get.
    fn reserve_worker_for_crash_suspect(&self, head: BucketHead) -> Option<SuspectReservation> {
        if !head.risk.is_suspect || head.holder.is_some() {
            return None;
        }
        let waiting_since = self.deliveries.get(head.key)?.order;
        let has_slot =
            |id: &WorkerId| self.worker(*id).has_slot_for_crash_suspect(head.key, waiting_since, head.options.prefetch);
        let worker = self.connected.clone().filter(|id| self.is_live(*id)).filter(has_slot).min_by_key(|id| {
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
        head: BucketHead,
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
        let is_unreserved =
            |id: &WorkerId| !reservation.is_some_and(|one| one.blocks_newer_last_attempt(head, *id, self.worker(*id)));
        let offer = |id| {
            let may_get = self.is_live(id) && is_unreserved(&id);
            may_get.then(|| self.worker_availability_for_task(head, id, previous))?
        };

        let best = if let Some(holder) = head.holder {
            offer(holder)?
        } else {
            // A more loaded worker can beat a prompt offer only by holding a suspect, which the first search covers.
            let is_prompt = |offer: &WorkerOffer| offer.from == self.now && !offer.is_avoided;
            let workers =
                |needs_suspect| self.deliveries.fleet.loads.below_prefetch(self.total_prefetch, needs_suspect);
            let packed = workers(true).filter_map(offer);
            let packed = head.risk.is_suspect.then(|| min_until(packed, |one| is_prompt(one) && !one.spreads_suspects));
            let any = min_until(workers(false).filter_map(offer), is_prompt);
            packed.flatten().into_iter().chain(any).min()?
        };
        Some(DispatchChoice { from: best.from, is_unheld: head.holder.is_none(), key, worker: Some(best.worker) })
    }

    /// Returns a worker's offer for `head`, whose last attempt went to `previous`.
    fn worker_availability_for_task(
        &self,
        head: BucketHead,
        id: WorkerId,
        previous: Option<WorkerId>,
    ) -> Option<WorkerOffer> {
        let worker = self.worker(id);
        if !self.has_prefetch_credit(worker, head) {
            return None;
        }

        let BucketHead { risk, options, holder, .. } = head;
        let healthy_from = self.yield_to_healthier_worker_until(worker, risk)?;
        let is_prefetch_doubted = self.deliveries.fleet.is_prefetch_doubted;
        let safe_from =
            worker.earliest_safe_attempt_time(risk, options.prefetch, holder.is_none(), is_prefetch_doubted)?;

        let prefers_health = risk.is_retry || risk.is_last;
        let packs_suspects = risk.is_suspect && options.prefetch < usize::MAX;
        Some(WorkerOffer {
            from: self.now.max(healthy_from).max(safe_from),
            is_avoided: previous == Some(id) || (prefers_health && self.has_healthier_peer(worker)),
            spreads_suspects: packs_suspects && !worker.holds_suspect(),
            leases: worker.leases.len(),
            last_order: worker.last_order,
            worker: id,
        })
    }

    fn has_healthier_peer(&self, worker: &QueueWorker) -> bool {
        let healths = || self.deliveries.health_of_workers(self.connected.clone()).map(|(health, _)| health);
        let best = || *self.health.best.get_or_init(|| min_until(healths(), |health| *health == WorkerHealth::Healthy));
        worker.health() != WorkerHealth::Healthy && Some(worker.health()) != best()
    }

    /// Returns whether more workers reject tasks than are healthy, which points to a cause outside the workers.
    fn do_rejecting_workers_outnumber_healthy(&self) -> bool {
        *self.health.is_outage.get_or_init(|| {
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

/// Returns the smallest item, but reads none after the first that `ends_search`.
fn min_until<T: Ord>(items: impl Iterator<Item = T>, ends_search: impl Fn(&T) -> bool) -> Option<T> {
    let mut best = None;
    for item in items {
        let is_done = ends_search(&item);
        best = best.into_iter().chain([item]).min();
        if is_done {
            break;
        }
    }
    best
}

impl Deliveries {
    /// Iterates over the health of the workers that are connected or are expected back.
    pub(crate) fn health_of_workers(
        &self,
        connected: impl Iterator<Item = WorkerId>,
    ) -> impl Iterator<Item = (WorkerHealth, WorkerId)> {
        connected.chain(self.fleet.workers_awaiting_reconnect()).map(|id| (self.worker_health(id), id))
    }

    /// Returns when the next queued delivery can be sent, which it is, and its worker if the queue is shared. `is_live`
    /// holds for those of the `connected` workers whose streams have caught up.
    pub(crate) fn next_queued_dispatch(
        &self,
        is_live: impl Fn(WorkerId) -> bool,
        connected: impl Iterator<Item = WorkerId> + Clone,
        health: &FleetHealth,
        now: Now,
    ) -> Option<(Deadline, PendingKey, Option<WorkerId>)> {
        let scheduler = QueueScheduler::new(self, is_live, connected, health, now);
        let mut heads: Vec<_> = self.queues.first_delivery_of_each_bucket().collect();
        self.fleet.count_examined(heads.len());

        heads.sort_unstable_by_key(|head| head.key);
        let reservation = scheduler.reserve_worker_for_oldest_suspect(&heads);

        // The buckets that have a holder go first, as in `DispatchChoice`.
        heads.sort_by_key(|head| !head.options.is_shared || head.holder.is_none());
        let choices = heads.into_iter().filter_map(|head| scheduler.choose_send_time_and_worker(head, reservation));
        let next = min_until(choices, |choice| choice.from == scheduler.now)?;
        Some((next.from, next.key, next.worker))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::sessions::pending::queue::{DeliveryOptions, QueueOptions};
    use crate::sessions::pending::retry::RetryPolicy;
    use crate::sessions::pending::worker_tracking::Departure;
    use crate::sessions::pending::{Nack, Pending};

    type Dispatch = (Deadline, PendingKey, Option<WorkerId>);

    /// Asks every live worker about every bucket.
    fn linear_search(deliveries: &Deliveries, live: &[WorkerId], connected: &[WorkerId], now: Now) -> Option<Dispatch> {
        let best_health = deliveries.health_of_workers(connected.iter().copied()).map(|(health, _)| health).min();
        let health = FleetHealth { best: best_health.into(), is_outage: OnceCell::new() };
        let scheduler =
            QueueScheduler::new(deliveries, |id| live.contains(&id), connected.iter().copied(), &health, now);

        let heads = || deliveries.queues.first_delivery_of_each_bucket();
        let reservation = heads().filter_map(|head| scheduler.reserve_worker_for_crash_suspect(head)).min();
        let choose = |head: BucketHead| {
            let key = head.key;
            if !head.options.is_shared {
                return Some(DispatchChoice { from: scheduler.now, is_unheld: true, key, worker: None });
            }
            let is_reserved =
                |id| reservation.is_some_and(|one| one.blocks_newer_last_attempt(head, id, scheduler.worker(id)));
            let may_get = |id: &WorkerId| head.holder.is_none_or(|holder| holder == *id) && !is_reserved(*id);
            let offer = |id| scheduler.worker_availability_for_task(head, id, deliveries.get(key)?.worker);
            let best = live.iter().copied().filter(may_get).filter_map(offer).min()?;
            Some(DispatchChoice { from: best.from, is_unheld: head.holder.is_none(), key, worker: Some(best.worker) })
        };
        heads().filter_map(choose).min().map(|next| (next.from, next.key, next.worker))
    }

    fn set_queue(deliveries: &mut Deliveries, subscription: u32, choice: u32, now: Now) {
        let prefetch = [1, 2, 3, usize::MAX][choice as usize % 4];
        let is_named = subscription > 0;
        let queue = QueueOptions { max_in_flight: usize::MAX, prefetch, is_shared: choice < 7, is_named };
        let options = DeliveryOptions { queue: Some(queue), ack_timeout_ms: None };
        deliveries.set_subscription_options(subscription, options, now);
    }

    fn run_timers(deliveries: &mut Deliveries, now: Now) {
        while let Some(key) = deliveries.due(now) {
            deliveries.record_lease_timeout(key, now);
            if !deliveries.end_lease(key, now) {
                deliveries.take_due(now);
            }
        }
    }

    /// Acknowledges or rejects a worker's oldest task.
    fn answer(deliveries: &mut Deliveries, worker: WorkerId, has_failed: bool, now: Now) {
        let Some(&(_, key)) = deliveries.leases_held_by(worker).first() else { return };
        let before = deliveries.get(key).unwrap().clone();
        if has_failed {
            deliveries.apply_nack_to_deliveries(vec![key], &Nack { error: "{}".into(), retryable: true }, now);
        } else {
            deliveries.remove(key);
        }
        deliveries.record_attempt_outcome(&before, has_failed, now);
    }

    proptest! {
        #[test]
        fn scheduler_decides_like_a_linear_search(
            queues in [0..8_u32, 0..8_u32, 0..8_u32],
            operations in proptest::collection::vec((0..24_u8, 0..6_u32, 0..8_u32, 0..3000_u64), 1..300),
        ) {
            let mut deliveries = Deliveries::default();
            (0..).zip(queues).for_each(|(number, choice)| set_queue(&mut deliveries, number, choice, Now(0)));
            let mut connected = Vec::new();
            let mut live = Vec::new();
            let mut now = Now(0);

            for (sequence, (operation, worker, choice, ms)) in (1..).zip(operations) {
                now.0 += ms;
                run_timers(&mut deliveries, now);

                let worker = WorkerId::MIN.saturating_add(worker);
                if operation <= 5 {
                    connected.retain(|id| *id != worker);
                    live.retain(|id| *id != worker);
                }
                match operation {
                    0..=3 => {
                        deliveries.handle_worker_attach(worker, None, now);
                        connected.push(worker);
                        live.extend((choice > 0).then_some(worker));
                    }
                    4 => deliveries.keep_leases_for_reconnect(worker, Some(Duration::from_secs(5)), now),
                    5 => {
                        for key in deliveries.remove_worker(worker) {
                            deliveries.revoke_lease(key, Departure::Failure, now);
                        }
                    }
                    6 => set_queue(&mut deliveries, worker.get() % 3, choice, now),
                    7..=17 => answer(&mut deliveries, worker, operation <= 9, now),
                    _ => {
                        let policy = RetryPolicy { max_attempts: 1 + choice % 4, ..RetryPolicy::default() };
                        for subscription in [worker.get() % 3, choice % 3] {
                            deliveries.track(PendingKey { sequence, subscription }, Pending::new("t", policy, None, 0));
                        }
                    }
                }

                let health = FleetHealth::default();
                loop {
                    let is_live = |id| live.contains(&id);
                    let next = deliveries.next_queued_dispatch(is_live, connected.iter().copied(), &health, now);
                    prop_assert_eq!(next, linear_search(&deliveries, &live, &connected, now));
                    let Some((_, key, to)) = next.filter(|(from, ..)| from.is_due(now)) else { break };
                    deliveries.prepare_delivery_for_sending(key, now);
                    if let (Some(_), Some(to)) = (deliveries.begin_attempt(key, now, 0), to) {
                        deliveries.assign_worker(key, to, true);
                    }
                }
            }
        }
    }
}
