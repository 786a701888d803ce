//! Measures how much of the history each principal holds.
//!
//! A session belongs to the principal that began it. A principal's sessions form two *groups*, the live ones and the
//! others, each with a key (`limits/live_sessions.rs`). A *share* is the bytes of one group in one segment. The table
//! `share` has those of all closed segments. It is filled in the background, and only once a session is live, belongs
//! to a scoped principal or has been erased.
//!
//! With many principals, summing that table would delay publishers for most of a second, so [`GroupTotals`] keeps the
//! sums in memory.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use rusqlite::{Connection, OptionalExtension, Row};

use super::Retention;
use crate::limits::SessionKind;
use crate::store::history::erased_space::{
    ERASED_KEY, Measurement, SHARE_BYTES_MAX, ShareDeduction, may_have_erased_events,
};
use crate::store::history::rows::{HistoryResult, read_u64_column};
use crate::store::history::segments::{ROW_BYTES, Segments};

/// The number of groups whose bytes are reported.
const REPORTED_MAX: usize = 1000;

/// What one group holds in the counted segments.
#[derive(Debug, Clone, Copy)]
pub(super) struct GroupTotal {
    pub(super) bytes: u64,
    pub(super) kind: SessionKind,
    /// The group has no share in an earlier segment.
    pub(super) earliest_segment: u64,
}

/// The sums of the table `share` by group. They leave out the erased events' share.
///
/// Invariant: the sums cover exactly the committed shares of the segments in `counted`. A transaction subtracts a
/// segment before it changes its shares, and a later step counts it again. An erasure's deductions are instead applied
/// after their commit. A rollback therefore needs no repair.
#[derive(Debug, Default)]
pub(super) struct GroupTotals {
    by_key: HashMap<u64, GroupTotal>,
    counted: BTreeSet<u64>,
    /// Whether the sums have changed since [`Retention::take_principal_usage`].
    has_changed: bool,
}

impl GroupTotals {
    pub(super) fn by_key(&self) -> &HashMap<u64, GroupTotal> {
        &self.by_key
    }

    /// Records that the groups `keys` have no share before `segment`.
    pub(super) fn raise_earliest_segment(&mut self, keys: impl Iterator<Item = u64>, segment: u64) {
        for key in keys {
            self.by_key.entry(key).and_modify(|total| total.earliest_segment = total.earliest_segment.max(segment));
        }
    }

    /// Adds a segment's shares. Returns whether it has any.
    fn count_segment(&mut self, connection: &Connection, segment: u64) -> rusqlite::Result<bool> {
        // Every query comes before the first change, because it can fail.
        let shares = segment_shares(connection, segment)?;
        let kinds: Vec<_> = shares.iter().map(|(key, _)| self.kind_of(connection, *key)).collect::<Result<_, _>>()?;

        for (&(key, bytes), kind) in shares.iter().zip(kinds) {
            let total = self.by_key.entry(key).or_insert(GroupTotal { bytes: 0, kind, earliest_segment: segment });
            let earliest_segment = total.earliest_segment.min(segment);
            *total = GroupTotal { bytes: total.bytes + bytes, kind, earliest_segment };
        }
        self.counted.insert(segment);
        self.has_changed |= !shares.is_empty();
        Ok(!shares.is_empty())
    }

    /// Subtracts a segment's shares, if they have been counted.
    fn subtract_segment(&mut self, connection: &Connection, segment: u64) -> rusqlite::Result<()> {
        if !self.counted.contains(&segment) {
            return Ok(());
        }

        for (key, bytes) in segment_shares(connection, segment)? {
            self.deduct(ShareDeduction { segment, key, bytes });
        }
        self.counted.remove(&segment);
        Ok(())
    }

    /// Subtracts bytes from a group's sum, if their segment has been counted.
    pub(super) fn deduct(&mut self, ShareDeduction { segment, key, bytes }: ShareDeduction) {
        if !self.counted.contains(&segment) {
            return;
        }

        match self.by_key.get_mut(&key) {
            Some(total) if total.bytes > bytes => total.bytes -= bytes,
            _ => _ = self.by_key.remove(&key),
        }
        self.has_changed = true;
    }

    /// Returns the kind of a group. Once one of a principal's groups is known to be ordinary, that decides both.
    fn kind_of(&self, connection: &Connection, key: u64) -> rusqlite::Result<SessionKind> {
        let is_ordinary =
            |key| key == 0 || self.by_key.get(&key).is_some_and(|total| total.kind == SessionKind::Ordinary);
        Ok(if is_ordinary(key) {
            SessionKind::Ordinary
        } else if is_ordinary(SessionKind::other_group_key(key)) {
            SessionKind::Live
        } else {
            stored_session_kind(connection, key)?
        })
    }
}

impl Retention {
    pub(crate) fn measure_closed_segment(&mut self, connection: &Connection, first: u64) -> HistoryResult<()> {
        let update = "UPDATE segment SET is_measured = ?2 WHERE first_arrival = ?1";
        connection.execute(update, [first.cast_signed(), Measurement::Current as i64])?;
        Ok(self.measure_segment_usage_by_principal(connection, first)?)
    }

    /// Counts a committed measurement against the work that publishers wait for.
    pub(crate) fn on_segment_measured(&mut self, connection: &Connection, first: u64) -> rusqlite::Result<()> {
        self.on_work_done(measured_segment_bytes(connection, first)?.unwrap_or(0));
        Ok(())
    }

    /// Replaces a segment's shares. The events of erased sessions count for [`ERASED_KEY`].
    pub(crate) fn measure_segment_usage_by_principal(
        &mut self,
        connection: &Connection,
        first: u64,
    ) -> rusqlite::Result<()> {
        // The new shares leave out the hidden sessions, whose bytes must not be deducted a second time.
        self.forget_hidden_sessions();
        self.delete_shares(connection, first)?;
        connection.execute_batch(&format!(
            "INSERT INTO share SELECT {first}, coalesce(principal, {ERASED_KEY}), sum(bytes)
             FROM (SELECT session AS id, sum(length(json) + {ROW_BYTES}) AS bytes FROM event_{first} GROUP BY session)
             LEFT JOIN session USING (id) GROUP BY 2"
        ))
    }

    /// Deletes a segment's shares. Except for an erasure's deduction, any other change to the groups' shares must
    /// follow this in the same transaction.
    pub(super) fn delete_shares(&mut self, connection: &Connection, first: u64) -> rusqlite::Result<()> {
        self.totals.subtract_segment(connection, first)?;
        connection.prepare_cached("DELETE FROM share WHERE segment = ?1")?.execute([first.cast_signed()]).map(drop)
    }

    /// Adds the next uncounted segment that has shares to the totals. Returns whether there was one. This must run
    /// outside a transaction.
    pub(crate) fn count_next_segment(&mut self, connection: &Connection, segments: &Segments) -> HistoryResult<bool> {
        for &first in segments.tables().keys() {
            if !self.totals.counted.contains(&first) && self.totals.count_segment(connection, first)? {
                self.on_rows_visited();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the bytes of the groups that have most, by key, if they have changed since the last call.
    pub(crate) fn take_principal_usage(&mut self) -> Option<HashMap<u64, u64>> {
        std::mem::take(&mut self.totals.has_changed).then(|| {
            let mut totals = Vec::from_iter(self.totals.by_key.iter().map(|(key, total)| (*key, total.bytes)));
            totals.sort_unstable_by_key(|(_, bytes)| Reverse(*bytes));
            totals.into_iter().take(REPORTED_MAX).collect()
        })
    }

    #[cfg(test)]
    pub(crate) fn bytes_by_group(&self) -> HashMap<u64, u64> {
        self.totals.by_key.iter().map(|(key, total)| (*key, total.bytes)).collect()
    }
}

/// Returns whether any session or tombstone is live or belongs to a scoped principal.
pub(crate) fn has_principals(connection: &Connection) -> rusqlite::Result<bool> {
    connection.prepare_cached("SELECT 1 FROM session WHERE principal != 0")?.exists([])
}

/// Returns a closed segment that must be measured.
pub(crate) fn next_unmeasured_segment(connection: &Connection) -> rusqlite::Result<Option<u64>> {
    if !has_principals(connection)? && !may_have_erased_events(connection)? {
        return Ok(None);
    }
    first_closed_segment(connection, Measurement::Missing)
}

/// Returns a closed segment whose groups' shares may include erased events.
pub(crate) fn next_outdated_segment(connection: &Connection) -> rusqlite::Result<Option<u64>> {
    if !may_have_erased_events(connection)? {
        return Ok(None);
    }
    first_closed_segment(connection, Measurement::Outdated)
}

fn first_closed_segment(connection: &Connection, measurement: Measurement) -> rusqlite::Result<Option<u64>> {
    let select = "SELECT first_arrival FROM segment WHERE is_measured = ?1 AND removal_cause IS NULL \
                  AND first_arrival < (SELECT max(first_arrival) FROM segment)";
    connection.prepare_cached(select)?.query_row([measurement as i64], |row| read_u64_column(row, 0)).optional()
}

/// Returns the bytes of a segment that has been measured.
pub(super) fn measured_segment_bytes(connection: &Connection, first: u64) -> rusqlite::Result<Option<u64>> {
    let select = "SELECT sum(bytes) FROM share WHERE segment = ?1";
    let bytes: Option<i64> = connection.query_row(select, [first.cast_signed()], |row| row.get(0))?;
    Ok(bytes.map(i64::cast_unsigned))
}

/// Returns the key and the bytes of each group that has events in a measured segment.
pub(super) fn segment_shares(connection: &Connection, first: u64) -> rusqlite::Result<Vec<(u64, u64)>> {
    let mut select =
        connection.prepare_cached("SELECT principal, bytes FROM share WHERE segment = ?1 AND principal != ?2")?;
    let read = |row: &Row<'_>| Ok((read_u64_column(row, 0)?, read_u64_column(row, 1)?.min(SHARE_BYTES_MAX)));
    select.query_map([first, ERASED_KEY].map(u64::cast_signed), read)?.collect()
}

/// Returns the kind of the sessions that are stored under `key`, judging by the names of the first and the last.
///
/// One name is not enough, because versions up to 0.9.0 store both kinds under the principal's own key. If all sessions
/// have been erased, the group counts as live until its shares have been deducted or measured again.
fn stored_session_kind(connection: &Connection, key: u64) -> rusqlite::Result<SessionKind> {
    for order in ["DESC", "ASC"] {
        // `principal != 0` lets SQLite use the partial index.
        let select = format!(
            "SELECT name FROM session JOIN name USING (id) WHERE principal = ?1 AND principal != 0 \
             ORDER BY session.id {order} LIMIT 1"
        );
        let read_kind =
            |row: &Row<'_>| Ok(SessionKind::from_name(&String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?)));
        let kind = connection.prepare_cached(&select)?.query_row([key.cast_signed()], read_kind).optional()?;
        if kind == Some(SessionKind::Ordinary) {
            return Ok(SessionKind::Ordinary);
        }
    }
    Ok(SessionKind::Live)
}
