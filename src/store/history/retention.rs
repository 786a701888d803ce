//! Keeps `history.db` within its size and age limits.
//!
//! One small commit marks the oldest segments as expired, which hides their events from every query. Their rows are
//! then deleted in steps.

use rusqlite::params;

use super::HistoryDatabase;
use super::questions::StoreRemoval;
use super::rows::{HistoryResult, RemovalCause, RemovedAmount, read_u64_column};
use super::segments::SegmentTable;
use super::sessions_by_recency::ZONE_ARRIVALS;

impl HistoryDatabase {
    fn retained_segments(&self) -> impl Iterator<Item = (&u64, &SegmentTable)> {
        self.segments.iter().filter(|(_, segment)| segment.removal_cause.is_none())
    }

    /// Returns the age of the oldest segment from which on no session has lost an event.
    pub(crate) fn complete_history_age_ms(&self, now_ms: u64) -> u64 {
        self.retained_segments()
            .find(|(first, _)| **first > self.thinned.until)
            .map_or(0, |(_, oldest)| oldest.age_ms(now_ms))
    }

    pub(crate) fn has_events_over_age_limit(&self, now_ms: u64) -> bool {
        self.retained_segments().next().is_some_and(|(_, oldest)| oldest.age_ms(now_ms) >= self.limits.max_age_ms())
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
        match self.retained_segments().take_while(|(_, segment)| is_old(segment)).last() {
            Some((&last, _)) => self.expire_segments_through(last, RemovalCause::Age),
            None => Ok(()),
        }
    }

    /// Expires the oldest segment, or the heaviest principals' oldest events, if the database is too large. Returns
    /// whether it did.
    pub(super) fn expire_by_size(&mut self) -> HistoryResult<bool> {
        // The newest segment stays even if it does not fit, because it holds the events that were just accepted.
        let mut segments = self.segments.keys().copied();
        match segments.next().zip(segments.next_back()) {
            Some((oldest, newest)) if self.file_and_used_bytes()?.1 > self.limits.used_bytes_max() => {
                if self.has_principals()? {
                    return self.begin_evicting_heaviest_principals(oldest, newest);
                }
                self.last_heaviest = None;
                self.expire_segments_through(oldest, RemovalCause::Size).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    /// Returns the highest arrival number that the segment `first` can have.
    pub(super) fn segment_last_arrival(&self, first: u64) -> u64 {
        self.segments.range(first + 1..).next().map_or(self.bounds.last, |(next, _)| next - 1)
    }

    /// Expires the segments up to the one that begins at `last`.
    pub(super) fn expire_segments_through(&mut self, last: u64, cause: RemovalCause) -> HistoryResult<()> {
        self.cache.get_mut().clear();
        self.has_remains = true;
        self.commit_removal(|database| {
            let update = "UPDATE segment SET removal_cause = ?2 WHERE first_arrival <= ?1 AND removal_cause IS NULL";
            database.connection.execute(update, params![last.cast_signed(), cause as u8])?;
            for (_, segment) in database.segments.range_mut(..=last) {
                segment.removal_cause.get_or_insert(cause);
            }
            // Numbers without an event may follow the segment's last one. A cursor there has missed nothing.
            let select = format!("SELECT coalesce(max(arrival), {last} - 1) FROM event_{last}");
            let arrival = database.connection.query_row(&select, [], |row| read_u64_column(row, 0))?;
            database.bounds.removed = database.bounds.removed.max(arrival.min(database.segment_last_arrival(last)));

            let is_for_size = cause == RemovalCause::Size;
            let too_young = database.segments.get(&last).filter(|_| is_for_size);
            let aged_out_ms = too_young.map_or(0, |segment| segment.aged_out_ms(database.limits.max_age_ms()));
            database.record_removal(StoreRemoval { is_for_size, aged_out_ms })
        })
    }

    /// Returns whether expired events wait to be deleted.
    pub(crate) fn has_expired_rows(&self) -> bool {
        self.segments.values().next().is_some_and(|oldest| oldest.removal_cause.is_some())
    }

    /// Deletes some rows of the oldest segment if it has expired. Returns whether there was work.
    pub(super) fn delete_expired(&mut self) -> HistoryResult<bool> {
        let Some((&first, &SegmentTable { removal_cause: Some(cause), .. })) = self.segments.first_key_value() else {
            return Ok(false);
        };
        let end = self.segment_last_arrival(first).min(self.bounds.removed);
        // After a crash, only the rows would show what their sessions have lost.
        if self.last_indexed_arrival() < end {
            return self.run_indexing_step();
        }
        let amount = self.commit_removal(|database| {
            let rows = database.next_rows_to_remove(&format!("event_{first}"), i64::MIN)?;
            match rows.last() {
                Some((last, _)) => {
                    let delete = format!("DELETE FROM event_{first} WHERE arrival <= ?1");
                    database.connection.prepare_cached(&delete)?.execute([last])?;
                }
                None => database.drop_segment(first, end)?,
            }
            Ok(rows.iter().fold(RemovedAmount::default(), |sum, (_, amount)| sum + *amount))
        })?;
        self.add_removed_amount(cause, amount);
        Ok(true)
    }

    /// Drops an empty segment, and the index rows that concern only events up to `end`.
    fn drop_segment(&mut self, first: u64, end: u64) -> rusqlite::Result<()> {
        self.segments.remove(&first);
        self.has_new_shares = true;
        self.delete_chunks(end)?;
        self.delete_expired_erasures()?;
        self.connection.execute_batch(&format!(
            "DROP TABLE event_{first};
             DELETE FROM segment WHERE first_arrival = {first};
             DELETE FROM share WHERE segment = {first};
             DELETE FROM zone WHERE number < {end} / {ZONE_ARRIVALS};"
        ))
    }
}
