//! Converts between the values of `history.db` and those of the replay buffers.

use crate::relay::buffer::{Key, Marks, Stored};
use crate::relay::event::{Outline, Position};
use crate::store::history::{EventPlace, NO_PLACEMENT, Placement, StoredSession};

/// Converts a position. One that no event can have is lowered to fit.
pub(super) fn placement_of(Position { epoch, seq }: Position) -> Placement {
    (i64::try_from(epoch).unwrap_or(i64::MAX), i64::try_from(seq).unwrap_or(i64::MAX))
}

pub(super) fn position_of(placement @ (epoch, seq): Placement) -> Option<Position> {
    (placement != NO_PLACEMENT).then(|| Position { epoch: epoch.cast_unsigned(), seq: seq.cast_unsigned() })
}

pub(super) fn stored(place: EventPlace, raw: &[u8]) -> Stored<'_> {
    let placement = position_of(place.placement);
    let position = placement.filter(|_| place.is_sequenced);
    Stored { position, placement, arrival: place.arrival, outline: Outline::NONE, raw }
}

pub(super) fn marks_of(session: &StoredSession) -> Marks {
    let removed = session.removed.map(|(placement, is_unsequenced)| (position_of(placement), !is_unsequenced));
    Marks::of_stored(position_of(session.lowest), position_of(session.highest), removed, session.agent)
}

pub(super) fn place_key(key: Key) -> (Placement, u64) {
    (key.placement().map_or(NO_PLACEMENT, placement_of), key.arrival())
}
