//! The argument of [`Protocol::busiest_sessions`](super::Protocol::busiest_sessions).
//!
//! This module is private, so other crates can neither call nor implement that method, and both may change.

use std::ops::Range;

/// Selects the sessions to rank by their events per second.
#[derive(Debug)]
pub struct SessionRateQuery<'a> {
    pub(crate) slots: Range<u32>,
    /// Text that a session's name must contain.
    pub(crate) text: &'a str,
    pub(crate) limit: usize,
}
