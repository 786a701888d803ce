//! Converts between the values of `history.db` and those of the replay buffers.

use crate::relay::buffer::{Key, Marks, StoredEvent};
use crate::relay::event::{Outline, Position};
use crate::relay::replay::store::ScanItem;
use crate::store::history::{IndexEntry, IndexKey, NO_PLACEMENT, SortPosition, StoredSession, StoredText};

/// Converts a position. One that no event can have is lowered to fit.
pub(super) fn position_to_placement(Position { epoch, seq }: Position) -> SortPosition {
    (i64::try_from(epoch).unwrap_or(i64::MAX), i64::try_from(seq).unwrap_or(i64::MAX))
}

pub(super) fn placement_to_position(placement @ (epoch, seq): SortPosition) -> Option<Position> {
    (placement != NO_PLACEMENT).then(|| Position { epoch: epoch.cast_unsigned(), seq: seq.cast_unsigned() })
}

pub(super) fn to_keyed_item(place: IndexEntry, text: StoredText<'_>) -> ScanItem<'_> {
    match text {
        StoredText::Intact(raw, outline) => {
            let placement = placement_to_position(place.placement);
            let outline = Outline::unpack(outline);
            let position = placement.filter(|_| place.is_sequenced);
            ScanItem::Event(StoredEvent { position, placement, arrival: place.arrival, outline, raw })
        }
        StoredText::Erased => ScanItem::Skipped(to_buffer_key(place.key()), 1),
        StoredText::Damaged => ScanItem::Damaged(to_buffer_key(place.key())),
    }
}

pub(super) fn session_watermarks(session: &StoredSession) -> Marks {
    let marks = Marks::from_archive(
        placement_to_position(session.lowest),
        placement_to_position(session.highest),
        None,
        session.agent,
    );
    session.removed.map_or(marks, |(placement, is_unsequenced)| {
        marks.with_evicted(to_buffer_key((placement, session.removed_arrival)), !is_unsequenced)
    })
}

pub(super) fn to_buffer_key((placement, arrival): IndexKey) -> Key {
    Key::new(placement_to_position(placement), arrival)
}

pub(super) fn to_database_key(key: Key) -> IndexKey {
    (key.placement().map_or(NO_PLACEMENT, position_to_placement), key.arrival())
}
