//! Opens, fills, scans and closes segments, and keeps the times from which they age.
//!
//! If a segment was opened in the future, the clock was wrong then or is wrong now. The segment then ages by the time
//! for which the relay runs. Restarts and jumps of the clock add nothing, because either can be a correction.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use rusqlite::{Connection, params};

use super::checksum::{ERASED_SUM, SegmentRow, SegmentRowHead, text_checksum};
use super::limits::{RetentionLimits, STEP_BYTES};
use super::rows::{
    HistoryResult, IncomingEvent, IndexEntry, RemovalCause, RemovedAmount, SessionRowId, clamp_to_i64, read_u64_column,
};
use super::schema::SEGMENT_COLUMNS;

/// The bytes that an event takes in its segment in addition to its JSON text.
pub(super) const ROW_BYTES: u64 = 48;
/// A restart loses at most this much of a segment's running time.
const UNSAVED_MS_MAX: u64 = 60_000;

/// A table of consecutive events, with its statements.
#[derive(Debug)]
pub(super) struct SegmentTable {
    /// The time of day at which the segment took its first event, or 0 for a segment of schema 1.
    opened_ms: u64,
    /// The time of day from which the segment takes no further event.
    closes_ms: u64,
    /// For how long the relay has run while `opened_ms` was in the future. The file's value can be lower.
    doubted_ms: u64,
    /// Set once the segment has expired.
    pub(super) removal_cause: Option<RemovalCause>,
    /// False for a segment of schema 2, which takes no further event.
    has_labels: bool,
    insert: String,
    pub(super) select_one: String,
    select_after: String,
}

impl SegmentTable {
    fn new(first: u64, opened_ms: u64, closes_ms: u64, has_labels: bool) -> Self {
        let added = label_and_outline_sql(has_labels);
        let select = format!("SELECT {}, {}, {added} FROM event_{first}", IndexEntry::COLUMNS, SegmentRow::COLUMNS);
        Self {
            opened_ms,
            closes_ms,
            doubted_ms: 0,
            removal_cause: None,
            has_labels,
            insert: format!(
                "INSERT INTO event_{first} VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13)"
            ),
            select_one: format!("{select} WHERE arrival = ?1"),
            select_after: format!("{select} WHERE arrival > ?1 ORDER BY arrival"),
        }
    }

    pub(super) fn label_and_outline_sql(&self) -> &'static str {
        label_and_outline_sql(self.has_labels)
    }

    /// Returns whether this segment may take the events of the next one, without either expiring much later or earlier.
    pub(super) fn can_merge_with_next(&self, next: &Self, limits: RetentionLimits) -> bool {
        let is_close =
            next.closes_ms.checked_sub(self.opened_ms).is_some_and(|span| span <= limits.segment_duration_ms());
        self.has_labels && self.removal_cause.is_none() && is_close
    }

    fn has_future_open_time(&self, now_ms: u64, limits: RetentionLimits) -> bool {
        self.opened_ms.saturating_sub(now_ms) > limits.segment_duration_ms()
    }

    /// Returns the age to which the age limit applies.
    pub(super) fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.closes_ms).max(self.doubted_ms)
    }

    /// Returns the age of the segment's first event, or a lower bound if the segment has not recorded it.
    pub(super) fn first_event_age_ms(&self, now_ms: u64) -> u64 {
        if self.opened_ms == 0 { self.age_ms(now_ms) } else { now_ms.saturating_sub(self.opened_ms) }
    }

    /// Returns the time of day at which the segment reaches the age `max_age_ms`.
    pub(super) fn aged_out_ms(&self, max_age_ms: u64) -> u64 {
        self.closes_ms.saturating_add(max_age_ms)
    }
}

/// Returns what to select for the columns that a segment of schema 2 lacks.
fn label_and_outline_sql(has_labels: bool) -> &'static str {
    if has_labels { "label, outline" } else { "0, 0" }
}

/// What [`Segments::scan_segments`] finds.
#[derive(Debug, Clone, Copy)]
pub(super) enum SegmentItem<'a> {
    Row(SegmentRow<'a>),
    /// The rows after the previous item, up to the arrival number `until`, are gone or have a damaged head.
    Missing {
        until: u64,
    },
}

impl SegmentItem<'_> {
    pub(super) fn last_arrival(&self) -> u64 {
        match self {
            Self::Row(row) => row.head.place.arrival,
            Self::Missing { until } => *until,
        }
    }
}

/// Receives the items of a scan. `Break` takes effect only for a [`SegmentItem::Row`].
type SegmentVisitor<'a> = dyn FnMut(SegmentItem<'_>) -> rusqlite::Result<ControlFlow<()>> + 'a;

/// A new value of [`SegmentTable::doubted_ms`] that must be written to the file.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnsavedAge {
    first_arrival: u64,
    doubted_ms: u64,
}

/// All segments of the file.
#[derive(Debug, Default)]
pub(super) struct Segments {
    /// The segments by their lowest possible arrival number.
    tables: BTreeMap<u64, SegmentTable>,
    /// The bytes in the newest segment.
    newest_bytes: u64,
    /// The arrival number of the last event that was stored, or 0.
    last_stored: u64,
}

impl Segments {
    pub(super) fn load(connection: &Connection, last_stored: u64) -> rusqlite::Result<Self> {
        let select = "SELECT first_arrival, opened_ms, closes_ms, doubted_ms, removal_cause FROM segment";
        let mut statement = connection.prepare(select)?;
        let segments = statement.query_map([], |row| {
            let first = read_u64_column(row, 0)?;
            let has_labels = connection.column_exists(None, format!("event_{first}").as_str(), "label")?;
            let mut segment = SegmentTable::new(first, read_u64_column(row, 1)?, read_u64_column(row, 2)?, has_labels);
            segment.doubted_ms = row.get::<_, i64>(3)?.try_into().unwrap_or(0);
            let cause =
                |number| if number == RemovalCause::Age as i64 { RemovalCause::Age } else { RemovalCause::Size };
            segment.removal_cause = row.get::<_, Option<i64>>(4)?.map(cause);
            Ok((first, segment))
        })?;
        let tables: BTreeMap<_, _> = segments.collect::<rusqlite::Result<_>>()?;

        let newest_bytes = match tables.last_key_value() {
            Some((first, _)) => {
                let select = format!("SELECT coalesce(sum(length(json) + {ROW_BYTES}), 0) FROM event_{first}");
                connection.query_row(&select, [], |row| read_u64_column(row, 0))?
            }
            None => 0,
        };
        Ok(Self { tables, newest_bytes, last_stored })
    }

    pub(super) fn tables(&self) -> &BTreeMap<u64, SegmentTable> {
        &self.tables
    }

    pub(super) fn retained_segments(&self) -> impl Iterator<Item = (&u64, &SegmentTable)> {
        self.tables.iter().filter(|(_, segment)| segment.removal_cause.is_none())
    }

    pub(super) fn newest_bytes(&self) -> u64 {
        self.newest_bytes
    }

    pub(super) fn last_stored(&self) -> u64 {
        self.last_stored
    }

    pub(super) fn raise_last_stored_to(&mut self, arrival: u64) {
        self.last_stored = self.last_stored.max(arrival);
    }

    /// Appends an event's row to the segment that [`Segments::rotate_segment`] has opened.
    pub(super) fn insert_event(
        &mut self,
        connection: &Connection,
        session: SessionRowId,
        place: IndexEntry,
        event: &IncomingEvent<'_>,
    ) -> rusqlite::Result<()> {
        let Some(segment) = self.tables.values().next_back() else { unreachable!("a segment has just been opened") };
        let IndexEntry { placement: (epoch, seq), arrival, is_sequenced, identity, time_ms, label } = place;
        let IncomingEvent { outline, json, .. } = *event;

        let head = SegmentRowHead { session, place, distance: arrival.wrapping_sub(self.last_stored), outline };
        let [number, distance] = [arrival, head.distance].map(u64::cast_signed);
        let head_sum = head.checksum();
        let text_sum = text_checksum(json);
        let values = params![
            number,
            session,
            epoch,
            seq,
            is_sequenced,
            identity,
            time_ms,
            distance,
            label,
            outline,
            head_sum,
            text_sum,
            json
        ];
        connection.prepare_cached(&segment.insert)?.execute(values)?;

        self.last_stored = arrival;
        self.newest_bytes += ROW_BYTES + json.len() as u64;
        Ok(())
    }

    /// Visits the rows in `(done, until]`. A damaged arrival number must not end the scan, so only an intact row does.
    ///
    /// A jump in the arrival numbers is no evidence of a loss, because a duplicate takes a number but gets no row. Each
    /// row therefore stores its distance from the row that was stored before it. If row 9 follows row 5 with the
    /// distance 4, nothing is missing. With the distance 2, a row 7 existed, and rows are missing up to 7.
    pub(super) fn scan_segments(
        &self,
        connection: &Connection,
        mut done: u64,
        until: u64,
        visit: &mut SegmentVisitor<'_>,
    ) -> rusqlite::Result<()> {
        let first = self.tables.range(..=done).next_back().map_or(0, |(first, _)| *first);
        for (_, segment) in self.tables.range(first..) {
            let mut statement = connection.prepare_cached(&segment.select_after)?;
            let mut rows = statement.query([clamp_to_i64(done)])?;
            while let Some(row) = rows.next()? {
                let Some(row) = SegmentRow::from_row(row).filter(|row| row.head.place.arrival > done) else { continue };
                let arrival = row.head.place.arrival;
                let is_predecessor_missing = arrival - done > row.head.distance;
                if is_predecessor_missing {
                    _ = visit(SegmentItem::Missing { until: until.min(arrival - row.head.distance) })?;
                }
                if arrival > until || visit(SegmentItem::Row(row))?.is_break() || arrival == until {
                    return Ok(());
                }
                done = arrival;
            }
        }

        // No later row can show that the newest rows are missing.
        if self.last_stored > done {
            _ = visit(SegmentItem::Missing { until: until.min(self.last_stored) })?;
        }
        Ok(())
    }

    /// Returns the latest time up to `now_ms` that a starting relay can trust: `margin_ms` after the newest segment.
    /// A segment does not count if the same wrong clock may have opened it: if it is younger than `margin_ms`, or has
    /// been in the future.
    pub(super) fn time_confirmed_by_events(&self, now_ms: u64, margin_ms: u64) -> u64 {
        let counts =
            |segment: &&SegmentTable| segment.doubted_ms == 0 && now_ms.saturating_sub(segment.opened_ms) >= margin_ms;
        let newest = self.tables.values().rfind(counts).or_else(|| self.tables.values().next());

        newest.map_or(now_ms, |segment| segment.closes_ms.saturating_add(margin_ms).min(now_ms))
    }

    /// Begins a segment at `arrival`, unless the newest one can take another event.
    pub(super) fn rotate_segment(
        &mut self,
        connection: &Connection,
        limits: RetentionLimits,
        arrival: u64,
        now_ms: u64,
    ) -> rusqlite::Result<()> {
        let newest = self.tables.values().next_back();
        let open = newest.filter(|newest| now_ms < newest.closes_ms && !newest.has_future_open_time(now_ms, limits));
        let is_usable =
            open.is_some_and(|open| open.has_labels && open.doubted_ms == 0 && open.removal_cause.is_none());
        if is_usable && self.newest_bytes < limits.target_segment_bytes() {
            return Ok(());
        }

        let closes_ms = now_ms + limits.segment_duration_ms();
        if open.is_some() {
            self.close_newest_segment(connection, now_ms)?;
        }

        connection.execute(&format!("CREATE TABLE event_{arrival} {SEGMENT_COLUMNS}"), [])?;
        let insert = "INSERT INTO segment (first_arrival, opened_ms, closes_ms) VALUES (?1, ?2, ?3)";
        connection.execute(insert, [arrival, now_ms, closes_ms].map(u64::cast_signed))?;
        self.tables.insert(arrival, SegmentTable::new(arrival, now_ms, closes_ms, true));
        self.newest_bytes = 0;
        Ok(())
    }

    /// Sets the newest segment's closing time to now, or to its opening time if the clock has been set back.
    fn close_newest_segment(&mut self, connection: &Connection, now_ms: u64) -> rusqlite::Result<()> {
        let Some((first, newest)) = self.tables.iter_mut().next_back() else { return Ok(()) };
        newest.closes_ms = now_ms.max(newest.opened_ms);
        let update = "UPDATE segment SET closes_ms = ?2 WHERE first_arrival = ?1";
        connection.execute(update, [*first, newest.closes_ms].map(u64::cast_signed)).map(drop)
    }

    /// Forgets a segment whose table is gone. The segment `merged_into` has taken the events that remain.
    pub(super) fn remove_segment(
        &mut self,
        connection: &Connection,
        first: u64,
        merged_into: Option<u64>,
    ) -> rusqlite::Result<()> {
        let removed = self.tables.remove(&first);
        if let Some((removed, target)) = removed.zip(merged_into)
            && let Some(segment) = self.tables.get_mut(&target)
        {
            segment.closes_ms = segment.closes_ms.max(removed.closes_ms);
            let update = "UPDATE segment SET closes_ms = ?2 WHERE first_arrival = ?1";
            connection.execute(update, [target, segment.closes_ms].map(u64::cast_signed))?;
        }
        connection.execute("DELETE FROM segment WHERE first_arrival = ?1", [first.cast_signed()]).map(drop)
    }

    /// Records that a segment's table has been replaced by a copy, which has all columns.
    pub(super) fn on_segment_copied(&mut self, first: u64) {
        if let Some(segment) = self.tables.get_mut(&first) {
            let copy = SegmentTable::new(first, segment.opened_ms, segment.closes_ms, true);
            *segment = SegmentTable { doubted_ms: segment.doubted_ms, ..copy };
        }
    }

    /// Returns whether the newest segment would stay open for too long, because the age limit has been lowered.
    pub(super) fn is_segment_open_too_long(&self, limits: RetentionLimits, now_ms: u64) -> bool {
        self.tables.last_key_value().is_some_and(|(_, newest)| {
            newest.closes_ms.saturating_sub(now_ms.max(newest.opened_ms)) > limits.segment_duration_ms()
        })
    }

    pub(super) fn warn_of_future_segments(&self, limits: RetentionLimits, now_ms: u64) {
        if self.tables.values().any(|own| own.has_future_open_time(now_ms, limits)) {
            tracing::warn!(
                "the history has events that were stored in the future, so the clock was wrong then or is wrong now; \
                 they and all later events age only while the relay runs, until the clock reaches them or they expire"
            );
        }
    }

    /// Ages the segments that were opened in the future. Returns the ages that must be saved.
    pub(super) fn age_future_segments(
        &mut self,
        limits: RetentionLimits,
        now_ms: u64,
        step_ms: u64,
    ) -> Vec<UnsavedAge> {
        let interval_ms = limits.segment_duration_ms().min(UNSAVED_MS_MAX);
        let mut changed = Vec::new();
        for (first, segment) in self.tables.iter_mut().filter(|(_, own)| own.has_future_open_time(now_ms, limits)) {
            // The first doubt is saved at once, so that the next start does not trust the segment's time.
            let is_first_doubt = segment.doubted_ms == 0;
            segment.doubted_ms = (segment.doubted_ms + step_ms).max(1);
            let has_crossed_interval = segment.doubted_ms % interval_ms < step_ms;
            if is_first_doubt || has_crossed_interval {
                changed.push(UnsavedAge { first_arrival: *first, doubted_ms: segment.doubted_ms });
            }
        }
        changed
    }

    /// Saves the result of [`Segments::age_future_segments`], and applies a lowered age limit to the newest segment.
    pub(super) fn save_times(
        &mut self,
        connection: &Connection,
        limits: RetentionLimits,
        changed: Vec<UnsavedAge>,
        now_ms: u64,
    ) -> HistoryResult<()> {
        for UnsavedAge { first_arrival, doubted_ms } in changed {
            let update = "UPDATE segment SET doubted_ms = ?2 WHERE first_arrival = ?1";
            connection.execute(update, [first_arrival, doubted_ms].map(u64::cast_signed))?;
        }
        if self.is_segment_open_too_long(limits, now_ms) {
            self.close_newest_segment(connection, now_ms)?;
        }
        Ok(())
    }

    /// Marks the segments up to the one that begins at `last` as expired.
    pub(super) fn mark_expired(
        &mut self,
        connection: &Connection,
        last: u64,
        cause: RemovalCause,
    ) -> rusqlite::Result<()> {
        let update = "UPDATE segment SET removal_cause = ?2 WHERE first_arrival <= ?1 AND removal_cause IS NULL";
        connection.execute(update, params![last.cast_signed(), cause as u8])?;
        for (_, segment) in self.tables.range_mut(..=last) {
            segment.removal_cause.get_or_insert(cause);
        }
        Ok(())
    }

    pub(super) fn on_segment_dropped(&mut self, first: u64) {
        self.tables.remove(&first);
    }
}

/// A row of a segment's table, read without checking its checksums.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowToRemove {
    /// The column `arrival` as SQLite sorts it. In a damaged row, it can have any value, even a negative one.
    pub(super) row_id: i64,
    /// Zero for an erased event, which its erasure has already counted.
    pub(super) amount: RemovedAmount,
}

/// Returns one step's worth of a table's rows, from the row id `start` on.
pub(super) fn next_rows_to_remove(
    connection: &Connection,
    table: &str,
    start: i64,
) -> rusqlite::Result<Vec<RowToRemove>> {
    let select =
        format!("SELECT arrival, length(json), text_sum IS ?2 FROM {table} WHERE arrival >= ?1 ORDER BY arrival");
    let mut statement = connection.prepare_cached(&select)?;
    let mut rows = statement.query(params![start, ERASED_SUM])?;
    let mut found = Vec::new();
    let mut total = 0;
    while total < STEP_BYTES
        && let Some(row) = rows.next()?
    {
        let bytes = read_u64_column(row, 1).unwrap_or(0);
        let is_erased = row.get(2)?;
        let amount = if is_erased { RemovedAmount::default() } else { RemovedAmount { events: 1, bytes } };
        found.push(RowToRemove { row_id: row.get(0)?, amount });
        total += ROW_BYTES + bytes;
    }
    Ok(found)
}
