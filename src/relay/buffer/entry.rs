//! The index entry of one buffered event, and the location of its bytes in the record log.

use crate::relay::event::{Capture, Outline, Position};

use super::NewEvent;
use super::watermarks::EventSortKey;

/// The size of a full tail. Larger blocks compress little better, and reading one event decompresses its whole block.
pub(super) const TAIL_BYTES: usize = 4 << 10;

/// The metadata of one buffered event. Every event has one, so the fields are laid out without padding.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    /// Meaningless if `placed` is [`Placed::First`].
    position: Position,
    /// The arrival number, from 1; 0 in a vacant entry.
    arrival: u64,
    /// A keyed hash of `(source, id)`. A `u128` would need an alignment of 16 bytes.
    fingerprint: [u8; 16],
    /// The event's length in bytes.
    len: u32,
    /// The result of [`Outline::pack`], which omits the capture level of some events.
    outline: u32,
    block: u32,
    at: u16,
    capture: Capture,
    placed: Placed,
}

/// How an event sorts relative to its entry's position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Placed {
    /// The position is the event's own.
    At,
    /// The event has no position, and follows this one.
    After,
    /// The event has no position, and precedes all positions.
    First,
}

/// The location of an event's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordLocation {
    /// The block's index in the log.
    pub(super) block: u32,
    /// The byte offset in the uncompressed block.
    pub(super) at: u16,
}

impl Entry {
    /// Creates the entry of an event. `placement` is the event's position, or the one it follows if it has none.
    pub(super) fn new(event: &NewEvent<'_>, len: u32, placement: Option<Position>, location: RecordLocation) -> Self {
        let placed = match (event.position, placement) {
            (Some(_), _) => Placed::At,
            (None, Some(_)) => Placed::After,
            (None, None) => Placed::First,
        };
        Self {
            position: placement.unwrap_or(Position { epoch: 0, seq: 0 }),
            arrival: event.arrival,
            fingerprint: event.fingerprint.to_ne_bytes(),
            len,
            outline: event.outline.pack(),
            block: location.block,
            at: location.at,
            capture: event.outline.capture,
            placed,
        }
    }

    pub(super) fn arrival(&self) -> u64 {
        self.arrival
    }

    pub(super) fn bytes(&self) -> usize {
        self.len as usize
    }

    /// Returns the event's position, or the one it follows if it has none. `None` sorts first.
    pub(super) fn placement(&self) -> Option<Position> {
        (self.placed != Placed::First).then_some(self.position)
    }

    pub(super) fn position(&self) -> Option<Position> {
        self.is_sequenced().then_some(self.position)
    }

    /// Returns whether the event has a position of its own.
    pub(super) fn is_sequenced(&self) -> bool {
        self.placed == Placed::At
    }

    pub(super) fn sort_key(&self) -> EventSortKey {
        EventSortKey { placement: self.placement(), arrival: self.arrival }
    }

    pub(super) fn fingerprint(&self) -> u128 {
        u128::from_ne_bytes(self.fingerprint)
    }

    pub(super) fn outline(&self) -> Outline {
        let mut outline = Outline::unpack(self.outline);
        outline.capture = self.capture;
        outline
    }

    pub(super) fn location(&self) -> RecordLocation {
        RecordLocation { block: self.block, at: self.at }
    }

    pub(super) fn set_location(&mut self, location: RecordLocation) {
        (self.block, self.at) = (location.block, location.at);
    }

    /// Returns whether this entry is in use, and its record is at `location`.
    pub(super) fn owns_record_at(&self, location: RecordLocation) -> bool {
        self.arrival > 0 && self.location() == location
    }

    /// Marks the entry as unused. `next_vacant` is the id of the next unused entry.
    pub(super) fn vacate(&mut self, next_vacant: u32) {
        (self.arrival, self.block) = (0, next_vacant);
    }

    /// Returns the id that was passed to [`Entry::vacate`].
    pub(super) fn next_vacant(&self) -> u32 {
        self.block
    }
}

const _: () = assert!(size_of::<Entry>() == 56);
