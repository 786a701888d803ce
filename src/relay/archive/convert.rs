//! Converts between the values of `history.db` and those of the replay buffers.

use crate::relay::buffer::{Key, Marks, Stored};
use crate::relay::event::{Outline, Position};
use crate::relay::replay::store::KeyedItem;
use crate::store::history::{EventPlace, NO_PLACEMENT, PlaceKey, Placement, StoredSession, StoredText};

/// Converts a position. One that no event can have is lowered to fit.
pub(super) fn placement_of(Position { epoch, seq }: Position) -> Placement {
    (i64::try_from(epoch).unwrap_or(i64::MAX), i64::try_from(seq).unwrap_or(i64::MAX))
}

pub(super) fn position_of(placement @ (epoch, seq): Placement) -> Option<Position> {
    (placement != NO_PLACEMENT).then(|| Position { epoch: epoch.cast_unsigned(), seq: seq.cast_unsigned() })
}

pub(super) fn item_of(place: EventPlace, text: StoredText<'_>) -> KeyedItem<'_> {
    match text {
        StoredText::Intact(raw, outline) => {
            let (placement, outline) = (position_of(place.placement), Outline::unpack(outline));
            let position = placement.filter(|_| place.is_sequenced);
            KeyedItem::Event(Stored { position, placement, arrival: place.arrival, outline, raw })
        }
        StoredText::Erased => KeyedItem::Skipped(key_of(place.key()), 1),
        StoredText::Damaged => KeyedItem::Damaged(key_of(place.key())),
    }
}

pub(super) fn marks_of(session: &StoredSession) -> Marks {
    let marks = Marks::of_archive(position_of(session.lowest), position_of(session.highest), None, session.agent);
    session.removed.map_or(marks, |(placement, is_unsequenced)| {
        marks.with_evicted(key_of((placement, session.removed_arrival)), !is_unsequenced)
    })
}

pub(super) fn key_of((placement, arrival): PlaceKey) -> Key {
    Key::new(position_of(placement), arrival)
}

pub(super) fn place_key(key: Key) -> PlaceKey {
    (key.placement().map_or(NO_PLACEMENT, placement_of), key.arrival())
}
