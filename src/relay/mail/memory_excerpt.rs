//! A copy of an owner's buffered events, for a page of a session that has lost a record in NATS.
//!
//! Memory and NATS can then each have events that the other lacks, so the archive merges the two.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread reads an excerpt"))]

use crate::relay::buffer::{EventSortKey, StoredEvent};
use crate::relay::event::{Outline, Position};

#[derive(Debug)]
pub(crate) struct CopiedEvent {
    pub(crate) key: EventSortKey,
    pub(crate) position: Option<Position>,
    pub(crate) fingerprint: u128,
    pub(crate) outline: Outline,
    pub(crate) raw: Box<[u8]>,
}

impl CopiedEvent {
    pub(crate) fn as_stored_event(&self) -> StoredEvent<'_> {
        StoredEvent::new(self.key, self.position, self.outline, &self.raw)
    }
}

/// About one page of a session's buffer, from the point that a read has reached.
#[derive(Debug)]
pub(crate) struct MemoryExcerpt {
    /// In the order of the read.
    pub(crate) events: Vec<CopiedEvent>,
    /// The key of the last event, if memory has more. The page must end there.
    pub(crate) limit: Option<EventSortKey>,
    /// The lowest position in the whole buffer, and the highest that it has ever had.
    pub(crate) earliest: Option<Position>,
    pub(crate) highest: Option<Position>,
    /// Memory has every event of the session after this arrival number.
    pub(crate) complete_after: u64,
    /// Whether the read is a resume that would get a gap notice from memory alone.
    pub(crate) has_gap: bool,
}
