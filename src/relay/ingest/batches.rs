//! Groups events into batches for the cores that own their sessions (protocol §3).
//!
//! Invariants: an owner's batches keep the order of their events. A batch has at most `Budgets::batch_events` events.
//! Only a batch of one event may exceed [`BATCH_BYTES`] or `Limits::stage_bytes`. Batches are sealed before they are
//! sent.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId};
use crate::protocol::core_ownership::CoreMask;
use crate::protocol::principal::Principal;
use crate::relay::event::Event;
use crate::relay::mail::archive::WriteChain;
use crate::relay::mail::claim::ClaimChange;
use crate::relay::mail::{BatchReceipt, OwnerBatch};
use crate::relay::shared::Shared;

pub(super) const BATCH_BYTES: usize = 256 << 10;

/// The events of one POST, of merged POSTs, or the unsent events of all WebSockets, by owner.
#[derive(Debug)]
pub(super) struct BatchesByOwner {
    /// The core that received the events.
    core: CoreId,
    /// Ends at the highest owner that has had an event.
    by_owner: Vec<VecDeque<Box<OwnerBatch>>>,
    /// The owners that have a batch, so that no step visits the others.
    owners: CoreMask,
    events: u32,
    bytes: usize,
}

impl BatchesByOwner {
    pub(super) const fn new(core: CoreId) -> Self {
        Self { core, by_owner: Vec::new(), owners: CoreMask::NONE, events: 0, bytes: 0 }
    }

    /// Returns the core that orders an event.
    #[inline]
    pub(super) fn owner_core(shared: &Shared, event: &Event<'_>) -> CoreId {
        shared.owners.owner_of(event.session().unwrap_or_else(|| event.agent()))
    }

    #[must_use]
    pub(super) fn event_count(&self) -> u32 {
        self.events
    }

    #[must_use]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub(super) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// Adds an event to its owner's last batch, and sets the event index in `claim`.
    pub(super) fn push(
        &mut self,
        shared: &Shared,
        event: Event<'_>,
        claim: Option<ClaimChange>,
        publisher: Option<&Principal>,
    ) {
        self.push_to_owner(shared, Self::owner_core(shared, &event), event, claim, publisher);
    }

    /// Like [`BatchesByOwner::push`], for a caller that knows the event's `owner`. Returns the number of events in the batch.
    #[inline]
    pub(super) fn push_to_owner(
        &mut self,
        shared: &Shared,
        owner: CoreId,
        event: Event<'_>,
        claim: Option<ClaimChange>,
        publisher: Option<&Principal>,
    ) -> usize {
        self.owners.insert(owner);
        let owner = usize::from(owner.0);
        if owner >= self.by_owner.len() {
            self.by_owner.resize_with(owner + 1, VecDeque::new);
        }

        let bytes = event.raw().len();
        let batch = batch_with_capacity(shared, self.core, &mut self.by_owner[owner], bytes);
        if let Some(claim) = claim {
            batch.claims.push(ClaimChange { event: u32::try_from(batch.batch.len()).unwrap_or(u32::MAX), ..claim });
        }
        if publisher.is_some() || !batch.publishers.is_empty() {
            set_publisher_of_next_event(batch, publisher);
        }

        batch.batch.push(event);
        batch.ordinals.push(self.events);
        self.events += 1;
        self.bytes += bytes;
        batch.batch.len()
    }

    /// Returns all batches, owner by owner.
    pub(super) fn iter(&self) -> impl Iterator<Item = (CoreId, &OwnerBatch)> {
        let of = |owner: CoreId| self.by_owner[usize::from(owner.0)].iter().map(move |batch| (owner, &**batch));
        self.owners.iter().flat_map(of)
    }

    /// Assigns recency ticks to the events and `receipt` to the batches. Returns the number of batches.
    pub(super) fn assign_ticks_and_receipt(&mut self, shared: &Shared, receipt: BatchReceipt) -> usize {
        let first_tick = shared.take_ticks(self.events as usize);
        let mut sealed = 0;
        for owner in self.owners.iter() {
            for batch in &mut self.by_owner[usize::from(owner.0)] {
                batch.first_tick = first_tick;
                batch.acknowledge = Some(receipt);
                sealed += 1;
            }
        }
        sealed
    }

    /// Records who sent the event that was last added for `owner`, and whether it must be committed at once.
    pub(super) fn record_sender_and_urgency(&mut self, owner: CoreId, sender: ConnId, is_urgent: bool) {
        let Some(batch) = self.by_owner[usize::from(owner.0)].back_mut() else { return };
        batch.is_urgent |= is_urgent;
        if batch.senders.last() != Some(&sender) {
            batch.senders.push(sender);
        }
    }

    /// Records that the mover of a key has published the events.
    pub(super) fn mark_as_copy(&mut self) {
        self.by_owner.iter_mut().flatten().for_each(|batch| batch.is_copy = true);
    }

    /// Makes all batches part of `chain`, and records their `common_sender` if they have one.
    pub(super) fn add_to_chain(&mut self, chain: &WriteChain, common_sender: Option<ConnId>) {
        for owner in self.owners.iter() {
            for batch in &mut self.by_owner[usize::from(owner.0)] {
                batch.chain = Some(chain.clone());
                batch.senders.extend(common_sender);
            }
        }
    }

    /// Offers each owner's next batch, and keeps those that `offer` returns. Returns whether any was accepted.
    pub(super) fn try_send_next_batches(
        &mut self,
        mut offer: impl FnMut(CoreId, Box<OwnerBatch>) -> Option<Box<OwnerBatch>>,
    ) -> bool {
        let mut taken = false;
        for owner in self.owners.iter() {
            let batches = &mut self.by_owner[usize::from(owner.0)];
            if let Some(batch) = batches.pop_front() {
                match offer(owner, batch) {
                    None => taken = true,
                    Some(batch) => batches.push_front(batch),
                }
            }
            if batches.is_empty() {
                self.owners.remove(owner);
            }
        }
        taken
    }

    /// Passes all batches to `take`, owner by owner, and resets the counts.
    pub(super) fn drain(&mut self, mut take: impl FnMut(CoreId, Box<OwnerBatch>)) {
        self.events = 0;
        self.bytes = 0;
        for owner in std::mem::take(&mut self.owners).iter() {
            while let Some(batch) = self.by_owner[usize::from(owner.0)].pop_front() {
                take(owner, batch);
            }
        }
    }
}

/// Keeps the tables of POSTs that have been sent, so that the next POSTs need not allocate theirs.
#[derive(Debug)]
pub(super) struct BatchTablePool {
    core: CoreId,
    tables: Vec<BatchesByOwner>,
}

impl BatchTablePool {
    const TABLES_MAX: usize = 4;

    pub(super) const fn new(core: CoreId) -> Self {
        Self { core, tables: Vec::new() }
    }

    /// Returns an empty table.
    pub(super) fn take(&mut self) -> BatchesByOwner {
        self.tables.pop().unwrap_or_else(|| BatchesByOwner::new(self.core))
    }

    /// Keeps a table if there is capacity. Any batches in it are dropped.
    pub(super) fn put(&mut self, mut table: BatchesByOwner) {
        if self.tables.len() < Self::TABLES_MAX {
            table.drain(|_, _| {});
            self.tables.push(table);
        }
    }
}

/// Sets the publisher of the event that is added to `owned` next.
#[inline(never)]
fn set_publisher_of_next_event(owned: &mut OwnerBatch, publisher: Option<&Principal>) {
    let next = owned.batch.len();
    let usage = publisher.map(|publisher| &publisher.usage);
    if owned.publisher(next).map(Arc::as_ptr) != usage.map(Arc::as_ptr) {
        owned.publishers.push((next, usage.cloned()));
    }
}

/// Returns the last batch, after appending a new one if the event would not fit.
fn batch_with_capacity<'a>(
    shared: &Shared,
    core: CoreId,
    batches: &'a mut VecDeque<Box<OwnerBatch>>,
    event_bytes: usize,
) -> &'a mut OwnerBatch {
    let bytes_max = BATCH_BYTES.min(shared.limits.stage_bytes());
    let full = batches.back().is_none_or(|last| {
        last.batch.len() >= shared.budgets.batch_events
            || (!last.batch.is_empty() && last.batch.bytes_len() + event_bytes > bytes_max)
    });
    if full {
        batches.push_back(shared.spare_batch_pool(core).take());
    }
    let last = batches.len() - 1;
    &mut batches[last]
}
