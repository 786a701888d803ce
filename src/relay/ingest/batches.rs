//! Groups events into batches for the cores that own their sessions (protocol §3).
//!
//! Invariants: an owner's batches keep the order of their events. A batch has at most `Budgets::batch_events` events.
//! Only a batch of one event may exceed [`BATCH_BYTES`] or `Limits::stage_bytes`. Batches are sealed before they are
//! sent.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::protocol::principal::Principal;
use crate::relay::event::Event;
use crate::relay::mail::claim::ClaimNote;
use crate::relay::mail::{OwnedBatch, Receipt};
use crate::relay::shared::Shared;

pub(super) const BATCH_BYTES: usize = 256 << 10;

/// The events of one POST, of merged POSTs, or the unsent events of all WebSockets, by owner.
#[derive(Debug, Default)]
pub(super) struct Batches {
    /// Ends at the highest owner that has had an event.
    by_owner: Vec<VecDeque<Box<OwnedBatch>>>,
    events: u32,
    bytes: usize,
}

impl Batches {
    /// Returns the core that orders an event.
    pub(super) fn owner_of(shared: &Shared, event: &Event<'_>) -> CoreId {
        shared.owners.owner_of(event.session().unwrap_or_else(|| event.agent()))
    }

    #[must_use]
    pub(super) fn events(&self) -> u32 {
        self.events
    }

    #[must_use]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub(super) fn is_empty(&self) -> bool {
        self.by_owner.iter().all(VecDeque::is_empty)
    }

    /// Adds an event to its owner's last batch, and sets the event index in `claim`.
    pub(super) fn push(
        &mut self,
        shared: &Shared,
        event: Event<'_>,
        claim: Option<ClaimNote>,
        publisher: Option<&Principal>,
    ) {
        self.push_to(shared, Self::owner_of(shared, &event), event, claim, publisher);
    }

    /// Like [`Batches::push`], for a caller that knows the event's `owner`. Returns the number of events in the batch.
    #[inline]
    pub(super) fn push_to(
        &mut self,
        shared: &Shared,
        owner: CoreId,
        event: Event<'_>,
        claim: Option<ClaimNote>,
        publisher: Option<&Principal>,
    ) -> usize {
        let owner = usize::from(owner.0);
        if owner >= self.by_owner.len() {
            self.by_owner.resize_with(owner + 1, VecDeque::new);
        }
        let bytes = event.raw().len();
        let batch = open_batch(shared, &mut self.by_owner[owner], bytes);
        if let Some(claim) = claim {
            batch.claims.push(ClaimNote { event: u32::try_from(batch.batch.len()).unwrap_or(u32::MAX), ..claim });
        }
        if publisher.is_some() || !batch.publishers.is_empty() {
            set_next_publisher(batch, publisher);
        }
        batch.batch.push(event);
        batch.ordinals.push(self.events);
        self.events += 1;
        self.bytes += bytes;
        batch.batch.len()
    }

    /// Returns all batches, owner by owner.
    pub(super) fn iter(&self) -> impl Iterator<Item = (CoreId, &OwnedBatch)> {
        let owners = (0u16..).map(CoreId).zip(&self.by_owner);
        owners.flat_map(|(owner, batches)| batches.iter().map(move |batch| (owner, &**batch)))
    }

    /// Assigns recency ticks to the events and `receipt` to the batches. Returns the number of batches.
    pub(super) fn seal(&mut self, shared: &Shared, receipt: Receipt) -> usize {
        let first_tick = shared.take_ticks(self.events as usize);
        let mut sealed = 0;
        for batch in self.by_owner.iter_mut().flatten() {
            batch.first_tick = first_tick;
            batch.acknowledge = Some(receipt);
            sealed += 1;
        }
        sealed
    }

    /// Offers each owner's next batch, and keeps those that `offer` returns. Returns whether any was accepted.
    pub(super) fn offer_each(
        &mut self,
        mut offer: impl FnMut(CoreId, Box<OwnedBatch>) -> Option<Box<OwnedBatch>>,
    ) -> bool {
        let mut taken = false;
        for (owner, batches) in (0u16..).map(CoreId).zip(&mut self.by_owner) {
            if let Some(batch) = batches.pop_front() {
                match offer(owner, batch) {
                    None => taken = true,
                    Some(batch) => batches.push_front(batch),
                }
            }
        }
        taken
    }

    /// Removes all batches, owner by owner, and resets the counts.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (CoreId, Box<OwnedBatch>)> {
        (self.events, self.bytes) = (0, 0);
        let owners = (0u16..).map(CoreId).zip(&mut self.by_owner);
        owners.flat_map(|(owner, batches)| batches.drain(..).map(move |batch| (owner, batch)))
    }
}

/// Sets the publisher of the event that is added to `owned` next.
#[inline(never)]
fn set_next_publisher(owned: &mut OwnedBatch, publisher: Option<&Principal>) {
    let (next, usage) = (owned.batch.len(), publisher.map(|publisher| &publisher.usage));
    if owned.publisher(next).map(Arc::as_ptr) != usage.map(Arc::as_ptr) {
        owned.publishers.push((next, usage.cloned()));
    }
}

/// Returns the last batch, after appending a new one if the event would not fit.
fn open_batch<'a>(
    shared: &Shared,
    batches: &'a mut VecDeque<Box<OwnedBatch>>,
    event_bytes: usize,
) -> &'a mut OwnedBatch {
    let bytes_max = BATCH_BYTES.min(shared.limits.stage_bytes());
    let full = batches.back().is_none_or(|last| {
        last.batch.len() >= shared.budgets.batch_events
            || (!last.batch.is_empty() && last.batch.bytes_len() + event_bytes > bytes_max)
    });
    if full {
        batches.push_back(Box::default());
    }
    let last = batches.len() - 1;
    &mut batches[last]
}
