//! Records which of its core's work lists a connection is on.
//!
//! Callers set a connection's bit before adding it to a list, and use the bit to avoid duplicates. A list may still
//! have stale entries (`connections/lists.rs`).

/// One of a core's work lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum OnList {
    /// Input can be processed.
    Input = 1,
    /// Input waits for the receive budget.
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

/// A bit set of [`OnList`].
#[derive(Debug, Default)]
pub(in crate::engine) struct Membership(u8);

impl Membership {
    #[inline]
    pub(in crate::engine) const fn is_on(&self, list: OnList) -> bool {
        self.0 & list as u8 != 0
    }

    /// Returns false if the connection was already on the list.
    #[inline]
    pub(in crate::engine) const fn join(&mut self, list: OnList) -> bool {
        let joins = !self.is_on(list);
        self.0 |= list as u8;
        joins
    }

    /// Returns false if the connection was not on the list.
    #[inline]
    pub(in crate::engine) const fn leave(&mut self, list: OnList) -> bool {
        let leaves = self.is_on(list);
        self.0 &= !(list as u8);
        leaves
    }
}
