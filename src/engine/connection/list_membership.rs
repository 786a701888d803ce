//! Records which of its core's work lists a connection is on.
//!
//! Callers set a connection's bit before adding it to a list, and use the bit to avoid duplicates. A list may still
//! have stale entries (`connections/work_lists.rs`).

/// One of a core's work lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum WorkList {
    /// Input can be processed.
    Input = 1,
    /// Input waits for the receive budget, or for its protocol to process earlier input.
    Starved = 2,
    /// Output is queued, and the socket may accept it.
    Flush = 4,
    /// Output is queued, and the socket is full.
    Lagging = 8,
    /// The write queue is large enough to cause backpressure.
    Heavy = 16,
    /// The write delay has a timer for the connection.
    Held = 32,
}

/// A bit set of [`WorkList`].
#[derive(Debug, Default)]
pub(in crate::engine) struct ListMembership(u8);

impl ListMembership {
    #[inline]
    pub(in crate::engine) const fn contains(&self, list: WorkList) -> bool {
        self.0 & list as u8 != 0
    }

    /// Returns false if the connection was already on the list.
    #[inline]
    pub(in crate::engine) const fn join(&mut self, list: WorkList) -> bool {
        let joins = !self.contains(list);
        self.0 |= list as u8;
        joins
    }

    /// Returns false if the connection was not on the list.
    #[inline]
    pub(in crate::engine) const fn leave(&mut self, list: WorkList) -> bool {
        let leaves = self.contains(list);
        self.0 &= !(list as u8);
        leaves
    }
}
