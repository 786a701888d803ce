//! Counts the operators' WebSockets in the connection reserve, so that most of it remains for publishers.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Operators' WebSockets may take the reserve divided by this.
const OPERATOR_SHARE: usize = 4;

/// The reserve's places for operators' WebSockets, on all cores together.
#[derive(Debug, Default)]
pub(crate) struct OperatorSlots {
    free: AtomicUsize,
    /// An operator was refused, and no slot has been freed since.
    is_wanted: AtomicBool,
}

impl OperatorSlots {
    /// Sets the size of the whole reserve. Call this before the cores start.
    pub(crate) fn set_reserve(&self, connections: usize) {
        self.free.store(connections / OPERATOR_SHARE, Ordering::Relaxed);
    }

    pub(in crate::relay) fn try_take(&self) -> bool {
        let is_taken = self.free.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(1)).is_ok();
        if !is_taken {
            self.is_wanted.store(true, Ordering::Relaxed);
        }
        is_taken
    }

    /// Returns true to one caller after an operator was refused. That caller must free a slot.
    pub(in crate::relay) fn take_request_for_slot(&self) -> bool {
        self.is_wanted.swap(false, Ordering::Relaxed)
    }

    pub(in crate::relay) fn release(&self) {
        self.free.fetch_add(1, Ordering::Relaxed);
        self.is_wanted.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_requests_one_slot_until_one_is_released() {
        let slots = OperatorSlots::default();
        slots.set_reserve(OPERATOR_SHARE);
        assert!(slots.try_take());
        assert!(!slots.take_request_for_slot());

        assert!(!slots.try_take());
        assert_eq!([(); 2].map(|()| slots.take_request_for_slot()), [true, false]);

        assert!(!slots.try_take());
        slots.release();
        assert!(!slots.take_request_for_slot());
    }
}
