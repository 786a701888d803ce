//! Reads events from the segments. A small cache lets consumers that resume from about the same place share the reads.

use std::collections::HashMap;

use super::HistoryDatabase;
use super::checksum::{SegmentRow, SegmentRowHead, StoredText};
use super::rows::{IndexEntry, StoredSession, clamp_to_i64};

/// The cache is emptied when it has this many bytes, counting [`CACHED_ROW_BYTES`] and the text for each event.
const CACHE_BYTES_MAX: usize = 4 << 20;
const CACHED_ROW_BYTES: usize = 192;

/// Intact events that were read lately, by arrival number.
#[derive(Debug, Default)]
pub(super) struct RowCache {
    rows: HashMap<u64, (SegmentRowHead, Box<[u8]>)>,
    bytes: usize,
}

impl RowCache {
    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.bytes = 0;
    }

    fn insert(&mut self, head: SegmentRowHead, json: &[u8]) {
        if self.bytes >= CACHE_BYTES_MAX {
            self.clear();
        }
        self.bytes += CACHED_ROW_BYTES + json.len();
        self.rows.insert(head.place.arrival, (head, json.into()));
    }
}

/// Receives a row, or the arrival number up to which rows are missing. Returns whether to continue after a row.
type SegmentVisitor<'a> = dyn FnMut(Result<SegmentRow<'_>, u64>) -> rusqlite::Result<bool> + 'a;

impl HistoryDatabase {
    /// Passes the text of a session's event to `visit`.
    pub(super) fn read_event<T>(
        &self,
        session: &StoredSession,
        place: IndexEntry,
        visit: impl FnOnce(StoredText<'_>) -> T,
    ) -> rusqlite::Result<T> {
        self.read_row(session.id, place.arrival, |row| {
            // The rows of schema 2 have no label.
            let row = row.filter(|(own, _)| IndexEntry { label: place.label, ..*own } == place);
            self.has_met_damage.set(self.has_met_damage.get() || row.is_none());
            visit(row.map_or(StoredText::Damaged, |(_, text)| text))
        })
    }

    /// Passes a session's row to `visit`, or `None` if it is missing or its head is damaged. `visit` must read no
    /// event.
    pub(super) fn read_row<T>(
        &self,
        session: u64,
        arrival: u64,
        visit: impl FnOnce(Option<(IndexEntry, StoredText<'_>)>) -> T,
    ) -> rusqlite::Result<T> {
        if let Some((head, json)) = self.cache.borrow().rows.get(&arrival).filter(|(head, _)| head.session == session) {
            return Ok(visit(Some((head.place, StoredText::Intact(json, head.outline)))));
        }
        let Some((_, segment)) = self.segments.range(..=arrival).next_back() else { return Ok(visit(None)) };
        let mut statement = self.connection.prepare_cached(&segment.select_one)?;
        let mut rows = statement.query([arrival.cast_signed()])?;
        let row = rows.next()?.and_then(SegmentRow::from_row).filter(|row| row.head.session == session);
        let Some(row) = row else { return Ok(visit(None)) };
        let text = row.verified_text();
        match text {
            StoredText::Intact(json, _) => self.cache.borrow_mut().insert(row.head, json),
            StoredText::Damaged => self.has_met_damage.set(true),
            StoredText::Erased => {}
        }
        Ok(visit(Some((row.head.place, text))))
    }

    /// Returns whether a query has met a damaged event since the last call.
    pub(crate) fn take_found_damaged_event_flag(&mut self) -> bool {
        self.has_met_damage.take()
    }

    /// Visits the rows in `(done, until]`. A damaged arrival number must not end the scan, so only an intact row does.
    pub(super) fn scan_segments(
        &self,
        mut done: u64,
        until: u64,
        visit: &mut SegmentVisitor<'_>,
    ) -> rusqlite::Result<()> {
        let first = self.segments.range(..=done).next_back().map_or(0, |(first, _)| *first);
        for (_, segment) in self.segments.range(first..) {
            let mut statement = self.connection.prepare_cached(&segment.select_after)?;
            let mut rows = statement.query([clamp_to_i64(done)])?;
            while let Some(row) = rows.next()? {
                let Some(row) = SegmentRow::from_row(row).filter(|row| row.head.place.arrival > done) else { continue };
                let arrival = row.head.place.arrival;
                if arrival - done > row.head.distance {
                    visit(Err(until.min(arrival - row.head.distance)))?;
                }
                if arrival > until || !visit(Ok(row))? || arrival == until {
                    return Ok(());
                }
                done = arrival;
            }
        }
        if self.last_stored > done {
            visit(Err(until.min(self.last_stored)))?;
        }
        Ok(())
    }
}
