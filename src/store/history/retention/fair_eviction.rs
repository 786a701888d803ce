//! *Thins* a segment: removes the events of the groups that must give way (`eviction_choice.rs`), and keeps the others.
//! Erased events are always removed, and can be the only reason to thin a segment (`erased_space.rs`).
//!
//! The rows of a retained segment must not move (`erase.rs`), so the events that stay are copied to another table and
//! the old one is deleted whole. They keep their arrival numbers, so cursors stay valid. The steps are:
//!
//! 1. The table `thinning` records the segment and the groups, so that the work continues after a crash.
//! 2. Their sessions lose the index entries up to the segment's end, and record that loss as they do for expiry.
//! 3. The other rows are appended to the previous segment if that is small, and otherwise to the table `new_event`.
//! 4. One commit renames the segment's table to `old_event`, puts the copy in its place, and updates the indexes.
//! 5. `old_event` is emptied and dropped.
//!
//! Invariant: nothing else expires or overwrites events while a segment is being thinned.
//!
//! For example, a segment has the events 11, 12 and 14 of a heavy principal's session, and event 13 of another
//! principal's. Step 2 raises the first session's `removed_arrival` to 14. Step 3 copies each row that is above its own
//! session's `removed_arrival`, here only 13. The loss is thus recorded before any row disappears.
//!
//! The copy lets the files exceed the size limit by about 1/32. If the heaviest principal's events are spread thinly,
//! most of the history is copied, which slows publishers. Events that are removed in this way stay readable while
//! memory holds them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use rusqlite::{Connection, OptionalExtension, params};

use super::Retention;
use super::principal_usage::measured_segment_bytes;
use crate::store::history::checksum::ERASED_SUM;
use crate::store::history::index::{EventIndex, ZONE_ARRIVALS, query_first_session};
use crate::store::history::limits::RetentionLimits;
use crate::store::history::rows::{HistoryResult, RemovedAmount, SessionRowId, read_u64_column, select_sessions};
use crate::store::history::schema::SEGMENT_COLUMNS;
use crate::store::history::segments::{ROW_BYTES, RowToRemove, next_rows_to_remove};

/// The sessions that one commit sweeps.
const STEP_SESSIONS: usize = if cfg!(test) { 2 } else { 32 };

/// The progress of thinning one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThinningStage {
    /// Step 2. No session whose first event is before `next` is left to sweep.
    Sweeping {
        segment: u64,
        next: u64,
    },
    /// Steps 3 and 4. The rows whose row id is below `next` have been copied.
    Copying {
        segment: u64,
        next: i64,
    },
    Emptying,
}

/// What retention has removed from some sessions only.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ThinnedRange {
    /// No session has lost an event with a higher arrival number.
    pub(crate) until: u64,
    /// Rises whenever a session loses events in this way. It is 0 only if expiry explains all losses.
    pub(crate) version: u64,
}

/// The events that a step of the copy has left out, apart from those that were already overwritten.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OmittedEvents {
    pub(crate) evicted: RemovedAmount,
    /// The events of sessions whose erasure began while the segment was being thinned.
    pub(crate) erased: RemovedAmount,
}

/// The part of [`Retention`] that mirrors the file.
#[derive(Debug, Default)]
pub(super) struct Thinning {
    stage: Option<ThinningStage>,
    range: ThinnedRange,
}

impl Retention {
    /// Replaces the state of thinning with the one that the file describes. The version never falls.
    pub(crate) fn reload_thinning(&mut self, connection: &Connection, index: &EventIndex) -> rusqlite::Result<()> {
        let select = "SELECT coalesce(max(removed_arrival), 0) FROM session WHERE removed_arrival > 0";
        let until = connection.query_row(select, [], |row| read_u64_column(row, 0))?;
        let version = self.thinning.range.version.max(u64::from(until > index.bounds().removed));

        let segment = connection.query_row("SELECT segment FROM thinning", [], |row| read_u64_column(row, 0));
        let segment = segment.optional()?.filter(|segment| index.segments().tables().contains_key(segment));
        let emptying = connection.table_exists(None, "old_event")?.then_some(ThinningStage::Emptying);
        let stage = emptying.or(segment.map(|segment| ThinningStage::Sweeping { segment, next: segment }));

        self.thinning = Thinning { stage, range: ThinnedRange { until, version } };
        Ok(())
    }

    pub(crate) fn thinning_stage(&self) -> Option<ThinningStage> {
        self.thinning.stage
    }

    pub(crate) fn partly_evicted_range(&self) -> ThinnedRange {
        self.thinning.range
    }

    /// Records that some sessions have lost events up to the arrival number `until`.
    pub(crate) fn on_partial_loss(&mut self, until: u64) {
        let range = self.thinning.range;
        self.thinning.range = ThinnedRange { until: range.until.max(until), version: range.version + 1 };
    }

    /// Begins to remove the events of the groups `keys` from a segment.
    pub(crate) fn begin_thinning(
        &mut self,
        connection: &Connection,
        index: &EventIndex,
        limits: RetentionLimits,
        segment: u64,
        keys: &[u64],
    ) -> HistoryResult<()> {
        let mut insert = connection.prepare_cached("REPLACE INTO thinning VALUES (?1, ?2)")?;
        for key in keys {
            insert.execute([*key, segment].map(u64::cast_signed))?;
        }
        if segment_to_merge_into(connection, index, limits, segment)?.is_none() {
            connection.execute(&format!("CREATE TABLE new_event {SEGMENT_COLUMNS}"), [])?;
        }
        self.thinning.stage = Some(ThinningStage::Sweeping { segment, next: segment });
        Ok(())
    }

    /// Deletes a segment's index entries from some of the chosen principals' sessions that begin at `next` or later.
    pub(crate) fn unindex_heaviest_principals_events(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        segment: u64,
        mut next: u64,
    ) -> rusqlite::Result<()> {
        let select = select_sessions!(
            "first_arrival BETWEEN ?1 AND ?2 AND +principal IN (SELECT principal FROM thinning) \
             ORDER BY first_arrival LIMIT 1"
        );
        let end = index.segment_last_arrival(segment);
        self.on_rows_visited();

        for _ in 0..STEP_SESSIONS {
            let Some(session) = query_first_session(connection, select, [next, end].map(u64::cast_signed))? else {
                self.thinning.stage = Some(ThinningStage::Copying { segment, next: i64::MIN });
                return Ok(());
            };
            next = session.digest.first_arrival();
            if index.has_waiting_entries(&session) {
                index.index_session(connection, &session.name)?;
            } else {
                self.on_partial_loss(end);
                index.delete_expired_session_entries(connection, session, end)?;
            }
        }

        self.thinning.stage = Some(ThinningStage::Sweeping { segment, next });
        Ok(())
    }

    /// Copies the next rows that stay, or replaces the segment if none is left. Returns what it has left out.
    pub(crate) fn copy_next_surviving_rows(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        segment: u64,
        next: i64,
    ) -> rusqlite::Result<OmittedEvents> {
        let previous = index.segments().tables().range(..segment).next_back().map(|(first, _)| *first);
        let is_merged = !connection.table_exists(None, "new_event")?;
        let merged_into = if is_merged { previous } else { None };

        let table = format!("event_{segment}");
        let step = next_rows_to_remove(connection, &table, next)?;
        let last = match step.last() {
            // `next` saturates, so a row with the highest possible id would be found again in every step.
            Some(last) if next < i64::MAX => last.row_id,
            _ => {
                self.replace_segment(connection, index, segment, merged_into)?;
                return Ok(OmittedEvents::default());
            }
        };
        self.on_work_done(stored_bytes(&step));

        // `replace_segment` applies the same rule to the index by arrival.
        let lost = format!(
            "arrival <= coalesce((SELECT removed_arrival FROM session WHERE id = {table}.session), {})",
            index.bounds().forgotten
        );
        let rows = format!("{table} WHERE arrival BETWEEN ?1 AND ?2");
        let target = merged_into.map_or_else(|| "new_event".to_owned(), |first| format!("event_{first}"));
        let added = index.segments().tables()[&segment].label_and_outline_sql();

        // A restart begins the copy again, and finds the first rows already there.
        let copy = format!(
            "INSERT OR IGNORE INTO {target} SELECT arrival, session, epoch, seq, is_sequenced, identity, time_ms, \
             distance, {added}, head_sum, text_sum, json FROM {rows} AND NOT {lost}"
        );
        connection.prepare_cached(&copy)?.execute([next, last])?;
        self.thinning.stage = Some(ThinningStage::Copying { segment, next: last.saturating_add(1) });

        let count = format!(
            "SELECT count(*), coalesce(sum(length(json)), 0) FROM {rows} AND {lost} AND text_sum != ?3 \
             AND EXISTS (SELECT 1 FROM session WHERE id = {table}.session) = ?4"
        );
        let mut count = connection.prepare_cached(&count)?;
        let mut omitted = |has_session: bool| {
            count.query_row(params![next, last, ERASED_SUM, has_session], |row| {
                Ok(RemovedAmount { events: read_u64_column(row, 0)?, bytes: read_u64_column(row, 1)? })
            })
        };
        Ok(OmittedEvents { evicted: omitted(true)?, erased: omitted(false)? })
    }

    /// Puts the copy in the place of a segment, and removes from the indexes what the copy lacks.
    fn replace_segment(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        segment: u64,
        merged_into: Option<u64>,
    ) -> rusqlite::Result<()> {
        let end = index.segment_last_arrival(segment);
        let forgotten = index.bounds().forgotten;
        let mut lost = HashMap::new();
        index.retain_arrivals(connection, segment, end, &mut |entry| {
            let until = match lost.entry(entry.session) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(vacant) => {
                    *vacant.insert(last_removed_arrival(connection, entry.session)?.unwrap_or(forgotten))
                }
            };
            Ok(entry.arrival > until)
        })?;

        self.delete_shares(connection, segment)?;
        connection.execute_batch(&format!(
            "ALTER TABLE event_{segment} RENAME TO old_event;
             DELETE FROM zone WHERE number >= {segment} / {ZONE_ARRIVALS} AND number < ({end} + 1) / {ZONE_ARRIVALS}
             AND NOT EXISTS (SELECT 1 FROM session
                 WHERE last_arrival >= number * {ZONE_ARRIVALS} AND last_arrival < (number + 1) * {ZONE_ARRIVALS});"
        ))?;

        let kept = merged_into.unwrap_or(segment);
        let is_empty = match merged_into {
            Some(_) => false,
            None => !connection.prepare("SELECT 1 FROM new_event")?.exists([])?,
        };
        if is_empty && index.segments().tables().range(..segment).next().is_some() {
            connection.execute("DROP TABLE new_event", [])?;
            index.segments_mut().remove_segment(connection, segment, None)?;
        } else if merged_into.is_some() {
            index.segments_mut().remove_segment(connection, segment, merged_into)?;
            self.measure_segment_usage_by_principal(connection, kept)?;
        } else {
            connection.execute(&format!("ALTER TABLE new_event RENAME TO event_{segment}"), [])?;
            index.segments_mut().on_segment_copied(segment);
            self.measure_segment_usage_by_principal(connection, kept)?;
        }

        // Damage can hide a row from the sweep. It must not make the sweep choose these principals again and again.
        connection.execute_batch(&format!(
            "DELETE FROM share WHERE segment = {kept} AND principal IN (SELECT principal FROM thinning);
             DELETE FROM thinning;"
        ))?;

        index.clear_row_cache();
        self.thinning.stage = Some(ThinningStage::Emptying);
        Ok(())
    }

    pub(crate) fn delete_replaced_segment_rows(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let step = next_rows_to_remove(connection, "old_event", i64::MIN)?;
        self.on_work_done(stored_bytes(&step));
        match step.last() {
            Some(last) => connection.execute("DELETE FROM old_event WHERE arrival <= ?1", [last.row_id]).map(drop),
            None => {
                self.thinning.stage = None;
                connection.execute_batch("DROP TABLE old_event")
            }
        }
    }
}

fn stored_bytes(rows: &[RowToRemove]) -> u64 {
    rows.iter().map(|row| ROW_BYTES + row.amount.bytes).sum()
}

/// Returns the previous segment if it can take what remains of `segment`. That keeps the number of tables bounded.
fn segment_to_merge_into(
    connection: &Connection,
    index: &EventIndex,
    limits: RetentionLimits,
    segment: u64,
) -> rusqlite::Result<Option<u64>> {
    let mut segments = index.segments().tables().range(..=segment).rev();
    let (Some((_, own)), Some((&first, previous))) = (segments.next(), segments.next()) else { return Ok(None) };
    let is_small = measured_segment_bytes(connection, first)?.unwrap_or(0) < limits.target_segment_bytes() / 2;
    Ok((is_small && previous.can_merge_with_next(own, limits)).then_some(first))
}

/// Returns the arrival number up to which a session's events are removed, or `None` if it has no row.
fn last_removed_arrival(connection: &Connection, session: SessionRowId) -> rusqlite::Result<Option<u64>> {
    let mut select = connection.prepare_cached("SELECT removed_arrival FROM session WHERE id = ?1")?;
    select.query_row([session], |row| read_u64_column(row, 0)).optional()
}
