//! Reads events from the segments. A small cache lets consumers that resume from about the same place share the reads.

use std::collections::HashMap;

use rusqlite::Connection;

use super::EventIndex;
use crate::store::history::checksum::{SegmentRow, SegmentRowHead, StoredText};
use crate::store::history::index_blocks::BlockTables;
use crate::store::history::query::{IndexMatcher, IndexQuery};
use crate::store::history::rows::{IndexEntry, SessionRowId, StoredSession};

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

/// Runs queries on the index and the segments.
pub(crate) struct IndexReader<'a> {
    pub(super) connection: &'a Connection,
    pub(super) index: &'a EventIndex,
}

impl IndexReader<'_> {
    pub(super) fn blocks(&self) -> BlockTables<'_> {
        self.index.blocks(self.connection)
    }

    pub(super) fn index_matcher<'a>(&'a self, query: &'a dyn IndexQuery, session: Option<&'a str>) -> IndexMatcher<'a> {
        IndexMatcher::new(query, session, &self.index.labels, self.index.bounds.removed)
    }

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
            if row.is_none() {
                self.index.kept.has_met_damage.set(true);
            }
            visit(row.map_or(StoredText::Damaged, |(_, text)| text))
        })
    }

    /// Passes a session's row to `visit`, or `None` if it is missing or its head is damaged. `visit` must read no
    /// event.
    pub(super) fn read_row<T>(
        &self,
        session: SessionRowId,
        arrival: u64,
        visit: impl FnOnce(Option<(IndexEntry, StoredText<'_>)>) -> T,
    ) -> rusqlite::Result<T> {
        if let Some((head, json)) =
            self.index.cache.borrow().rows.get(&arrival).filter(|(head, _)| head.session == session)
        {
            return Ok(visit(Some((head.place, StoredText::Intact(json, head.outline)))));
        }

        let Some((_, segment)) = self.index.segments.tables().range(..=arrival).next_back() else {
            return Ok(visit(None));
        };
        let mut statement = self.connection.prepare_cached(&segment.select_one)?;
        let mut rows = statement.query([arrival.cast_signed()])?;
        let row = rows.next()?.and_then(SegmentRow::from_row).filter(|row| row.head.session == session);
        let Some(row) = row else { return Ok(visit(None)) };

        let text = row.verified_text();
        match text {
            StoredText::Intact(json, _) => self.index.cache.borrow_mut().insert(row.head, json),
            StoredText::Damaged => self.index.kept.has_met_damage.set(true),
            StoredText::Erased => {}
        }
        Ok(visit(Some((row.head.place, text))))
    }
}
