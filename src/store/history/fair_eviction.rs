//! Removes the heaviest principals' events from a segment, and keeps the events of the others.
//!
//! The rows of a retained segment must not move (`erase.rs`), so the events that stay are copied to another table and
//! the old one is deleted whole. They keep their arrival numbers, so cursors stay valid. The steps are:
//!
//! 1. The table `thinning` records the segment and the principals, so that the work continues after a crash.
//! 2. Their sessions lose the index entries up to the segment's end, and record that loss as they do for expiry.
//! 3. The other rows are appended to the previous segment if that is small, and otherwise to the table `new_event`.
//! 4. One commit renames the segment's table to `old_event`, puts the copy in its place, and updates the indexes.
//! 5. `old_event` is emptied and dropped.
//!
//! Invariant: nothing else expires or overwrites events while a segment is being thinned.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use rusqlite::{OptionalExtension, params};

use super::HistoryDatabase;
use super::append::ROW_BYTES;
use super::checksum::ERASED_SUM;
use super::rows::{HistoryResult, RemovalCause, RemovedAmount, read_u64_column, select_sessions};
use super::schema::SEGMENT_COLUMNS;
use super::sessions_by_recency::ZONE_ARRIVALS;

/// The sessions that one commit sweeps.
const STEP_SESSIONS: usize = if cfg!(test) { 2 } else { 32 };

/// The progress of thinning one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ThinningStage {
    /// Step 2. No session whose first event is before `next` is left to sweep.
    Sweeping {
        segment: u64,
        next: u64,
    },
    /// Steps 3 and 4. The rows before `next` have been copied.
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

impl HistoryDatabase {
    pub(crate) fn partly_evicted_range(&self) -> ThinnedRange {
        self.thinned
    }

    pub(super) fn load_partial_eviction_state(&mut self) -> rusqlite::Result<()> {
        let select = "SELECT coalesce(max(removed_arrival), 0) FROM session WHERE removed_arrival > 0";
        self.thinned.until = self.connection.query_row(select, [], |row| read_u64_column(row, 0))?;
        self.thinned.version = self.thinned.version.max(u64::from(self.thinned.until > self.bounds.removed));
        let segment = self.connection.query_row("SELECT segment FROM thinning", [], |row| read_u64_column(row, 0));
        let segment = segment.optional()?.filter(|segment| self.segments.contains_key(segment));
        let emptying = self.connection.table_exists(None, "old_event")?.then_some(ThinningStage::Emptying);
        self.thinning = emptying.or(segment.map(|segment| ThinningStage::Sweeping { segment, next: segment }));
        Ok(())
    }

    /// Begins to remove the oldest events of the heaviest principals. Returns whether it did. All closed segments must
    /// have been measured.
    pub(super) fn begin_evicting_heaviest_principals(&mut self, oldest: u64, newest: u64) -> HistoryResult<bool> {
        // One large event in the open segment can outweigh all closed segments.
        if self.segment_bytes > 2 * self.limits.target_segment_bytes() {
            self.commit_removal(|database| Ok(database.measure_segment_usage_by_principal(newest)?))?;
        }
        let principals = self.heaviest_principals()?;
        self.last_heaviest = principals.first().copied();
        let keys = format!("{:?}", principals.iter().map(|key| key.cast_signed()).collect::<Vec<_>>());
        let heavy = "principal IN (SELECT value FROM json_each(?1))";
        let select = format!("SELECT segment FROM share WHERE {heavy} ORDER BY segment LIMIT 1");
        let segment = self.connection.query_row(&select, [&keys], |row| read_u64_column(row, 0)).optional()?;
        let others = format!("SELECT 1 FROM share WHERE segment = ?2 AND NOT {heavy}");
        if !self.connection.prepare(&others)?.exists(params![keys, oldest.cast_signed()])? {
            return self.expire_segments_through(oldest, RemovalCause::Size).map(|()| true);
        }
        let Some(segment) = segment.filter(|segment| *segment != newest) else { return Ok(false) };
        self.has_remains = true;
        self.commit_removal(|database| {
            let insert = "REPLACE INTO thinning SELECT value, ?2 FROM json_each(?1)";
            database.connection.execute(insert, params![keys, segment.cast_signed()])?;
            if database.segment_to_merge_into(segment)?.is_none() {
                database.connection.execute(&format!("CREATE TABLE new_event {SEGMENT_COLUMNS}"), [])?;
            }
            database.thinning = Some(ThinningStage::Sweeping { segment, next: segment });
            Ok(true)
        })
    }

    /// Returns the previous segment if it can take what remains of `segment`. That keeps the number of tables bounded.
    fn segment_to_merge_into(&self, segment: u64) -> rusqlite::Result<Option<u64>> {
        let mut segments = self.segments.range(..=segment).rev();
        let (Some((_, own)), Some((&first, previous))) = (segments.next(), segments.next()) else { return Ok(None) };
        let is_small = self.measured_segment_bytes(first)?.unwrap_or(0) < self.limits.target_segment_bytes() / 2;
        Ok((is_small && previous.can_merge_with_next(own, self.limits)).then_some(first))
    }

    /// Takes the next step of thinning a segment. Returns whether one is being thinned.
    pub(super) fn run_partial_eviction_step(&mut self) -> HistoryResult<bool> {
        match self.thinning {
            None => return Ok(false),
            Some(ThinningStage::Emptying) => {
                self.commit_removal(|database| Ok(database.delete_replaced_segment_rows()?))?
            }
            // After a crash, only the rows would show what their sessions have lost.
            Some(ThinningStage::Sweeping { segment, .. })
                if self.last_indexed_arrival() < self.segment_last_arrival(segment) =>
            {
                self.run_indexing_step()?;
            }
            Some(ThinningStage::Sweeping { segment, next }) => {
                // Without expired entries, the chosen principals' sessions all begin in this segment or later.
                if !self.sweep_expired_entries(0)? {
                    self.commit_removal(|database| Ok(database.unindex_heaviest_principals_events(segment, next)?))?;
                }
            }
            Some(ThinningStage::Copying { segment, next }) => {
                let amount = self.commit_removal(|database| Ok(database.copy_next_surviving_rows(segment, next)?))?;
                self.add_removed_amount(RemovalCause::Size, amount);
            }
        }
        Ok(true)
    }

    /// Deletes a segment's index entries from some of the chosen principals' sessions that begin at `next` or later.
    fn unindex_heaviest_principals_events(&mut self, segment: u64, mut next: u64) -> rusqlite::Result<()> {
        let select = select_sessions!(
            "first_arrival BETWEEN ?1 AND ?2 AND +principal IN (SELECT principal FROM thinning) \
             ORDER BY first_arrival LIMIT 1"
        );
        let end = self.segment_last_arrival(segment);
        for _ in 0..STEP_SESSIONS {
            let Some(session) = self.query_first_session(select, [next, end].map(u64::cast_signed))? else {
                self.thinning = Some(ThinningStage::Copying { segment, next: i64::MIN });
                return Ok(());
            };
            next = session.digest.first_arrival();
            if self.unindexed.contains_key(&session.name) {
                self.index_session(&session.name)?;
            } else {
                self.thinned = ThinnedRange { until: self.thinned.until.max(end), version: self.thinned.version + 1 };
                self.delete_expired_session_entries(session, end)?;
            }
        }
        self.thinning = Some(ThinningStage::Sweeping { segment, next });
        Ok(())
    }

    /// Copies the next rows that stay, or replaces the segment if none is left. Returns what it has left out.
    fn copy_next_surviving_rows(&mut self, segment: u64, next: i64) -> rusqlite::Result<RemovedAmount> {
        let previous = self.segments.range(..segment).next_back().map(|(first, _)| *first);
        let is_merged = !self.connection.table_exists(None, "new_event")?;
        let merged_into = previous.filter(|_| is_merged);
        let table = format!("event_{segment}");
        let step = self.next_rows_to_remove(&table, next)?;
        let Some(&(last, _)) = step.last().filter(|_| next < i64::MAX) else {
            return self.replace_segment(segment, merged_into).map(|()| RemovedAmount::default());
        };
        self.work_bytes += step.iter().map(|(_, amount)| ROW_BYTES + amount.bytes).sum::<u64>();
        // This is the rule of `last_removed_arrival`.
        let lost = format!(
            "arrival <= coalesce((SELECT removed_arrival FROM session WHERE id = {table}.session), {})",
            self.bounds.forgotten
        );
        let rows = format!("{table} WHERE arrival BETWEEN ?1 AND ?2");
        let target = merged_into.map_or_else(|| "new_event".to_owned(), |first| format!("event_{first}"));
        let added = self.segments[&segment].label_and_outline_sql();
        // A restart begins the copy again, and finds the first rows already there.
        let copy = format!(
            "INSERT OR IGNORE INTO {target} SELECT arrival, session, epoch, seq, is_sequenced, identity, time_ms, \
             distance, {added}, head_sum, text_sum, json FROM {rows} AND NOT {lost}"
        );
        self.connection.prepare_cached(&copy)?.execute([next, last])?;
        self.thinning = Some(ThinningStage::Copying { segment, next: last.saturating_add(1) });
        let count =
            format!("SELECT count(*), coalesce(sum(length(json)), 0) FROM {rows} AND {lost} AND text_sum != ?3");
        self.connection.prepare_cached(&count)?.query_row(params![next, last, ERASED_SUM], |row| {
            Ok(RemovedAmount { events: read_u64_column(row, 0)?, bytes: read_u64_column(row, 1)? })
        })
    }

    /// Returns the arrival number up to which a session's events are known to be removed or erased.
    fn last_removed_arrival(&self, session: u64) -> rusqlite::Result<u64> {
        let mut select = self.connection.prepare_cached("SELECT removed_arrival FROM session WHERE id = ?1")?;
        let removed = select.query_row([session.cast_signed()], |row| read_u64_column(row, 0)).optional()?;
        Ok(removed.unwrap_or(self.bounds.forgotten))
    }

    /// Puts the copy in the place of a segment, and removes from the indexes what the copy lacks.
    fn replace_segment(&mut self, segment: u64, merged_into: Option<u64>) -> rusqlite::Result<()> {
        let end = self.segment_last_arrival(segment);
        let mut lost = HashMap::new();
        self.retain_chunk_entries(segment, end, &mut |database, entry| {
            let until = match lost.entry(entry.session) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(vacant) => *vacant.insert(database.last_removed_arrival(entry.session)?),
            };
            Ok(entry.arrival > until)
        })?;
        self.connection.execute_batch(&format!(
            "ALTER TABLE event_{segment} RENAME TO old_event;
             DELETE FROM share WHERE segment = {segment};
             DELETE FROM zone WHERE number >= {segment} / {ZONE_ARRIVALS} AND number < ({end} + 1) / {ZONE_ARRIVALS}
             AND NOT EXISTS (SELECT 1 FROM session
                 WHERE last_arrival >= number * {ZONE_ARRIVALS} AND last_arrival < (number + 1) * {ZONE_ARRIVALS});"
        ))?;
        let kept = merged_into.unwrap_or(segment);
        let is_empty = match merged_into {
            Some(_) => false,
            None => !self.connection.prepare("SELECT 1 FROM new_event")?.exists([])?,
        };
        if is_empty && self.segments.range(..segment).next().is_some() {
            self.connection.execute("DROP TABLE new_event", [])?;
            self.remove_segment(segment, None)?;
        } else if merged_into.is_some() {
            self.remove_segment(segment, merged_into)?;
            self.measure_segment_usage_by_principal(kept)?;
        } else {
            self.connection.execute(&format!("ALTER TABLE new_event RENAME TO event_{segment}"), [])?;
            self.on_segment_copied(segment);
            self.measure_segment_usage_by_principal(kept)?;
        }
        // Damage can hide a row from the sweep. It must not make these principals' turn come again and again.
        self.connection.execute_batch(&format!(
            "DELETE FROM share WHERE segment = {kept} AND principal IN (SELECT principal FROM thinning);
             DELETE FROM thinning;"
        ))?;
        self.cache.get_mut().clear();
        self.thinning = Some(ThinningStage::Emptying);
        self.has_new_shares = true;
        Ok(())
    }

    fn delete_replaced_segment_rows(&mut self) -> rusqlite::Result<()> {
        match self.next_rows_to_remove("old_event", i64::MIN)?.last() {
            Some((last, _)) => self.connection.execute("DELETE FROM old_event WHERE arrival <= ?1", [last]).map(drop),
            None => {
                self.thinning = None;
                self.connection.execute_batch("DROP TABLE old_event")
            }
        }
    }
}
