//! The checksums of a segment's rows. SQLite itself notices only damage to the structure of its pages.
//!
//! A row has one checksum for its text and one for its other columns, so that an event whose text is damaged still has
//! a session and a position. It also has its distance from the row before it, which shows a scan that rows are missing.
//!
//! Every read verifies each event's checksum. Startup reads only the newest events, so it misses most damage.

use rusqlite::Row;

use super::blob_encoding::blob_column;
use super::rows::{IndexEntry, SessionRowId, read_u64_column};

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

pub(super) fn text_checksum(json: &[u8]) -> [u8; 4] {
    crc32fast::hash(json).to_le_bytes()
}

/// The columns of a row other than its text.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentRowHead {
    pub(super) session: SessionRowId,
    pub(super) place: IndexEntry,
    /// The event's arrival number minus that of the event that was stored before it.
    pub(super) distance: u64,
    pub(super) outline: u32,
}

impl SegmentRowHead {
    /// Returns 16 bits of the CRC, which take two bytes on disk.
    pub(super) fn checksum(&self) -> i16 {
        let IndexEntry { placement: (epoch, seq), arrival, is_sequenced, identity, time_ms, label } = self.place;
        let session = self.session.to_stored();
        let [arrival, distance] = [arrival, self.distance].map(u64::cast_signed);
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
    /// The columns that [`SegmentRow::from_row`] reads after [`IndexEntry::COLUMNS`]. The label and the outline follow.
    pub(super) const COLUMNS: &'static str = "session, distance, head_sum, text_sum, json";

    /// Returns `None` if the row's head is damaged.
    pub(super) fn from_row(row: &'a Row<'_>) -> Option<Self> {
        let place = IndexEntry::from_row(row).ok()?;
        let session = row.get(6).ok()?;
        let distance = read_u64_column(row, 7).ok()?;
        let place = IndexEntry { label: row.get(11).ok()?, ..place };
        let head = SegmentRowHead { session, place, distance, outline: row.get(12).ok()? };
        (row.get::<_, i16>(8).ok()? == head.checksum()).then(|| Self {
            head,
            text_sum: blob_column(row, 9),
            json: blob_column(row, 10),
        })
    }

    fn is_erased(&self) -> bool {
        self.text_sum == ERASED_SUM && self.json.first() == Some(&0)
    }

    /// Checks the text.
    pub(super) fn verified_text(&self) -> StoredText<'a> {
        if self.is_erased() {
            StoredText::Erased
        } else if self.text_sum == text_checksum(self.json) {
            StoredText::Intact(self.json, self.head.outline)
        } else {
            StoredText::Damaged
        }
    }
}
