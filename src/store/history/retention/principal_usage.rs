//! Measures how much of the history each principal holds, and chooses those that must give way at the size limit.
//!
//! A session belongs to the principal that began it. The table `share` has each principal's bytes in each closed
//! segment. It is filled in the background, and only once a session is live or belongs to a scoped principal.
//!
//! A principal's live sessions are stored under another key (`limits/live_sessions.rs`), so retention treats them as a
//! principal with a higher weight. Versions up to 0.9.0 give that key no weight, and store their live sessions under
//! the principal's own key, where they stay.

use std::cmp::Reverse;
use std::collections::HashMap;

use rusqlite::{Connection, OptionalExtension, Row};

use super::Retention;
use crate::limits::SessionKind;
use crate::store::history::rows::{HistoryResult, read_u64_column};
use crate::store::history::segments::ROW_BYTES;

/// The heaviest principals are as many as hold the history's weighted bytes divided by this. That limits how much of
/// the other principals' events is copied for each byte that is freed.
const HEAVY_SHARE: u64 = 4;
/// The number of principals whose bytes are reported.
const REPORTED_MAX: i64 = 1000;

const SELECT_TOTALS: &str = "SELECT principal, sum(bytes) AS total FROM share GROUP BY principal";

impl Retention {
    pub(crate) fn measure_closed_segment(&mut self, connection: &Connection, first: u64) -> HistoryResult<()> {
        connection.execute(&format!("UPDATE segment SET is_measured = 1 WHERE first_arrival = {first}"), [])?;
        Ok(self.measure_segment_usage_by_principal(connection, first)?)
    }

    /// Counts a committed measurement against the work that publishers wait for.
    pub(crate) fn on_segment_measured(&mut self, connection: &Connection, first: u64) -> rusqlite::Result<()> {
        self.work_bytes = self.work_bytes.saturating_add(measured_segment_bytes(connection, first)?.unwrap_or(0));
        Ok(())
    }

    /// Replaces a segment's rows in `share`. The events of erased sessions count for principal 0.
    pub(crate) fn measure_segment_usage_by_principal(
        &mut self,
        connection: &Connection,
        first: u64,
    ) -> rusqlite::Result<()> {
        self.has_new_shares = true;
        connection.execute_batch(&format!(
            "DELETE FROM share WHERE segment = {first};
             INSERT INTO share SELECT {first}, coalesce(principal, 0), sum(bytes)
             FROM (SELECT session AS id, sum(length(json) + {ROW_BYTES}) AS bytes FROM event_{first} GROUP BY session)
             LEFT JOIN session USING (id) GROUP BY 2;"
        ))
    }

    /// Returns the bytes of the principals that have most, by key, if they have changed since the last call.
    pub(crate) fn take_principal_usage(&mut self, connection: &Connection) -> HistoryResult<Option<HashMap<u64, u64>>> {
        if !std::mem::take(&mut self.has_new_shares) {
            return Ok(None);
        }
        let mut statement = connection.prepare_cached(&format!("{SELECT_TOTALS} ORDER BY total DESC LIMIT ?1"))?;
        let shares =
            statement.query_map([REPORTED_MAX], |row| Ok((read_u64_column(row, 0)?, read_u64_column(row, 1)?)))?;
        Ok(Some(shares.collect::<rusqlite::Result<_>>()?))
    }

    /// Returns the key of the heaviest principal at the last removal for size, if it was chosen among principals.
    pub(crate) fn heaviest_principal_at_last_eviction(&self) -> Option<u64> {
        self.last_heaviest
    }

    pub(crate) fn on_eviction_without_principals(&mut self) {
        self.last_heaviest = None;
    }
}

/// Returns whether any session or tombstone is live or belongs to a scoped principal.
pub(crate) fn has_principals(connection: &Connection) -> rusqlite::Result<bool> {
    connection.prepare_cached("SELECT 1 FROM session WHERE principal != 0")?.exists([])
}

/// Returns a closed segment that must be measured.
pub(crate) fn next_unmeasured_segment(connection: &Connection) -> rusqlite::Result<Option<u64>> {
    if !has_principals(connection)? {
        return Ok(None);
    }

    let select = "SELECT first_arrival FROM segment WHERE NOT is_measured AND removal_cause IS NULL \
                  AND first_arrival < (SELECT max(first_arrival) FROM segment)";
    connection.prepare_cached(select)?.query_map([], |row| read_u64_column(row, 0))?.next().transpose()
}

/// Returns the bytes of a segment that has been measured.
pub(super) fn measured_segment_bytes(connection: &Connection, first: u64) -> rusqlite::Result<Option<u64>> {
    let select = "SELECT sum(bytes) FROM share WHERE segment = ?1";
    let bytes: Option<i64> = connection.query_row(select, [first.cast_signed()], |row| row.get(0))?;
    Ok(bytes.map(i64::cast_unsigned))
}

/// Returns the keys of the principals that must give way, the heaviest first.
pub(super) fn heaviest_principals(connection: &Connection) -> rusqlite::Result<Vec<u64>> {
    let mut totals = Vec::new();
    let mut statement = connection.prepare_cached(SELECT_TOTALS)?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let key = read_u64_column(row, 0)?;
        totals.push((key, read_u64_column(row, 1)?.saturating_mul(session_kind(connection, key)?.weight())));
    }
    totals.sort_by_key(|(_, weighted)| Reverse(*weighted));

    let all = totals.iter().fold(0_u64, |sum, (_, weighted)| sum.saturating_add(*weighted));
    let mut missing = all.div_ceil(HEAVY_SHARE);
    let mut heaviest = Vec::new();
    for (key, weighted) in totals {
        if missing == 0 {
            break;
        }
        heaviest.push(key);
        missing = missing.saturating_sub(weighted);
    }
    Ok(heaviest)
}

/// Returns the kind of the sessions that are stored under `key`, judging by the names of the first and the last.
///
/// One name is not enough, because versions up to 0.9.0 store both kinds under one key.
fn session_kind(connection: &Connection, key: u64) -> rusqlite::Result<SessionKind> {
    for order in ["DESC", "ASC"] {
        // `principal != 0` lets SQLite use the partial index.
        let select = format!(
            "SELECT name FROM session JOIN name USING (id) WHERE principal = ?1 AND principal != 0 \
             ORDER BY session.id {order} LIMIT 1"
        );
        let read_kind =
            |row: &Row<'_>| Ok(SessionKind::from_name(&String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?)));
        let kind = connection.prepare_cached(&select)?.query_row([key.cast_signed()], read_kind).optional()?;
        if kind != Some(SessionKind::Live) {
            return Ok(SessionKind::Ordinary);
        }
    }
    Ok(SessionKind::Live)
}
