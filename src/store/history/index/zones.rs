//! A *zone* is a range of arrival numbers. Its digest covers every session whose row has ended in it, so that a search
//! by last arrival number (`sessions_by_recency.rs`) skips the zones without a match.
//!
//! Invariant: a digest only grows. It still covers a session whose row has moved to a later zone, which can cost a
//! search time but hides nothing from it.

use rusqlite::{Connection, OptionalExtension, Row, params};

use crate::store::history::blob_encoding::blob_column;
use crate::store::history::event_digest::EventDigest;
use crate::store::history::rows::read_u64_column;

pub(crate) const ZONE_ARRIVALS: u64 = if cfg!(test) { 8 } else { 4096 };

/// The number of a zone, which is its key in the table `zone`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Zone(u64);

impl Zone {
    pub(super) fn containing(arrival: u64) -> Self {
        Self(arrival / ZONE_ARRIVALS)
    }

    pub(super) fn from_column(row: &Row<'_>, column: usize) -> rusqlite::Result<Self> {
        read_u64_column(row, column).map(Self)
    }

    pub(super) fn to_stored(self) -> i64 {
        self.0.cast_signed()
    }

    pub(super) fn first_arrival(self) -> u64 {
        self.0 * ZONE_ARRIVALS
    }

    pub(super) fn last_arrival(self) -> u64 {
        self.first_arrival() + (ZONE_ARRIVALS - 1)
    }

    /// Decodes the zone's digest. A damaged one matches every query.
    pub(super) fn decode_digest(self, blob: &[u8]) -> EventDigest {
        EventDigest::unpack(blob, self.0).unwrap_or_else(|| EventDigest::matching_every_query((0, u64::MAX)))
    }

    /// Makes the stored digest cover `digest` too.
    pub(super) fn extend_digest(self, connection: &Connection, mut digest: EventDigest) -> rusqlite::Result<()> {
        let mut select = connection.prepare_cached("SELECT digest FROM zone WHERE number = ?1")?;
        let stored = select.query_row([self.to_stored()], |row| Ok(self.decode_digest(blob_column(row, 0))));
        digest.extend_to_cover(&stored.optional()?.unwrap_or(EventDigest::EMPTY));

        let mut replace = connection.prepare_cached("REPLACE INTO zone VALUES (?1, ?2)")?;
        replace.execute(params![self.to_stored(), digest.pack(self.0)]).map(drop)
    }
}
