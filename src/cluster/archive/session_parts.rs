//! Divides a session into *parts*, so that a read by position need not load all of it.
//!
//! NATS returns events in order of arrival, and a resume needs them in order of position. Invariant: every event of a
//! part both arrived and sorts after all events of the parts before it. Each part can thus be loaded and sorted alone.
//!
//! A late event would break the invariant, so it joins the parts from its position on:
//!
//! ```text
//! seq, in order of arrival   [1 2 3] [4 6 7] [8 9]
//! after 5 has arrived        [1 2 3] [4 6 7 8 9 5]
//! ```
//!
//! The functions here take a session's unexpired parts, of which there must be at least one. The first of them counts
//! as having no lower bound.
//!
//! A part normally has about 1 MiB. A session is one part if the catalog has dropped it, or if it began before the
//! stream lost a record. One load holds 64 MiB by default. In a larger part, a cursor can get a repeated event again.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::chunk::{ChunkKey, ChunkKind, ChunkRequest};
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Position;
use crate::relay::replay::event_store::KeyRange;

/// The parts of a session that the catalog cannot divide.
pub(super) const UNDIVIDED: &[SessionPart] = &[SessionPart { after: 0, position: None, events: 0, unverified: None }];

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct SessionPart {
    /// The arrival number after which the part begins, and its lowest possible position: 0 and `None` at first.
    pub(super) after: u64,
    pub(super) position: Option<Position>,
    /// Includes the unverified events and those that have expired.
    pub(super) events: u64,
    /// From the first to the last event that may be a duplicate (`catalog_session.rs`).
    pub(super) unverified: Option<ArrivalSpan>,
}

impl SessionPart {
    pub(super) fn merged_with(self, later: Self) -> Self {
        let unverified = match (self.unverified, later.unverified) {
            (Some(own), Some(later)) => Some(ArrivalSpan { first: own.first, last: later.last }),
            (own, later) => own.or(later),
        };
        Self { events: self.events + later.events, unverified, ..self }
    }

    /// Returns a key between this part's events and those of the part before it.
    pub(super) fn start_key(&self) -> EventSortKey {
        EventSortKey::new(self.position, 0)
    }
}

/// An inclusive range of arrival numbers. Relays exchange it as a pair.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub(super) struct ArrivalSpan {
    pub(super) first: u64,
    pub(super) last: u64,
}

impl From<(u64, u64)> for ArrivalSpan {
    fn from((first, last): (u64, u64)) -> Self {
        Self { first, last }
    }
}

impl From<ArrivalSpan> for (u64, u64) {
    fn from(span: ArrivalSpan) -> Self {
        (span.first, span.last)
    }
}

/// Returns the index of the part that covers an arrival number.
pub(super) fn part_at_arrival(parts: &[SessionPart], arrival: u64) -> usize {
    parts[1..].partition_point(|part| part.after < arrival)
}

/// Returns the indexes of the parts, up to the index `last`, that can have keys in `range`.
pub(super) fn parts_in_range(parts: &[SessionPart], last: usize, range: KeyRange) -> RangeInclusive<usize> {
    let later = &parts[1..];
    match range {
        KeyRange::After(key) => later.partition_point(|part| Some(part.start_key()) <= key)..=last,
        KeyRange::Before(Some(key)) => 0..=later[..last].partition_point(|part| part.start_key() < key),
        KeyRange::Before(None) => 0..=last,
    }
}

/// Limits the arrival number `until` to the end of a part. The part's chunk can reach further, if it was loaded before
/// the session was divided there.
pub(super) fn limit_to_part(parts: &[SessionPart], index: usize, until: u64) -> u64 {
    parts.get(index + 1).map_or(until, |next| next.after.min(until))
}

pub(super) fn chunk_request_for_part(name: &str, parts: &[SessionPart], index: usize) -> ChunkRequest {
    ChunkRequest {
        key: ChunkKey { kind: ChunkKind::Part(name.into()), after: parts[index].after },
        until: parts.get(index + 1).map(|next| next.after),
    }
}
