//! Converts between the values of `history.db` and those of the replay buffers.

use crate::relay::buffer::{EventSortKey, Marks, StoredEvent};
use crate::relay::event::{Outline, Position};
use crate::relay::replay::event_store::ScanItem;
use crate::store::history::{IndexEntry, IndexKey, NO_PLACEMENT, SortPosition, StoredSession, StoredText};

/// Converts a position. One that no event can have is lowered to fit.
pub(super) fn to_database_position(Position { epoch, seq }: Position) -> SortPosition {
    (i64::try_from(epoch).unwrap_or(i64::MAX), i64::try_from(seq).unwrap_or(i64::MAX))
}

pub(super) fn from_database_position(placement @ (epoch, seq): SortPosition) -> Option<Position> {
    (placement != NO_PLACEMENT).then(|| Position { epoch: epoch.cast_unsigned(), seq: seq.cast_unsigned() })
}

pub(super) fn to_scan_item(place: IndexEntry, text: StoredText<'_>) -> ScanItem<'_> {
    match text {
        StoredText::Intact(raw, outline) => {
            let key = to_buffer_key(place.key());
            let position = if place.is_sequenced { key.sort_position() } else { None };
            ScanItem::Event(StoredEvent::new(key, position, Outline::unpack(outline), raw))
        }
        StoredText::Erased => ScanItem::Skipped(to_buffer_key(place.key()), 1),
        StoredText::Damaged => ScanItem::Damaged(to_buffer_key(place.key())),
    }
}

pub(super) fn session_watermarks(session: &StoredSession) -> Marks {
    let marks = Marks::from_archive(
        from_database_position(session.lowest),
        from_database_position(session.highest),
        None,
        session.agent,
    );
    session.removed.map_or(marks, |(placement, is_unsequenced)| {
        let key = IndexKey { placement, arrival: session.removed_arrival };
        marks.with_evicted_event(to_buffer_key(key), !is_unsequenced)
    })
}

pub(super) fn to_buffer_key(IndexKey { placement, arrival }: IndexKey) -> EventSortKey {
    EventSortKey::new(from_database_position(placement), arrival)
}

pub(super) fn to_database_key(key: EventSortKey) -> IndexKey {
    IndexKey { placement: key.sort_position().map_or(NO_PLACEMENT, to_database_position), arrival: key.arrival() }
}
