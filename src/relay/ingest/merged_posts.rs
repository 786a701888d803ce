//! Merges the single-event POSTs of one event loop iteration, so that they share one batch per owner.
//!
//! A batch costs up to three messages, whatever its size. With many publishers that each send one
//! event per request, that is more than buffering the event costs.
//!
//! A POST is merged only while its owner's queue is free of backpressure, and its batch is then sent without a second
//! check. Under backpressure each POST keeps its own batch, so that its publisher's allowance decides. A POST is
//! answered when its owner acknowledges the batch, so it never waits for another owner.

use std::collections::VecDeque;

use crate::engine::service::{ConnId, CoreId};
use crate::protocol::principal::Principal;
use crate::relay::event::Event;
use crate::relay::ingest::batches::{BATCH_BYTES, BatchTablePool, BatchesByOwner};
use crate::relay::ingest::session_cap::PublisherConns;
use crate::relay::mail::BatchReceipt;
use crate::relay::shared::Shared;

/// The events merged in one iteration take at most `Limits::stage_bytes` divided by this number. Further POSTs keep
/// their own batches.
const STAGE_SHARE: usize = 4;
/// With more cores than this, a merged batch has at most [`MANY_CORES_EVENTS_MAX`] events.
const FEW_CORES: usize = 4;
/// A core that wants one event of a batch looks up all of them. On many cores, that would outweigh the saving.
const MANY_CORES_EVENTS_MAX: usize = 8;
/// The entries that the empty queues of unacknowledged POSTs keep memory for, for all owners together.
const IDLE_CAPACITY: usize = 1024;

/// The single-event POSTs that share batches, until their owners acknowledge them.
#[derive(Debug)]
pub(super) struct MergedPosts {
    /// The events that are not sealed yet, in at most one batch per owner.
    open: BatchesByOwner,
    /// The publisher of each event in `open`, by ordinal.
    conns: Vec<ConnId>,
    /// Whether a batch in `open` can take no further event.
    is_full: bool,
    /// The bytes of events merged in this iteration.
    iteration_bytes: usize,
    /// For each owner, the job number and publisher of each unacknowledged POST, in ascending order of jobs.
    waiting: Box<[VecDeque<(u64, ConnId)>]>,
}

impl MergedPosts {
    pub(super) fn new(core: CoreId, cores: usize) -> Self {
        let waiting = (0..cores).map(|_| VecDeque::new()).collect();
        Self { open: BatchesByOwner::new(core), conns: Vec::new(), is_full: false, iteration_bytes: 0, waiting }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.conns.is_empty() && self.waiting.iter().all(VecDeque::is_empty)
    }

    /// Returns each owner's lowest job number that it has not acknowledged.
    pub(super) fn oldest_jobs(&self) -> impl Iterator<Item = u64> {
        self.waiting.iter().filter_map(VecDeque::front).map(|(job, _)| *job)
    }

    /// Returns whether [`MergedPosts::finish_merged_batches`] must be called before the next event is added.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn begin_iteration(&mut self) {
        self.iteration_bytes = 0;
    }

    /// Adds a POST's only event, if it fits in this iteration's share and its owner `has_capacity`. Returns whether it
    /// was added.
    pub(super) fn try_add(
        &mut self,
        shared: &Shared,
        conn: ConnId,
        event: Event<'_>,
        publisher: Option<&Principal>,
        has_capacity: &dyn Fn(CoreId) -> bool,
    ) -> bool {
        let bytes = self.iteration_bytes + event.raw().len();
        // Beyond `BATCH_BYTES`, an owner's events would need a second batch.
        if bytes > (shared.limits.stage_bytes() / STAGE_SHARE).min(BATCH_BYTES) {
            return false;
        }
        let owner = BatchesByOwner::owner_core(shared, &event);
        if !has_capacity(owner) {
            return false;
        }
        self.iteration_bytes = bytes;
        self.conns.push(conn);
        let events = self.open.push_to_owner(shared, owner, event, None, publisher);
        self.is_full = events >= shared.budgets.batch_events
            || (events >= MANY_CORES_EVENTS_MAX && shared.owners.cores() > FEW_CORES);
        true
    }

    /// Seals the events added since the last call as job `number`. Returns their batches, if there are any.
    pub(super) fn finish_merged_batches(
        &mut self,
        shared: &Shared,
        number: u64,
        spare: &mut BatchTablePool,
    ) -> Option<BatchesByOwner> {
        if self.conns.is_empty() {
            return None;
        }
        let mut batches = std::mem::replace(&mut self.open, spare.take());
        batches.assign_ticks_and_receipt(shared, BatchReceipt::Post(number));
        for (owner, batch) in batches.iter() {
            let waiting = &mut self.waiting[usize::from(owner.0)];
            debug_assert!(waiting.back().is_none_or(|(job, _)| *job < number), "each owner must get one batch");
            waiting.extend(batch.ordinals.iter().map(|&ordinal| (number, self.conns[ordinal as usize])));
        }
        self.conns.clear();
        self.is_full = false;
        Some(batches)
    }

    /// Returns the publishers of a batch that `owner` has acknowledged, or `None` if job `number` is an ordinary POST.
    pub(super) fn take_acknowledged_publishers(&mut self, number: u64, owner: CoreId) -> Option<PublisherConns> {
        let idle_capacity = IDLE_CAPACITY / self.waiting.len();
        let waiting = self.waiting.get_mut(usize::from(owner.0))?;
        let start = waiting.partition_point(|(job, _)| *job < number);
        let end = waiting.partition_point(|(job, _)| *job <= number);
        let publishers = (start < end).then(|| waiting.drain(start..end).map(|(_, conn)| conn).collect());
        if waiting.is_empty() {
            waiting.shrink_to(idle_capacity);
        }
        publishers
    }
}
