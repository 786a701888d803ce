//! Released names and functions that only other programs use.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use crate::limits::{Limits, MemoryBudget, QueueShare};

pub(super) mod root {
    pub use crate::limits::QueueShare as Room;
}

impl QueueShare {
    #[must_use]
    pub fn of(self, queue_bytes_max: usize) -> usize {
        self.usable_bytes(queue_bytes_max)
    }
}

impl Limits {
    #[must_use]
    pub fn heavy_bytes(&self) -> usize {
        self.large_queue_threshold_bytes()
    }

    #[must_use]
    pub fn connection_remembered_bytes_max(&self) -> usize {
        self.connection_subscription_bytes_max()
    }
}

impl MemoryBudget {
    /// Returns each purpose with its bytes.
    #[must_use]
    pub fn items(&self) -> &[(&'static str, usize)] {
        &self.items
    }
}
