//! Counts the operators' WebSockets in the connection reserve, so that most of it remains for publishers.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Operators' WebSockets may take the reserve divided by this.
const OPERATOR_SHARE: usize = 4;

/// The number of further operators' WebSockets that the reserve admits, on all cores together.
#[derive(Debug, Default)]
pub(crate) struct OperatorSlots(AtomicUsize);

impl OperatorSlots {
    /// Sets the size of the whole reserve. Call this before the cores start.
    pub(crate) fn set_reserve(&self, connections: usize) {
        self.0.store(connections / OPERATOR_SHARE, Ordering::Relaxed);
    }

    pub(in crate::relay) fn try_take(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(1)).is_ok()
    }

    pub(in crate::relay) fn has_free_slot(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    pub(in crate::relay) fn release(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
