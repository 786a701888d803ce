//! Groups events into batches for the cores that own their sessions (protocol §3).
//!
//! Invariants: an owner's batches keep the order of their events. A batch has at most `Budgets::batch_events` events.
//! Only a batch of one event may exceed [`BATCH_BYTES`] or `Limits::stage_bytes`. Batches are sealed before they are
//! sent.

use std::collections::VecDeque;

use crate::engine::service::CoreId;
use crate::relay::event::Event;
use crate::relay::mail::claim::ClaimNote;
use crate::relay::mail::{OwnedBatch, Receipt};
use crate::relay::shared::Shared;

const BATCH_BYTES: usize = 256 << 10;

/// The events of one POST, or the unsent events of all WebSockets, by owner.
#[derive(Debug)]
pub(super) struct Batches {
    by_owner: Vec<VecDeque<Box<OwnedBatch>>>,
    events: u32,
    bytes: usize,
}

impl Batches {
    #[must_use]
    pub(super) fn new(cores: usize) -> Self {
        Self { by_owner: (0..cores).map(|_| VecDeque::new()).collect(), events: 0, bytes: 0 }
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
    pub(super) fn push(&mut self, shared: &Shared, event: Event<'_>, claim: Option<ClaimNote>) {
        let owner = shared.owners.owner_of(event.session().unwrap_or_else(|| event.agent()));
        let Some(batches) = self.by_owner.get_mut(usize::from(owner.0)) else { return };
        let bytes = event.raw().len();
        let batch = open_batch(shared, batches, bytes);
        if let Some(claim) = claim {
            batch.claims.push(ClaimNote { event: u32::try_from(batch.batch.len()).unwrap_or(u32::MAX), ..claim });
        }
        batch.batch.push(event);
        batch.ordinals.push(self.events);
        self.events += 1;
        self.bytes += bytes;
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
