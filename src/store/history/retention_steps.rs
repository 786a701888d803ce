//! Runs the steps of [`Retention`](super::Retention), each in its own commit, and reports their results.

use std::collections::HashMap;

use super::HistoryDatabase;
use super::erased_space::{ERASED_KEY, segments_with_reusable_space};
use super::index::Sweep;
use super::questions::StoreRemoval;
use super::retention::{
    Eviction, ThinnedRange, ThinningStage, has_principals, next_outdated_segment, next_unmeasured_segment,
};
use super::rows::{HistoryResult, RemovalCause};
use super::segments::SegmentTable;

impl HistoryDatabase {
    pub(crate) fn partly_evicted_range(&self) -> ThinnedRange {
        self.retention.partly_evicted_range()
    }

    pub(crate) fn take_principal_usage(&mut self) -> Option<HashMap<u64, u64>> {
        self.retention.take_principal_usage()
    }

    pub(crate) fn heaviest_principal_at_last_eviction(&self) -> Option<u64> {
        self.retention.heaviest_principal_at_last_eviction()
    }

    pub(crate) fn last_removal(&self) -> StoreRemoval {
        self.retention.last_removal()
    }

    pub(crate) fn time_confirmed_by_events(&self, now_ms: u64, margin_ms: u64) -> u64 {
        self.index.segments().time_confirmed_by_events(now_ms, margin_ms)
    }

    /// Returns the age of the oldest segment from which on no session has lost an event.
    pub(crate) fn complete_history_age_ms(&self, now_ms: u64) -> u64 {
        self.index
            .segments()
            .retained_segments()
            .find(|(first, _)| **first > self.partly_evicted_range().until)
            .map_or(0, |(_, oldest)| oldest.age_ms(now_ms))
    }

    pub(crate) fn has_events_over_age_limit(&self, now_ms: u64) -> bool {
        self.index
            .segments()
            .retained_segments()
            .next()
            .is_some_and(|(_, oldest)| oldest.age_ms(now_ms) >= self.limits.max_age_ms())
    }

    /// Returns whether expired events wait to be deleted.
    pub(crate) fn has_expired_rows(&self) -> bool {
        self.index.segments().tables().values().next().is_some_and(|oldest| oldest.removal_cause.is_some())
    }

    /// Expires the segments that are too old by a clock that is known to be right.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn expire_by_age(&mut self, now_ms: u64) -> HistoryResult<()> {
        self.expire_by_confirmed_age(now_ms, now_ms)
    }

    /// Expires the segments that are too old at `confirmed_ms`, which is before `now_ms` after a jump of the clock.
    pub(crate) fn expire_by_confirmed_age(&mut self, now_ms: u64, confirmed_ms: u64) -> HistoryResult<()> {
        self.reload_if_stale()?;
        self.adjust_segment_times_to_clock_and_limit(now_ms)?;

        let limits = self.limits;
        let is_old = |segment: &SegmentTable| segment.age_ms(confirmed_ms) >= limits.max_age_ms();
        if self.has_events_over_age_limit(confirmed_ms) {
            while self.run_partial_eviction_step()? {}
        }
        match self.index.segments().retained_segments().take_while(|(_, segment)| is_old(segment)).last() {
            Some((&last, _)) => self.expire_segments_through(last, RemovalCause::Age),
            None => Ok(()),
        }
    }

    /// Adjusts the segments to a clock that has jumped, and to a lowered age limit.
    fn adjust_segment_times_to_clock_and_limit(&mut self, now_ms: u64) -> HistoryResult<()> {
        let changed = self.retention.advance_clock(&mut self.index, self.limits, now_ms);
        if changed.is_empty() && !self.index.segments().is_segment_open_too_long(self.limits, now_ms) {
            return Ok(());
        }
        self.commit_removal(|Self { connection, index, limits, .. }| {
            index.segments_mut().save_times(connection, *limits, changed, now_ms)
        })
    }

    /// Takes a step to free space if the database is too large: reuses the space of erased events, or else expires the
    /// oldest segment or the heaviest principals' oldest events. Returns whether there was work.
    pub(super) fn expire_by_size(&mut self) -> HistoryResult<bool> {
        // The newest segment stays even if it does not fit, because it holds the events that were just accepted.
        let mut segments = self.index.segments().tables().keys().copied();
        match segments.next().zip(segments.next_back()) {
            Some((oldest, newest)) if self.file_and_used_bytes()?.1 > self.limits.used_bytes_max() => {
                if self.prepare_to_reuse_erased_space()? {
                    return Ok(true);
                }
                if has_principals(&self.connection)? {
                    return self.begin_evicting_heaviest_principals(oldest, newest);
                }
                self.retention.on_eviction_without_principals();
                self.expire_segments_through(oldest, RemovalCause::Size).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    /// Begins to thin a segment that has erased events, or measures one that may have some. Returns whether it did.
    fn prepare_to_reuse_erased_space(&mut self) -> HistoryResult<bool> {
        if let Some(&(segment, _)) = segments_with_reusable_space(&self.connection, self.limits)?.first() {
            return self.begin_thinning(segment, &[ERASED_KEY]).map(|()| true);
        }
        // Frequent small erasures can outdate segments faster than they are measured, which must not stop eviction.
        Ok(!self.retention.has_fallen_behind(self.limits) && self.measure_next_outdated_segment()?)
    }

    /// Expires the segments up to the one that begins at `last`.
    fn expire_segments_through(&mut self, last: u64, cause: RemovalCause) -> HistoryResult<()> {
        self.index.clear_row_cache();
        self.erasure.on_retention_removal();
        self.commit_removal(|Self { connection, index, limits, retention, .. }| {
            retention.expire_segments_through(connection, index, *limits, last, cause)
        })
    }

    /// Deletes some rows of the oldest segment if it has expired. Returns whether there was work.
    pub(super) fn delete_expired(&mut self) -> HistoryResult<bool> {
        let Some((&first, &SegmentTable { removal_cause: Some(cause), .. })) =
            self.index.segments().tables().first_key_value()
        else {
            return Ok(false);
        };
        let end = self.index.segment_last_arrival(first).min(self.index.bounds().removed);
        // After a crash, only the rows would show what their sessions have lost.
        if self.index.last_indexed_arrival() < end {
            return self.run_indexing_step();
        }
        let amount = self.commit_removal(|Self { connection, index, retention, .. }| {
            retention.delete_expired_rows(connection, index, first, end)
        })?;
        self.add_removed_amount(cause, amount);
        Ok(true)
    }

    /// Deletes the expired entries of some sessions whose oldest is at least `lag` events behind the removed ones.
    /// Returns whether there were any.
    pub(super) fn sweep_expired_entries(&mut self, lag: u64) -> HistoryResult<bool> {
        self.run_sweep_step(Sweep::ExpiredEntries { until: self.index.bounds().removed.saturating_sub(lag) })
    }

    /// Deletes some of the oldest tombstones if they exceed their limit. Returns whether it did.
    pub(super) fn drop_tombstones_over_limit(&mut self) -> HistoryResult<bool> {
        self.run_sweep_step(Sweep::Tombstones { bytes_max: self.limits.tombstone_bytes_max() })
    }

    /// Sweeps some sessions in one short commit. Returns whether there were any.
    fn run_sweep_step(&mut self, sweep: Sweep) -> HistoryResult<bool> {
        if self.index.next_session_to_sweep(&self.connection, sweep)?.is_none() {
            return Ok(false);
        }

        self.erasure.on_retention_removal();
        self.retention.on_rows_visited();
        self.commit_removal(|database| database.index.sweep_sessions(&database.connection, sweep))?;
        Ok(true)
    }

    /// Adds one segment to the principals' totals, or measures one that has closed. Returns whether there was one.
    pub(super) fn measure_next_segment_usage(&mut self) -> HistoryResult<bool> {
        if self.retention.count_next_segment(&self.connection, self.index.segments())? {
            return Ok(true);
        }

        let Some(first) = next_unmeasured_segment(&self.connection)? else { return Ok(false) };
        self.measure_closed_segment(first).map(|()| true)
    }

    /// Measures a segment again after an erasure. Returns whether there was one.
    pub(super) fn measure_next_outdated_segment(&mut self) -> HistoryResult<bool> {
        let Some(first) = next_outdated_segment(&self.connection)? else { return Ok(false) };
        self.measure_closed_segment(first).map(|()| true)
    }

    fn measure_closed_segment(&mut self, first: u64) -> HistoryResult<()> {
        self.commit_removal(|database| database.retention.measure_closed_segment(&database.connection, first))?;
        Ok(self.retention.on_segment_measured(&self.connection, first)?)
    }

    /// Begins to remove the oldest events of those that must give way. Returns whether it did. All closed segments must
    /// have been measured and counted.
    fn begin_evicting_heaviest_principals(&mut self, oldest: u64, newest: u64) -> HistoryResult<bool> {
        // One large event in the open segment can outweigh all closed segments.
        if self.index.segments().newest_bytes() > 2 * self.limits.target_segment_bytes() {
            self.commit_removal(|database| {
                Ok(database.retention.measure_segment_usage_by_principal(&database.connection, newest)?)
            })?;
            self.retention.count_next_segment(&self.connection, self.index.segments())?;
        }

        match self.retention.choose_eviction(&self.connection, self.index.segments())? {
            None => return Ok(false),
            Some(Eviction::OldestSegment) => self.expire_segments_through(oldest, RemovalCause::Size)?,
            Some(Eviction::Groups { segment, keys }) => self.begin_thinning(segment, &keys)?,
        }
        Ok(true)
    }

    fn begin_thinning(&mut self, segment: u64, keys: &[u64]) -> HistoryResult<()> {
        self.erasure.on_retention_removal();
        self.commit_removal(|Self { connection, index, limits, retention, .. }| {
            retention.begin_thinning(connection, index, *limits, segment, keys)
        })
    }

    /// Takes the next step of thinning a segment. Returns whether one is being thinned.
    pub(super) fn run_partial_eviction_step(&mut self) -> HistoryResult<bool> {
        match self.retention.thinning_stage() {
            None => return Ok(false),
            Some(ThinningStage::Emptying) => self.commit_removal(|database| {
                Ok(database.retention.delete_replaced_segment_rows(&database.connection)?)
            })?,
            // After a crash, only the rows would show what their sessions have lost.
            Some(ThinningStage::Sweeping { segment, .. })
                if self.index.last_indexed_arrival() < self.index.segment_last_arrival(segment) =>
            {
                self.run_indexing_step()?;
            }
            Some(ThinningStage::Sweeping { segment, next }) => {
                // Without expired entries, the chosen principals' sessions all begin in this segment or later.
                if !self.sweep_expired_entries(0)? {
                    self.commit_removal(|Self { connection, index, retention, .. }| {
                        Ok(retention.unindex_heaviest_principals_events(connection, index, segment, next)?)
                    })?;
                }
            }
            Some(ThinningStage::Copying { segment, next }) => {
                let omitted = self.commit_removal(|Self { connection, index, retention, .. }| {
                    Ok(retention.copy_next_surviving_rows(connection, index, segment, next)?)
                })?;
                self.add_removed_amount(RemovalCause::Size, omitted.evicted);
                self.add_removed_amount(RemovalCause::Erasure, omitted.erased);
            }
        }
        Ok(true)
    }
}
