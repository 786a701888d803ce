//! Orders a session's workers by load, so that the scheduler finds the best one without asking all.
//!
//! Invariant: every attached worker is listed under its current load. Disconnected workers may be listed too.

use std::collections::BTreeSet;

use super::worker_eligibility::{QueueWorker, WorkerId};

/// A worker's number of leases, the send order of its newest task, and its id. Equal offers are ranked the same way.
type Load = (usize, u64, WorkerId);

#[derive(Debug, Default)]
pub(super) struct WorkerLoads {
    all: BTreeSet<Load>,
    /// The workers among `all` that have a lease which takes no `prefetch` credit.
    partly_confirmed: BTreeSet<Load>,
    /// The workers among `all` that have a confirmed lease on a suspect.
    with_suspects: BTreeSet<Load>,
}

impl WorkerLoads {
    pub(super) fn insert(&mut self, id: WorkerId, worker: &QueueWorker) {
        let load = (worker.leases.len(), worker.last_order, id);
        self.all.insert(load);
        if worker.count_confirmed_leases(|_, _| true) < worker.leases.len() {
            self.partly_confirmed.insert(load);
        }
        if worker.holds_suspect() {
            self.with_suspects.insert(load);
        }
    }

    /// Removes a worker. Call it before the worker's leases change.
    pub(super) fn remove(&mut self, id: WorkerId, worker: &QueueWorker) {
        let load = (worker.leases.len(), worker.last_order, id);
        self.all.remove(&load);
        self.partly_confirmed.remove(&load);
        self.with_suspects.remove(&load);
    }

    /// Iterates over the workers that may hold fewer than `prefetch` confirmed leases, least loaded first.
    /// `needs_suspect` lets it skip those that hold no suspect.
    pub(super) fn below_prefetch(&self, prefetch: usize, needs_suspect: bool) -> impl Iterator<Item = WorkerId> {
        let full = (prefetch, 0, WorkerId::MIN);
        let workers = if needs_suspect { &self.with_suspects } else { &self.all };
        workers.range(..full).chain(self.partly_confirmed.range(full..)).map(|(.., id)| *id)
    }
}
