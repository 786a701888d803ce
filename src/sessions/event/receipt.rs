//! Records how the tracked subscriptions handled one posted event (protocol §2).
//!
//! Every core that routes the event writes to the receipt. The core that serves the POST reads it after all of them
//! have replied. Those replies order the accesses, so relaxed atomics suffice.
//!
//! If the event was both taken and refused, the intake sends it back to the full subscriptions, and responds when they
//! have stored their dead letters.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crate::engine::service::CoreId;
use crate::store::{LetterOutcome, SharedLetterOutcome};

/// The most full subscriptions that one event records. Any further one gets its dead letter at once.
const FULL_MAX: usize = 64;

#[derive(Debug, Clone)]
pub(crate) struct FullSubscription {
    /// The core that owns its session.
    pub(crate) core: CoreId,
    /// The slot and generation of its session on that core, and its number. Unlike its id, these never change.
    pub(crate) address: [u32; 3],
    pub(crate) id: Arc<str>,
    pub(crate) session: Arc<str>,
}

#[derive(Debug, Default)]
pub(crate) struct TrackingReceipt {
    is_taken: AtomicBool,
    has_receiver: AtomicBool,
    is_duplicate: AtomicBool,
    has_lost_lease: AtomicBool,
    has_full: AtomicBool,
    is_overflowing: AtomicBool,
    full: Mutex<Vec<FullSubscription>>,
    no_subscriber_letter: OnceLock<SharedLetterOutcome>,
}

impl TrackingReceipt {
    pub(crate) fn mark_accepted(&self) {
        self.is_taken.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_accepted(&self) -> bool {
        self.is_taken.load(Ordering::Relaxed)
    }

    /// Records that a stream receives an event that needs no tracked subscription.
    pub(crate) fn mark_received(&self) {
        self.has_receiver.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_receiver(&self) -> bool {
        self.has_receiver.load(Ordering::Relaxed)
    }

    /// Records that the event goes to the store as a dead letter without a subscriber. Returns where the store must
    /// report the outcome.
    pub(crate) fn await_letter_outcome(&self) -> SharedLetterOutcome {
        self.no_subscriber_letter.get_or_init(SharedLetterOutcome::default).clone()
    }

    /// Returns `None` unless the event has gone to the store as a dead letter without a subscriber.
    pub(crate) fn letter_outcome(&self) -> Option<LetterOutcome> {
        self.no_subscriber_letter.get().map(SharedLetterOutcome::get)
    }

    /// Records that a tracked subscription has an earlier copy of the event.
    pub(crate) fn mark_duplicate(&self) {
        self.mark_accepted();
        self.is_duplicate.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_duplicate(&self) -> bool {
        self.is_duplicate.load(Ordering::Relaxed)
    }

    /// Records that the event reports progress on a task that its sender no longer holds.
    pub(crate) fn mark_lost_lease(&self) {
        self.has_lost_lease.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_lost_lease(&self) -> bool {
        self.has_lost_lease.load(Ordering::Relaxed)
    }

    /// Records a subscription that had no capacity. Returns false if too many are recorded already.
    pub(crate) fn record_subscription_at_capacity(&self, subscription: FullSubscription) -> bool {
        self.has_full.store(true, Ordering::Relaxed);
        let mut full = self.subscriptions_at_capacity();
        let has_capacity = full.len() < FULL_MAX;
        full.extend(has_capacity.then_some(subscription));
        has_capacity
    }

    pub(crate) fn has_subscription_at_capacity(&self) -> bool {
        self.has_full.load(Ordering::Relaxed)
    }

    pub(crate) fn subscriptions_at_capacity(&self) -> MutexGuard<'_, Vec<FullSubscription>> {
        self.full.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the event was accepted although some subscriptions were full. A core that receives the event again
    /// stores a dead letter for each of those, and does not deliver it.
    pub(crate) fn mark_for_overflow_dead_letters(&self) {
        self.is_overflowing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn needs_overflow_dead_letters(&self) -> bool {
        self.is_overflowing.load(Ordering::Relaxed)
    }
}
