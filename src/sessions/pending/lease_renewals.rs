//! Restarts the timeouts of the leases that wait behind a task on which a worker reports progress (protocol §5).
//!
//! Visiting those leases for each report would be quadratic for a worker that reports on all its tasks. A report
//! therefore only pushes onto the worker's stack, which a lease consults as it does the one in `ack_progress.rs`.
//!
//! Invariant: every deadline is the one that visiting the leases would give. The stack can only extend a deadline, and
//! extends all, so the leases are visited while one may have run out or may have more than its timeout left.

use super::worker_eligibility::WorkerId;
use super::{Deliveries, NEVER, Pending, PendingKey};
use crate::base::time::{Deadline, Now};

impl Deliveries {
    /// Restarts the running leases that a worker got after the attempt `order`. Returns how many it visited.
    pub(super) fn renew_later_leases(&mut self, id: WorkerId, order: u64, now: Now) -> usize {
        let may_shorten = self.fleet.long_leases_until.is_some_and(|until| !until.is_due(now));
        if may_shorten || self.due(now).is_some() {
            let mut later = self.leases_held_by(id);
            later.retain(|(sent, _)| *sent > order);
            later.iter().for_each(|(_, key)| _ = self.restart_timeout(*key, now));
            return later.len();
        }

        let Some(worker) = self.fleet.workers.get_mut(&id) else { return 0 };
        let superseded = worker.renewals.partition_point(|(earlier, _)| *earlier < order);
        worker.renewals.truncate(superseded);
        worker.renewals.push((order, now));

        // The stack must not outgrow the leases.
        let leases = worker.leases.len();
        if worker.renewals.len() <= leases {
            return 0;
        }
        self.apply_renewals_of_worker(id);
        leases
    }

    /// Returns the new deadline of a lease, if progress on an earlier task has extended it.
    pub(super) fn renewed_deadline(&self, entry: &Pending) -> Option<Deadline> {
        if !entry.is_leased() || entry.fails_at == NEVER {
            return None;
        }

        let renewals = &self.fleet.workers.get(&entry.worker?)?.renewals;
        let latest = renewals.partition_point(|(order, _)| *order < entry.order).checked_sub(1)?;
        let deadline = renewals[latest].1.after(entry.policy().ack_timeout());
        (deadline > entry.fails_at).then_some(deadline)
    }

    /// Applies the recorded reports, but no answers, to one lease. Returns whether its deadline moved.
    pub(crate) fn apply_renewals(&mut self, key: PendingKey) -> bool {
        let Some(deadline) = self.get(key).and_then(|entry| self.renewed_deadline(entry)) else { return false };
        self.modify_delivery_and_reindex(key, |entry| entry.fails_at = deadline);
        true
    }

    /// Applies a worker's stack to all its leases, and empties it.
    pub(super) fn apply_renewals_of_worker(&mut self, id: WorkerId) {
        if self.fleet.workers.get(&id).is_none_or(|worker| worker.renewals.is_empty()) {
            return;
        }

        for (_, key) in self.leases_held_by(id) {
            self.apply_renewals(key);
        }
        self.fleet.workers.entry(id).and_modify(|worker| worker.renewals.clear());
    }

    /// Records that a lease may have more than `timeout_ms` left, so that progress would shorten it.
    pub(super) fn record_long_lease(&mut self, key: PendingKey, timeout_ms: u64) {
        if let Some(entry) = self.get(key)
            && entry.fails_at != NEVER
        {
            let until = Deadline(entry.fails_at.0.saturating_sub(timeout_ms));
            self.fleet.long_leases_until = self.fleet.long_leases_until.max(Some(until));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::sessions::pending::Nack;
    use crate::sessions::pending::lease::{LeaseTerms, ProgressReport};
    use crate::sessions::pending::queue::{DeliveryOptions, QueueOptions};
    use crate::sessions::pending::retry::RetryPolicy;
    use crate::sessions::pending::worker_tracking::Departure;

    const TASKS: u64 = 8;

    const fn key(sequence: u64) -> PendingKey {
        PendingKey { sequence, subscription: 1 }
    }

    fn send(deliveries: &mut Deliveries, task: u64, worker: WorkerId, timeout_ms: u64, now: Now) {
        if deliveries.get(key(task)).is_none() {
            deliveries.track(key(task), Pending::new(&task.to_string(), RetryPolicy::default(), None, 0));
        }
        let terms = LeaseTerms { json: "{}", task_id: None, ack_timeout_ms: Some(timeout_ms) };
        let is_sent = deliveries.begin_leased_attempt(key(task), terms, now, 0).is_some();
        if is_sent && deliveries.get(key(task)).unwrap().worker.is_none() {
            deliveries.assign_worker(key(task), worker, true);
        }
    }

    fn queue_with_held_tasks(count: u64) -> Deliveries {
        let mut deliveries = Deliveries::default();
        let queue = QueueOptions { max_in_flight: usize::MAX, prefetch: usize::MAX, is_shared: true, is_named: true };
        deliveries.set_subscription_options(1, DeliveryOptions { queue: Some(queue), ack_timeout_ms: None }, Now(0));
        (1..=count).for_each(|task| send(&mut deliveries, task, WorkerId::MIN, 30_000, Now(0)));
        deliveries
    }

    fn report_progress(deliveries: &mut Deliveries, task: u64, worker: WorkerId, now: Now) -> usize {
        let id = task.to_string();
        let worker = Some(Some(worker));
        let report = ProgressReport { causation_id: Some(&id), task_id: None, attempt: Some(1), worker };
        deliveries.renew_leases(report, now).examined
    }

    fn run_timers(deliveries: &mut Deliveries, now: Now) {
        while let Some(key) = deliveries.due(now) {
            let is_extended = deliveries.apply_renewals(key) || deliveries.extend_timeout_after_earlier_acks(key);
            if !is_extended && !deliveries.end_lease(key, now) {
                deliveries.take_due(now);
            }
        }
    }

    /// Applies the operations, and returns every task's next retry after each.
    fn deadlines_after_each(mut deliveries: Deliveries, operations: &[(u8, u64, u32, u64)]) -> Vec<Option<Deadline>> {
        let mut now = Now(0);
        let mut uncommitted = Vec::new();
        let mut deadlines = Vec::new();
        for &(operation, task, worker, ms) in operations {
            now.0 += ms;
            let worker = WorkerId::MIN.saturating_add(worker);
            let id = task.to_string();
            match operation {
                0 | 1 => send(&mut deliveries, task, worker, 10 * ms + 10, now),
                2 => uncommitted = deliveries.ack_each_sequence(&id),
                3 => {
                    uncommitted = deliveries.nack_each_sequence(&id, &Nack { error: "{}".into(), retryable: true }, now)
                }
                4 => uncommitted.drain(..).for_each(|(key, before)| deliveries.restore(key, before, now)),
                5 => uncommitted.drain(..).for_each(|(_, before)| deliveries.record_ack_or_nack(&before, now)),
                6 => deliveries.keep_leases_for_reconnect(worker, Some(Duration::from_millis(5 * ms)), now),
                7 => _ = deliveries.handle_worker_attach(worker, None, now),
                8 => {
                    // The relay never uses a removed worker's id again.
                    uncommitted.clear();
                    for key in deliveries.remove_worker(worker) {
                        deliveries.revoke_lease(key, Departure::Orderly, now);
                    }
                }
                9..=13 => run_timers(&mut deliveries, now),
                _ => _ = report_progress(&mut deliveries, task, worker, now),
            }
            deadlines.extend((1..=TASKS).map(|task| deliveries.next_retry_at(deliveries.get(key(task))?)));
        }
        deadlines
    }

    proptest! {
        #[test]
        fn recorded_renewals_give_the_same_deadlines_as_visiting_every_lease(
            operations in proptest::collection::vec((0..24_u8, 1..=TASKS, 0..2_u32, 0..5000_u64), 1..100),
        ) {
            let mut visiting = queue_with_held_tasks(TASKS);
            visiting.fleet.long_leases_until = Some(NEVER);

            let recorded = deadlines_after_each(queue_with_held_tasks(TASKS), &operations);
            prop_assert_eq!(recorded, deadlines_after_each(visiting, &operations));
        }
    }

    #[test]
    fn progress_on_every_held_task_takes_linear_work_in_either_order() {
        let mut deliveries = queue_with_held_tasks(1000);
        let reports = (1..=1000).chain((1..=1000).rev()).zip(1..);
        let work: usize =
            reports.map(|(task, ms)| report_progress(&mut deliveries, task, WorkerId::MIN, Now(ms))).sum();
        assert_eq!(work, 2000);
    }
}
