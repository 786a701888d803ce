//! Keeps `history.db` within its size and age limits, by dropping the oldest segment.
//!
//! The index entries of a dropped segment are deleted later and in bulk, for the reason that they are written in bulk.
//! Until then, queries skip them.

use std::sync::LazyLock;
use std::time::Duration;

use rusqlite::params;

use super::HistoryDatabase;
use super::append::ROW_BYTES;
use super::checksum::SegmentRow;
use super::index::INDEX_LAG;
use super::read::collect_names;
use super::rows::{EventPlace, HistoryResult, StoredSession, unsigned};
use super::schema::{PAGE_BYTES, SEGMENT_COLUMNS};

/// A segment takes this share of the size limit or of the age limit, whichever it reaches first.
const SEGMENTS: u64 = 64;
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// Publishers wait while a dropped segment is overwritten.
const SEGMENT_BYTES_MAX: u64 = 32 << 20;
/// Room for the lock file and the index of the write-ahead log.
const SMALL_FILES_BYTES: u64 = 64 << 10;
const LOG_BYTES_MAX: u64 = 16 << 20;
/// The sessions whose outdated index entries one commit deletes.
const SWEEP_SESSIONS: i64 = 64;
/// The free pages that one commit returns to the file system.
const VACUUM_PAGES: u64 = 512;

/// `AEP_HISTORY_BYTES` and `AEP_HISTORY_AGE`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionLimits {
    pub(crate) bytes: u64,
    pub(crate) age: Duration,
}

impl RetentionLimits {
    /// Returns the size at which the write-ahead log is copied into the database. Its file may be twice as large.
    pub(super) fn log_bytes(self) -> u64 {
        (self.bytes / 16).min(LOG_BYTES_MAX)
    }

    pub(super) fn segment_bytes(self) -> u64 {
        (self.bytes / SEGMENTS).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)
    }

    /// Returns the bytes that the database file may have. A dropped segment passes through the write-ahead log.
    fn file_bytes(self) -> u64 {
        self.bytes.saturating_sub(2 * self.log_bytes() + self.segment_bytes() + SMALL_FILES_BYTES)
    }

    /// Returns the bytes in use above which a segment is dropped. The rest is room for the next commits.
    fn used_bytes(self) -> u64 {
        self.file_bytes().saturating_sub(self.segment_bytes())
    }

    /// Returns for how long a segment takes events.
    fn segment_ms(self) -> u64 {
        (self.age_ms() / SEGMENTS).max(1)
    }

    fn age_ms(self) -> u64 {
        u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX)
    }
}

/// A table of consecutive events, with its statements.
#[derive(Debug)]
pub(super) struct SegmentTable {
    /// The time of day at which the segment took its first event, or 0 for a segment of schema 1.
    opened_ms: u64,
    /// The time of day from which the segment takes no further event.
    closes_ms: u64,
    pub(super) insert: String,
    pub(super) select_one: String,
    pub(super) select_after: String,
}

impl SegmentTable {
    fn new(first: u64, opened_ms: u64, closes_ms: u64) -> Self {
        let select = format!("SELECT {}, {} FROM event_{first}", EventPlace::COLUMNS, SegmentRow::COLUMNS);
        Self {
            opened_ms,
            closes_ms,
            insert: format!("INSERT INTO event_{first} VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)"),
            select_one: format!("{select} WHERE arrival = ?1"),
            select_after: format!("{select} WHERE arrival > ?1 ORDER BY arrival"),
        }
    }
}

impl HistoryDatabase {
    pub(super) fn load_segments(&mut self) -> rusqlite::Result<()> {
        let mut statement = self.connection.prepare("SELECT first_arrival, opened_ms, closes_ms FROM segment")?;
        let segments = statement.query_map([], |row| {
            let first = unsigned(row, 0)?;
            Ok((first, SegmentTable::new(first, unsigned(row, 1)?, unsigned(row, 2)?)))
        })?;
        self.segments = segments.collect::<rusqlite::Result<_>>()?;
        self.segment_bytes = match self.segments.last_key_value() {
            Some((first, _)) => {
                let select = format!("SELECT coalesce(sum(length(json) + {ROW_BYTES}), 0) FROM event_{first}");
                self.connection.query_row(&select, [], |row| unsigned(row, 0))?
            }
            None => 0,
        };
        Ok(())
    }

    /// Begins a segment at `arrival`, unless the newest one can take another event.
    pub(super) fn rotate_segment(&mut self, arrival: u64, now_ms: u64) -> rusqlite::Result<()> {
        let is_open = self.segments.last_key_value().is_some_and(|(_, newest)| now_ms < newest.closes_ms);
        if is_open && self.segment_bytes < self.limits.segment_bytes() {
            return Ok(());
        }
        let closes_ms = now_ms + self.limits.segment_ms();
        if is_open {
            self.close_newest_segment(now_ms)?;
        }
        self.connection.execute(&format!("CREATE TABLE event_{arrival} {SEGMENT_COLUMNS}"), [])?;
        let insert = "INSERT INTO segment (first_arrival, opened_ms, closes_ms) VALUES (?1, ?2, ?3)";
        self.connection.execute(insert, [arrival, now_ms, closes_ms].map(u64::cast_signed))?;
        self.segments.insert(arrival, SegmentTable::new(arrival, now_ms, closes_ms));
        self.segment_bytes = 0;
        Ok(())
    }

    /// Sets the newest segment's closing time to now, or to its opening time if the clock has been set back.
    fn close_newest_segment(&mut self, now_ms: u64) -> rusqlite::Result<()> {
        let Some((first, newest)) = self.segments.iter_mut().next_back() else { return Ok(()) };
        newest.closes_ms = now_ms.max(newest.opened_ms);
        let update = "UPDATE segment SET closes_ms = ?2 WHERE first_arrival = ?1";
        self.connection.execute(update, [*first, newest.closes_ms].map(u64::cast_signed)).map(drop)
    }

    /// Returns whether the newest segment would stay open for too long, because the age limit has been lowered.
    fn closes_too_late(&self, now_ms: u64) -> bool {
        self.segments.last_key_value().is_some_and(|(_, newest)| {
            newest.closes_ms.saturating_sub(now_ms.max(newest.opened_ms)) > self.limits.segment_ms()
        })
    }

    /// Returns the size of the database file, and the bytes of it that are in use.
    pub(crate) fn size(&self) -> HistoryResult<(u64, u64)> {
        let pages = |pragma| self.connection.pragma_query_value(None, pragma, |row| unsigned(row, 0));
        let (all, free) = (pages("page_count")?, pages("freelist_count")?);
        Ok((all * PAGE_BYTES, all.saturating_sub(free) * PAGE_BYTES))
    }

    /// Returns the time of day at which the oldest segment stopped taking events, or will stop.
    pub(crate) fn oldest_ms(&self) -> Option<u64> {
        self.segments.first_key_value().map(|(_, oldest)| oldest.closes_ms)
    }

    /// Does the work that must keep pace with new events: enforces the limits, and updates the index.
    pub(crate) fn keep_up(&mut self, now_ms: u64) -> HistoryResult<()> {
        self.refresh()?;
        while self.must_index(INDEX_LAG) {
            self.write(Self::index_oldest)?;
        }
        if self.unchecked_bytes >= self.limits.segment_bytes() / 16 {
            self.enforce_limits(now_ms)?;
        }
        Ok(())
    }

    /// Drops the segments that are too old or do not fit.
    pub(crate) fn enforce_limits(&mut self, now_ms: u64) -> HistoryResult<()> {
        self.refresh()?;
        loop {
            let lag = INDEX_LAG.min((self.bounds.last - self.bounds.removed) / 8);
            while self.sweep(lag)? {}
            let is_expired =
                self.oldest_ms().is_some_and(|closed| closed.saturating_add(self.limits.age_ms()) <= now_ms);
            // The newest segment stays even if it does not fit, because it holds the events that were just accepted.
            if !is_expired && (self.segments.len() <= 1 || self.size()?.1 <= self.limits.used_bytes()) {
                break;
            }
            self.drop_oldest_segment()?;
        }
        while self.size()?.0 > self.limits.file_bytes() && self.vacuum(0)? {}
        self.unchecked_bytes = 0;
        if self.closes_too_late(now_ms) {
            self.write(|database| Ok(database.close_newest_segment(now_ms)?))?;
        }
        Ok(())
    }

    /// Does one step of the work that can wait until no events arrive. Returns whether there was any.
    pub(crate) fn tidy(&mut self) -> HistoryResult<bool> {
        self.refresh()?;
        if self.must_index(0) {
            return self.write(Self::index_oldest).map(|()| true);
        }
        Ok(self.sweep(0)? || self.vacuum(2 * self.limits.segment_bytes())?)
    }

    /// Shrinks the file if more than `kept_bytes` are free. Returns whether it did.
    pub(super) fn vacuum(&mut self, kept_bytes: u64) -> HistoryResult<bool> {
        let (before, used) = self.size()?;
        if before - used <= kept_bytes {
            return Ok(false);
        }
        self.write(|database| {
            let mut statement = database.connection.prepare(&format!("PRAGMA incremental_vacuum({VACUUM_PAGES})"))?;
            let mut steps = statement.query([])?;
            while steps.next()?.is_some() {}
            Ok(())
        })?;
        Ok(self.size()?.0 < before)
    }

    fn drop_oldest_segment(&mut self) -> HistoryResult<()> {
        let end = self.segments.keys().nth(1).map_or(self.bounds.last, |next| next - 1);
        while self.indexed_until() < end {
            self.free_log();
            self.write(Self::index_oldest)?;
        }
        self.free_log();
        self.has_remains = true;
        self.write(|database| {
            let Some((first, _)) = database.segments.pop_first() else { return Ok(()) };
            // Numbers without an event may follow the segment's last one. A cursor there has missed nothing.
            let select = format!("SELECT coalesce(max(arrival), 0) FROM event_{first}");
            let last = database.connection.query_row(&select, [], |row| unsigned(row, 0))?.min(end);
            database.connection.execute(&format!("DROP TABLE event_{first}"), [])?;
            database.connection.execute("DELETE FROM segment WHERE first_arrival = ?1", [first.cast_signed()])?;
            database.bounds.removed = database.bounds.removed.max(last);
            database.has_unsaved_bounds = true;
            Ok(())
        })
    }

    /// Deletes the outdated index entries of some sessions whose oldest is at least `lag` events behind the removed
    /// ones. Returns whether there were any.
    fn sweep(&mut self, lag: u64) -> HistoryResult<bool> {
        // Sweeping leaves a damaged, negative number as it is, so selecting it would never end.
        let select = "SELECT name FROM session WHERE first_arrival BETWEEN 0 AND ?1 ORDER BY first_arrival LIMIT ?2";
        let values = [self.bounds.removed.saturating_sub(lag).cast_signed(), SWEEP_SESSIONS];
        let names = collect_names(self.connection.prepare_cached(select)?.query(values)?)?;
        if names.is_empty() {
            return Ok(false);
        }
        self.free_log();
        self.has_remains = true;
        self.write(|database| names.iter().try_for_each(|name| database.sweep_session(name))).map(|()| true)
    }

    fn sweep_session(&mut self, name: &str) -> HistoryResult<()> {
        self.index_session(name)?;
        let Some(session) = self.session(name)? else { return Ok(()) };
        let id = session.id.cast_signed();
        let ((epoch, seq), is_unsequenced) = session.removed.unwrap_or_default();
        let delete = "DELETE FROM place WHERE session = ?1 AND (epoch, seq) <= (?2, ?3) AND arrival <= ?4";
        self.connection.prepare_cached(delete)?.execute([id, epoch, seq, self.bounds.removed.cast_signed()])?;
        if session.events == 0 {
            self.connection.prepare_cached("DELETE FROM session WHERE id = ?1")?.execute([id])?;
            return Ok(());
        }
        let update = "UPDATE session SET events = ?2, first_arrival = ?3, removed_epoch = ?4, removed_seq = ?5, \
                      removed_unsequenced = ?6 WHERE id = ?1";
        let (events, first) = (session.events.cast_signed(), session.first_arrival.cast_signed());
        self.connection.prepare_cached(update)?.execute(params![id, events, first, epoch, seq, is_unsequenced])?;
        Ok(())
    }

    /// Corrects a session's summary for the removed events that are still in its index.
    pub(super) fn without_removed(&self, mut session: StoredSession) -> rusqlite::Result<StoredSession> {
        static SELECT: LazyLock<String> = LazyLock::new(|| {
            format!("SELECT {} FROM place WHERE session = ?1 ORDER BY epoch, seq, arrival", EventPlace::COLUMNS)
        });
        if session.first_arrival > self.bounds.removed {
            return Ok(session);
        }
        let waiting = self.unindexed.get(&session.name).and_then(|open| open.waiting().first());
        session.first_arrival = waiting.map_or(u64::MAX, |place| place.arrival);
        let mut statement = self.connection.prepare_cached(&SELECT)?;
        for place in statement.query_map([session.id.cast_signed()], EventPlace::of_row)? {
            let place = place?;
            if place.arrival <= self.bounds.removed {
                session.events = session.events.saturating_sub(1);
                session.removed = session.removed.max(Some((place.placement, !place.is_sequenced)));
                continue;
            }
            session.first_arrival = session.first_arrival.min(place.arrival);
            if !session.is_disordered {
                break;
            }
        }
        if session.first_arrival == u64::MAX {
            session.events = 0;
        }
        Ok(session)
    }
}
