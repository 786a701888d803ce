//! The stored fingerprints of recent events, with which deduplication continues after a restart.

use super::row_reader::{FromRow, RowReader};

/// The size of one record of [`RecentEventsRow`]: a session and a fingerprint, as three little-endian numbers.
const RECENT_EVENT_BYTES: usize = 24;

/// The fingerprints of the events that one core accepted in one commit. A row per event would double a task's writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecentEventsRow {
    accepted_at_ms: u64,
    window_ms: u64,
    records: Vec<u8>,
}

impl RecentEventsRow {
    pub(crate) const fn new(accepted_at_ms: u64, window_ms: u64) -> Self {
        Self { accepted_at_ms, window_ms, records: Vec::new() }
    }

    /// Creates a row that was read from the database, which does not store the window.
    pub(super) const fn from_stored(accepted_at_ms: u64, records: Vec<u8>) -> Self {
        Self { accepted_at_ms, window_ms: 0, records }
    }

    pub(crate) const fn accepted_at_ms(&self) -> u64 {
        self.accepted_at_ms
    }

    pub(super) const fn window_ms(&self) -> u64 {
        self.window_ms
    }

    pub(super) fn encoded_records(&self) -> &[u8] {
        &self.records
    }

    /// Adds a fingerprint that belongs to the session with this incarnation.
    pub(crate) fn push_fingerprint(&mut self, session: u64, [high, low]: [u64; 2]) {
        self.records.extend_from_slice([session, high, low].map(u64::to_le_bytes).as_flattened());
    }

    /// Iterates over the sessions and fingerprints.
    pub(crate) fn sessions_and_fingerprints(&self) -> impl ExactSizeIterator<Item = (u64, [u64; 2])> {
        self.records.as_chunks::<RECENT_EVENT_BYTES>().0.iter().map(|record| {
            let number = |index: usize| u64::from_le_bytes(record.as_chunks().0[index]);
            (number(0), [number(1), number(2)])
        })
    }
}

impl FromRow for RecentEventsRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self::from_stored(row.number("accepted_at_ms")?, row.bytes("fingerprints")?.to_vec()))
    }
}
