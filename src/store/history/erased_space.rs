//! Records how much space erased events take in each segment, until retention reuses it.
//!
//! An erasure overwrites rows in place (`erase.rs`), which frees nothing. Their bytes form a share of the key
//! [`ERASED_KEY`] in the table `share`, and count for no principal. At the size limit, retention thins the segments that
//! have such a share before it removes any event.
//!
//! An unfinished erasure does not record whose session it has hidden. It therefore only adds to the erased share, and
//! marks the segment's other shares as outdated. Retention measures them again.

use rusqlite::Connection;

use super::limits::RetentionLimits;
use super::rows::read_u64_column;
use super::segments::ROW_BYTES;

/// The key of the erased events' share. `history.db` stores it, so it must not change.
pub(super) const ERASED_KEY: u64 = 0x6572_6173_6564_0001;

/// The table `share` has no checksum. A larger number is cut to this, so that damage cannot overflow a sum.
pub(super) const SHARE_BYTES_MAX: u64 = u32::MAX as u64;

/// The values of the column `segment.is_measured`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Measurement {
    Missing = 0,
    /// The principals' shares may include erased events. Versions up to 0.11.0 store this for every measured segment.
    Outdated = 1,
    Current = 2,
}

/// Records that an event of `json_bytes` has been overwritten in the segment `first`.
pub(super) fn record_erased_event(connection: &Connection, first: u64, json_bytes: u64) -> rusqlite::Result<()> {
    let add = "INSERT INTO share VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET bytes = min(bytes, ?4) + ?3";
    let values = [first, ERASED_KEY, ROW_BYTES + json_bytes, SHARE_BYTES_MAX];
    connection.prepare_cached(add)?.execute(values.map(u64::cast_signed))?;

    let outdate = "UPDATE segment SET is_measured = ?2 WHERE first_arrival = ?1 AND is_measured > ?2";
    connection.prepare_cached(outdate)?.execute([first.cast_signed(), Measurement::Outdated as i64]).map(drop)
}

/// Returns the closed segments that have enough erased bytes to be thinned, oldest first, each with those bytes.
pub(super) fn segments_with_reusable_space(
    connection: &Connection,
    limits: RetentionLimits,
) -> rusqlite::Result<Vec<(u64, u64)>> {
    // `CROSS JOIN` makes SQLite look up one share for each segment, instead of scanning all shares.
    let select = "SELECT first_arrival, min(bytes, ?3) FROM segment CROSS JOIN share \
                  ON share.segment = first_arrival AND principal = ?1 \
                  WHERE bytes >= ?2 AND removal_cause IS NULL \
                  AND first_arrival < (SELECT max(first_arrival) FROM segment) ORDER BY first_arrival";
    let values = [ERASED_KEY, limits.reused_erased_bytes_min(), SHARE_BYTES_MAX].map(u64::cast_signed);
    let mut select = connection.prepare_cached(select)?;
    select.query_map(values, |row| Ok((read_u64_column(row, 0)?, read_u64_column(row, 1)?)))?.collect()
}

/// Returns whether a retained segment may hold erased events.
pub(super) fn may_have_erased_events(connection: &Connection) -> rusqlite::Result<bool> {
    connection.prepare_cached("SELECT 1 FROM erasure")?.exists([])
}
