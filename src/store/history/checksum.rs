//! The checksums of a segment's rows. SQLite itself notices only damage to the structure of its pages.
//!
//! A row has one checksum for its text and one for its other columns, so that an event whose text is damaged still has
//! a session and a position. It also has its distance from the row before it, which shows a scan that rows are missing.

use rusqlite::Row;

use super::packing::blob;
use super::rows::{EventPlace, unsigned};

/// The text checksum of an erased event. It has the length of any other, so that the row does not move.
pub(super) const ERASED_SUM: [u8; 4] = *b"gone";

/// An event's JSON text as it was found on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoredText<'a> {
    /// The text, and the outline that was stored with it or else 0.
    Intact(&'a [u8], u32),
    Erased,
    Damaged,
}

pub(super) fn text_sum(json: &[u8]) -> [u8; 4] {
    crc32fast::hash(json).to_le_bytes()
}

/// The columns of a row other than its text.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentRowHead {
    pub(super) session: u64,
    pub(super) place: EventPlace,
    /// The event's arrival number minus that of the event that was stored before it.
    pub(super) distance: u64,
    pub(super) outline: u32,
}

impl SegmentRowHead {
    /// Returns 16 bits of the CRC, which take two bytes on disk.
    pub(super) fn sum(&self) -> i16 {
        let EventPlace { placement: (epoch, seq), arrival, is_sequenced, identity, time_ms, label } = self.place;
        let [session, arrival, distance] = [self.session, arrival, self.distance].map(u64::cast_signed);
        // The rows of schema 2 have neither a label nor an outline, which then count as 0.
        let flags = i64::from(self.outline) << 17 | i64::from(label) << 1 | i64::from(is_sequenced);
        let numbers = [session, arrival, distance, epoch, seq, flags, identity, time_ms];
        crc32fast::hash(numbers.map(i64::to_le_bytes).as_flattened()) as i16
    }
}

/// A row whose head is intact.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentRow<'a> {
    pub(super) head: SegmentRowHead,
    text_sum: &'a [u8],
    json: &'a [u8],
}

impl<'a> SegmentRow<'a> {
    /// The columns that [`SegmentRow::of_row`] reads after [`EventPlace::COLUMNS`]. The label and the outline follow.
    pub(super) const COLUMNS: &'static str = "session, distance, head_sum, text_sum, json";

    /// Returns `None` if the row's head is damaged.
    pub(super) fn of_row(row: &'a Row<'_>) -> Option<Self> {
        let (place, session, distance) =
            (EventPlace::of_row(row).ok()?, unsigned(row, 6).ok()?, unsigned(row, 7).ok()?);
        let place = EventPlace { label: row.get(11).ok()?, ..place };
        let head = SegmentRowHead { session, place, distance, outline: row.get(12).ok()? };
        (row.get::<_, i16>(8).ok()? == head.sum()).then(|| Self { head, text_sum: blob(row, 9), json: blob(row, 10) })
    }

    fn is_erased(&self) -> bool {
        self.text_sum == ERASED_SUM && self.json.first() == Some(&0)
    }

    /// Checks the text.
    pub(super) fn text(&self) -> StoredText<'a> {
        if self.is_erased() {
            StoredText::Erased
        } else if self.text_sum == text_sum(self.json) {
            StoredText::Intact(self.json, self.head.outline)
        } else {
            StoredText::Damaged
        }
    }
}
