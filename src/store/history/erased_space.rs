//! Records how much space erased events take in each segment, until retention reuses it.
//!
//! An erasure overwrites rows in place (`erase.rs`), which frees nothing. Their bytes form a share of the key
//! [`ERASED_KEY`] in the table `share`, and count for no principal. At the size limit, retention thins the segments that
//! have such a share before it removes any event.
//!
//! An erasure deducts the same bytes from the share of the session's group. Only memory records that group, so this is
//! impossible after a restart. It would also be wrong after a measurement, which counts a hidden session as erased. In
//! both cases the erasure marks the segment's shares as outdated, and retention reads the segment to measure them again.
//!
//! Version 0.11.0 erases without changing shares. After a rollback to it and another upgrade, the bytes that it erased
//! still count for their groups in the segments that were already [`Measurement::Current`], until those are thinned or
//! expire.

use std::collections::HashMap;

use rusqlite::Connection;

use super::limits::RetentionLimits;
use super::rows::{SessionRowId, read_u64_column};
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

/// The bytes that one step of erasing has overwritten, by segment and session.
#[derive(Debug, Default)]
pub(super) struct OverwrittenBytes(HashMap<(u64, SessionRowId), u64>);

/// Bytes that have moved from a group's share of a segment to the erased share.
#[derive(Debug, Clone, Copy)]
pub(super) struct ShareDeduction {
    pub(super) segment: u64,
    pub(super) key: u64,
    pub(super) bytes: u64,
}

impl OverwrittenBytes {
    pub(super) fn add_event(&mut self, segment: u64, session: SessionRowId, json_bytes: u64) {
        *self.0.entry((segment, session)).or_default() += ROW_BYTES + json_bytes;
    }

    /// Adds the bytes to the erased shares, and deducts them from their groups' shares. `group_of` returns a session's
    /// key if that group's shares still include the session. Without a key, the segment's shares become outdated.
    pub(super) fn move_to_erased_shares(
        self,
        connection: &Connection,
        group_of: impl Fn(SessionRowId) -> Option<u64>,
    ) -> rusqlite::Result<Vec<ShareDeduction>> {
        let add = "INSERT INTO share VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET bytes = min(bytes, ?4) + ?3";
        let outdate = "UPDATE segment SET is_measured = ?2 WHERE first_arrival = ?1 AND is_measured > ?2";
        let mut deductions = Vec::new();

        for ((segment, session), bytes) in self.0 {
            let values = [segment, ERASED_KEY, bytes, SHARE_BYTES_MAX];
            connection.prepare_cached(add)?.execute(values.map(u64::cast_signed))?;

            match group_of(session).map(|key| ShareDeduction { segment, key, bytes }) {
                Some(deduction) if deduction.apply(connection)? => deductions.push(deduction),
                _ => {
                    let values = [segment.cast_signed(), Measurement::Outdated as i64];
                    connection.prepare_cached(outdate)?.execute(values)?;
                }
            }
        }
        Ok(deductions)
    }
}

impl ShareDeduction {
    /// Reduces the group's share. Returns false if the segment's shares are not current, or that share is damaged.
    fn apply(self, connection: &Connection) -> rusqlite::Result<bool> {
        let deduct = "UPDATE share SET bytes = bytes - ?3 WHERE segment = ?1 AND principal = ?2 \
                      AND bytes BETWEEN ?3 AND ?4 AND (SELECT is_measured FROM segment WHERE first_arrival = ?1) = ?5";
        let values = [self.segment, self.key, self.bytes, SHARE_BYTES_MAX, Measurement::Current as u64];
        if connection.prepare_cached(deduct)?.execute(values.map(u64::cast_signed))? == 0 {
            return Ok(false);
        }

        // Eviction takes a share to mean that the group has events in the segment.
        let delete = "DELETE FROM share WHERE segment = ?1 AND principal = ?2 AND bytes = 0";
        connection.prepare_cached(delete)?.execute([self.segment, self.key].map(u64::cast_signed))?;
        Ok(true)
    }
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
