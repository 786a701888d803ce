//! Keeps `history.db` within its size and age limits.
//!
//! One small commit marks the oldest segments as expired, which hides their events from every query. Their rows are
//! then deleted in steps.
//!
//! A segment spans up to 1/64 of each limit (`limits.rs`), so an event can outlive the age limit by 1/64, which is
//! 11 hours by default. Expired events disappear from memory too. The log line `removed events from the history` gives
//! the reason and the amount.
//!
//! # Terms
//!
//! - A *group* is either the live sessions of one principal, or all its other sessions.
//! - A *share* is the number of bytes that one group's events take in one segment (`principal_usage.rs`). At the size
//!   limit, the sums of the shares decide which groups lose events (`eviction_choice.rs`).
//! - The bytes of erased events form a share that belongs to no group (`erased_space.rs`).
//! - *Thinning* removes erased events and the chosen groups' events from a segment, instead of expiring the whole
//!   segment. It copies the other events to a new table, and drops the old table (`fair_eviction.rs`).
//! - A *zone* is a range of [`ZONE_ARRIVALS`] arrival numbers. The index keeps a digest of the sessions whose last
//!   event arrived in each zone, so that a search can skip zones (`index/zones.rs`). Retention deletes the zones that
//!   it has emptied.

mod eviction_choice;
mod fair_eviction;
mod principal_usage;

use std::collections::HashMap;

use rusqlite::Connection;

use super::arrival_chunks::delete_chunks;
use super::erase::delete_expired_erasures;
use super::erased_space::ShareDeduction;
use super::index::{EventIndex, ZONE_ARRIVALS};
use super::limits::{RetentionLimits, STEP_BYTES};
use super::questions::StoreRemoval;
use super::rows::{HistoryResult, RemovalCause, RemovedAmount, SessionRowId, StoredSession, clamp_to_i64};
use super::segments::{ROW_BYTES, UnsavedAge, next_rows_to_remove};
pub(crate) use eviction_choice::Eviction;
use fair_eviction::Thinning;
pub(crate) use fair_eviction::{ThinnedRange, ThinningStage};
use principal_usage::GroupTotals;
pub(crate) use principal_usage::{has_principals, next_outdated_segment, next_unmeasured_segment};

/// Publishers wait for at most this many bytes of work for each byte that they have written. Most steps of thinning
/// free no space, and one removal can need them for most of the history.
const WORK_RATIO: u64 = 128;
/// Publishers wait for at most this much work at a time, unless retention has fallen behind.
const SHORT_WAIT_BYTES: u64 = 8 * STEP_BYTES;
/// The work of a step that visits index rows instead of events.
const ROWS_STEP_BYTES: u64 = STEP_BYTES / 8;
/// The file's size is checked at least this often, so that publishers wait for many short periods instead of a long one.
const UNCHECKED_BYTES_MAX: u64 = 64 << 10;
/// If the clock advances by more than this between two checks of the age limit, it has jumped.
const CLOCK_STEP_MS_MAX: u64 = 5000;

/// The progress of retention. A rollback replaces `thinning`. The other fields describe this process, and stay.
#[derive(Debug, Default)]
pub(super) struct Retention {
    thinning: Thinning,
    /// The time of day at which this process last checked the age limit.
    clock_ms: Option<u64>,
    /// The bytes appended since the file's size was last checked.
    unchecked_bytes: u64,
    /// The bytes in use at that check.
    checked_size: u64,
    /// The bytes appended between the checks that have ended above the limit since one last ended within it.
    overdue_bytes: u64,
    /// The work that has been done since that check began.
    work_bytes: u64,
    totals: GroupTotals,
    /// The group's key of each session that is being erased, as long as that group's shares include the session.
    hidden_sessions: HashMap<SessionRowId, u64>,
    last_heaviest: Option<u64>,
    last_removal: StoreRemoval,
}

impl Retention {
    pub(super) fn on_event_stored(&mut self, json: &[u8]) {
        self.unchecked_bytes += ROW_BYTES + json.len() as u64;
    }

    /// Begins a check of the file's size, if enough has been appended. Returns the bytes that may be in use.
    pub(super) fn begin_size_check(&mut self, limits: RetentionLimits) -> Option<u64> {
        if self.unchecked_bytes < UNCHECKED_BYTES_MAX.min(limits.target_segment_bytes() / 16) {
            return None;
        }

        self.work_bytes = 0;
        Some(limits.used_bytes_max().max(self.checked_size))
    }

    /// Returns whether the current check may make publishers wait for another step.
    pub(super) fn has_work_budget(&self, limits: RetentionLimits) -> bool {
        self.work_bytes < WORK_RATIO.saturating_mul(self.unchecked_bytes)
            && (self.work_bytes < SHORT_WAIT_BYTES || self.has_fallen_behind(limits))
    }

    /// Returns whether half a segment has been appended since the file was last found within its size limit.
    pub(super) fn has_fallen_behind(&self, limits: RetentionLimits) -> bool {
        self.overdue_bytes > limits.target_segment_bytes() / 2
    }

    /// Remembers the group of a session whose erasure has begun with a commit.
    pub(super) fn on_session_hidden(&mut self, session: &StoredSession) {
        self.hidden_sessions.insert(session.id, session.principal);
    }

    pub(super) fn group_of_hidden_session(&self, session: SessionRowId) -> Option<u64> {
        self.hidden_sessions.get(&session).copied()
    }

    pub(super) fn forget_hidden_sessions(&mut self) {
        self.hidden_sessions = HashMap::new();
    }

    /// Counts a committed step of an erasure, and applies its deductions to the groups' totals.
    pub(super) fn on_erased_events_overwritten(&mut self, deductions: &[ShareDeduction]) {
        deductions.iter().for_each(|deduction| self.totals.deduct(*deduction));
        self.on_work_done(STEP_BYTES);
    }

    /// Counts bytes of events that have been measured, copied or deleted after a copy.
    fn on_work_done(&mut self, bytes: u64) {
        self.work_bytes = self.work_bytes.saturating_add(bytes);
    }

    /// Counts a step that has visited sessions or shares.
    pub(super) fn on_rows_visited(&mut self) {
        self.on_work_done(ROWS_STEP_BYTES);
    }

    pub(super) fn end_size_check(&mut self, used_bytes: u64, allowed_bytes: u64) {
        self.overdue_bytes = if used_bytes > allowed_bytes { self.overdue_bytes + self.unchecked_bytes } else { 0 };
        self.checked_size = used_bytes.min(allowed_bytes);
        self.unchecked_bytes = 0;
    }

    /// Ages the segments that were opened in the future by the time since the last call. Returns the ages to save.
    pub(super) fn advance_clock(
        &mut self,
        index: &mut EventIndex,
        limits: RetentionLimits,
        now_ms: u64,
    ) -> Vec<UnsavedAge> {
        if self.clock_ms.is_none() {
            index.segments().warn_of_future_segments(limits, now_ms);
        }

        let step_ms = self.clock_ms.replace(now_ms).and_then(|previous| now_ms.checked_sub(previous));
        let step_ms = step_ms.filter(|step_ms| *step_ms <= CLOCK_STEP_MS_MAX).unwrap_or(0);
        index.segments_mut().age_future_segments(limits, now_ms, step_ms)
    }

    /// Expires the segments up to the one that begins at `last`, and records why.
    pub(super) fn expire_segments_through(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        limits: RetentionLimits,
        last: u64,
        cause: RemovalCause,
    ) -> HistoryResult<()> {
        index.hide_segments_through(connection, last, cause)?;

        let is_for_size = cause == RemovalCause::Size;
        let aged_out_ms = match index.segments().tables().get(&last) {
            Some(segment) if is_for_size => segment.aged_out_ms(limits.max_age_ms()),
            _ => 0,
        };
        self.last_removal = StoreRemoval { is_for_size, aged_out_ms };

        // If this covers the recorded loss of questions, that loss ends when its requests would have aged out.
        let update = "UPDATE question_state SET lost_until_ms = ?2 WHERE lost_arrival <= ?1 AND lost_until_ms > ?2";
        connection.execute(update, [index.bounds().removed, aged_out_ms].map(clamp_to_i64))?;
        Ok(())
    }

    /// Returns why events up to [`removed`](super::rows::ArrivalBounds::removed) were last removed.
    pub(super) fn last_removal(&self) -> StoreRemoval {
        self.last_removal
    }

    /// Deletes some rows of the expired segment `first`, whose events end at `end`, or drops it if it is empty.
    pub(super) fn delete_expired_rows(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        first: u64,
        end: u64,
    ) -> HistoryResult<RemovedAmount> {
        let rows = next_rows_to_remove(connection, &format!("event_{first}"), i64::MIN)?;
        match rows.last() {
            Some(last) => {
                let delete = format!("DELETE FROM event_{first} WHERE arrival <= ?1");
                connection.prepare_cached(&delete)?.execute([last.row_id])?;
            }
            None => self.drop_segment(connection, index, first, end)?,
        }
        Ok(rows.iter().fold(RemovedAmount::default(), |sum, row| sum + row.amount))
    }

    /// Drops an empty segment, and the index rows that concern only events up to `end`.
    fn drop_segment(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        first: u64,
        end: u64,
    ) -> rusqlite::Result<()> {
        index.segments_mut().on_segment_dropped(first);
        self.delete_shares(connection, first)?;
        delete_chunks(connection, end)?;
        delete_expired_erasures(connection, index)?;
        connection.execute_batch(&format!(
            "DROP TABLE event_{first};
             DELETE FROM segment WHERE first_arrival = {first};
             DELETE FROM zone WHERE number < {end} / {ZONE_ARRIVALS};"
        ))
    }

    #[cfg(test)]
    pub(super) fn forget_clock(&mut self) {
        self.clock_ms = None;
    }
}
