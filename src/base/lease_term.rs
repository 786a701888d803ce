//! One relay's time as the holder of a store's lease, as all of its threads see it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::time::{Deadline, Now};

/// The period from taking a lease to losing or releasing it. A term that has ended never becomes valid again.
#[derive(Debug)]
pub(crate) struct LeaseTerm {
    /// Unique within the process.
    id: u64,
    /// When the lease expires unless it is renewed, on the cores' clock. 0 once the term has ended.
    expires_at_ms: AtomicU64,
    is_loaded: AtomicBool,
}

impl LeaseTerm {
    pub(crate) const fn new(id: u64, expires_at: Deadline) -> Self {
        Self { id, expires_at_ms: AtomicU64::new(expires_at.0), is_loaded: AtomicBool::new(false) }
    }

    pub(crate) const fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn expires_at(&self) -> Deadline {
        Deadline(self.expires_at_ms.load(Ordering::Acquire))
    }

    /// Moves the expiry after a renewal, unless the term has ended.
    pub(crate) fn extend(&self, expires_at: Deadline) {
        let extended = |current| (current != 0).then_some(expires_at.0);
        let _has_ended = self.expires_at_ms.fetch_update(Ordering::AcqRel, Ordering::Acquire, extended);
    }

    pub(crate) fn expire_now(&self) {
        self.expires_at_ms.store(0, Ordering::Release);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.expires_at().0 == 0
    }

    /// Returns whether the lease is still held. If it has expired, ends the term, so that a late renewal cannot revive
    /// a term whose state the caller has dropped.
    pub(crate) fn is_held_or_expire(&self, now: Now) -> bool {
        let has_expired = self.expires_at().is_due(now);
        if has_expired {
            self.expire_now();
        }
        !has_expired
    }

    /// Records that every core has been offered its state for this term.
    pub(crate) fn mark_core_state_loaded(&self) {
        self.is_loaded.store(true, Ordering::Release);
    }

    pub(crate) fn is_core_state_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_extends_a_term_but_does_not_revive_it() {
        let term = LeaseTerm::new(1, Deadline(100));
        term.extend(Deadline(200));
        assert!(term.is_held_or_expire(Now(199)) && !term.has_ended());
        assert!(!term.is_held_or_expire(Now(200)));
        term.extend(Deadline(300));
        assert!(!term.is_held_or_expire(Now(201)) && term.has_ended());
    }
}
