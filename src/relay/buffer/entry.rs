//! The index entry of one buffered event, and the location of its bytes in the record log.

use crate::base::segment_pool::Segment;
use crate::relay::event::{Outline, Position};

use super::watermarks::EventSortKey;

/// The metadata of one buffered event.
#[derive(Debug)]
pub(super) struct Entry {
    /// The event's position, or the one it follows if it has none. `None` sorts first.
    pub(super) placement: Option<Position>,
    /// The arrival number, from 1; 0 in a vacant entry.
    pub(super) arrival: u64,
    /// The arrival number of the latest duplicate, or 0.
    pub(super) duplicate_arrival: u64,
    /// A keyed hash of `(source, id)`.
    pub(super) fingerprint: u128,
    pub(super) body: BodyLocation,
    /// The event's length in bytes.
    pub(super) len: u32,
    /// Whether the event has a position of its own.
    pub(super) sequenced: bool,
    pub(super) outline: Outline,
}

impl Entry {
    pub(super) const VACANT: Self = Self {
        placement: None,
        arrival: 0,
        duplicate_arrival: 0,
        fingerprint: 0,
        body: BodyLocation::VACANT,
        len: 0,
        sequenced: false,
        outline: Outline::NONE,
    };

    pub(super) fn sort_key(&self) -> EventSortKey {
        EventSortKey { placement: self.placement, arrival: self.arrival }
    }

    pub(super) fn position(&self) -> Option<Position> {
        if self.sequenced { self.placement } else { None }
    }
}

/// The location of an event's bytes.
#[derive(Debug)]
pub(super) enum BodyLocation {
    /// Contiguous, in a segment shared with other records.
    Whole(RecordLocation),
    /// Split over dedicated segments, in order.
    Spread(Box<[Segment]>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordLocation {
    /// The segment's index in the log.
    pub(super) segment: u32,
    /// The byte offset in the segment.
    pub(super) at: u16,
}

impl BodyLocation {
    /// The body of a vacant entry. It matches no record.
    pub(super) const VACANT: Self = Self::Whole(RecordLocation { segment: u32::MAX, at: 0 });
}
