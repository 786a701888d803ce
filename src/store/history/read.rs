//! The queries of `history.db`. They return only events that retention has not removed.

use std::cmp::Reverse;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use rusqlite::{OptionalExtension, Rows, params};

use super::HistoryDatabase;
use super::checksum::{SegmentRow, StoredText};
use super::rows::{EventPlace, HistoryResult, Placement, StoredSession, unsigned};

/// The cache of names is emptied when it has this many.
const CACHED_NAMES_MAX: usize = 16 << 10;
/// Longer names are not cached.
const CACHED_NAME_BYTES_MAX: usize = 256;
/// A list of names ends early once they have this many bytes.
const LIST_BYTES: usize = 1 << 20;
/// Examining a session counts as this many bytes, so that a search ends after about 1,000 of them.
const SESSION_ROW_COST: usize = 1 << 10;

/// Session names, each with its last arrival number.
type RankedNames = Vec<(u64, Arc<str>)>;

/// The part of a session to read, by the [`EventPlace::key`] of its events.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PlaceOrder {
    /// The events above this key, or all, in ascending order.
    After(Option<(Placement, u64)>),
    /// The events below this key, or all, in descending order.
    Before(Option<(Placement, u64)>),
}

/// What a scan finds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ScannedEvent<'a> {
    /// An event of a wanted session, with the session's name.
    Wanted(&'a str, EventPlace, StoredText<'a>),
    /// An event that is erased or not wanted.
    Skipped { arrival: u64, bytes: usize },
    /// Events are damaged so badly that their sessions are unknown. The scan continues in any case.
    Missing,
}

/// Receives a row, or `None` where rows are missing. Returns whether to continue after a row.
type SegmentVisitor<'a> = dyn FnMut(Option<SegmentRow<'_>>) -> rusqlite::Result<bool> + 'a;

impl HistoryDatabase {
    /// Returns the summary of a session.
    pub(crate) fn session(&self, name: &str) -> HistoryResult<Option<StoredSession>> {
        let session = match self.unindexed.get(name) {
            Some(open) => Some(open.session().clone()),
            None => self.session_row(name)?,
        };
        Ok(session.map(|session| self.without_removed(session)).transpose()?)
    }

    /// Returns up to `count` session names in order, starting at `from`.
    pub(crate) fn names(&self, from: Bound<&str>, count: u32) -> HistoryResult<Vec<Arc<str>>> {
        let (select, from) = match from {
            Bound::Excluded(from) => ("SELECT name FROM session WHERE name > ?1 ORDER BY name LIMIT ?2", from),
            Bound::Included(from) => ("SELECT name FROM session WHERE name >= ?1 ORDER BY name LIMIT ?2", from),
            Bound::Unbounded => return self.names(Bound::Included(""), count),
        };
        let mut statement = self.connection.prepare_cached(select)?;
        Ok(collect_names(statement.query(params![from, count])?)?)
    }

    /// Lists up to `count` sessions by their last arrival number, highest first. They are those below `before` whose
    /// name `admits` accepts, and that may have an event with a `time` up to `until_ms`. If the search ends early
    /// because of its cost, also returns the number down to which the list is complete.
    pub(crate) fn latest_sessions(
        &self,
        before: u64,
        until_ms: i64,
        count: usize,
        admits: &mut dyn FnMut(&str) -> bool,
    ) -> HistoryResult<(RankedNames, Option<u64>)> {
        let select = "SELECT last_arrival, name, earliest_ms FROM session INDEXED BY session_by_last_arrival \
                      WHERE last_arrival < ?1 AND last_arrival > ?2 ORDER BY last_arrival DESC";
        let mut statement = self.connection.prepare_cached(select)?;
        let mut rows = statement.query([clamped(before), self.bounds.removed.cast_signed()])?;
        let (mut found, mut bytes, mut reached) = (Vec::new(), 0, None);
        while found.len() < count
            && reached.is_none()
            && let Some(row) = rows.next()?
        {
            let (arrival, name): (u64, Arc<str>) = (unsigned(row, 0)?, row.get(1)?);
            bytes += name.len() + SESSION_ROW_COST;
            reached = Some(arrival).filter(|_| bytes >= LIST_BYTES);
            if row.get::<_, i64>(2)? <= until_ms && !self.unindexed.contains_key(&name) && admits(&name) {
                found.push((arrival, name));
            }
        }
        let arrivals = reached.unwrap_or(1)..before;
        let open = self.unindexed.values().map(|open| open.session());
        let open = open.filter(|open| arrivals.contains(&open.last_arrival) && open.earliest_ms <= until_ms);
        found.extend(open.filter(|open| admits(&open.name)).map(|open| (open.last_arrival, Arc::clone(&open.name))));
        found.sort_unstable_by_key(|(arrival, _)| Reverse(*arrival));
        found.truncate(count);
        Ok((found, reached))
    }

    /// Returns the next `count` places of a session.
    pub(crate) fn places(
        &self,
        session: &StoredSession,
        order: PlaceOrder,
        count: u32,
    ) -> HistoryResult<Vec<EventPlace>> {
        static SELECT: LazyLock<[String; 2]> = LazyLock::new(|| {
            [(">", "ASC"), ("<", "DESC")].map(|(beyond, order)| {
                format!(
                    "SELECT {} FROM place WHERE session = ?1 AND (epoch, seq, arrival) {beyond} (?2, ?3, ?4) \
                     AND arrival > ?5 ORDER BY epoch {order}, seq {order}, arrival {order} LIMIT ?6",
                    EventPlace::COLUMNS
                )
            })
        });
        let (is_descending, from) = match order {
            PlaceOrder::After(key) => (false, key.unwrap_or(((i64::MIN, 0), 0))),
            PlaceOrder::Before(key) => (true, key.unwrap_or(((i64::MAX, i64::MAX), u64::MAX))),
        };
        let ((epoch, seq), arrival) = from;
        let (id, removed) = (session.id.cast_signed(), self.bounds.removed.cast_signed());
        let mut statement = self.connection.prepare_cached(&SELECT[usize::from(is_descending)])?;
        let values = [id, epoch, seq, clamped(arrival), removed, count.into()];
        let mut places = statement.query_map(values, EventPlace::of_row)?.collect::<rusqlite::Result<Vec<_>>>()?;
        let is_beyond = |place: &EventPlace| if is_descending { place.key() < from } else { place.key() > from };
        places.extend(self.waiting(session).iter().filter(|place| is_beyond(place)));
        places.sort_by_key(EventPlace::key);
        if is_descending {
            places.reverse();
        }
        places.truncate(count as usize);
        Ok(places)
    }

    /// Returns the first `count` places of a session with an arrival number in `(after, until]`, in order of arrival.
    /// This reads the session's index from its end back to `after`, or all of it if the session is disordered.
    pub(crate) fn places_arrived(
        &self,
        session: &StoredSession,
        (after, until): (u64, u64),
        count: u32,
    ) -> HistoryResult<Vec<EventPlace>> {
        static SELECT: LazyLock<String> = LazyLock::new(|| {
            let order = "epoch DESC, seq DESC, arrival DESC";
            format!("SELECT {} FROM place WHERE session = ?1 ORDER BY {order}", EventPlace::COLUMNS)
        });
        let mut statement = self.connection.prepare_cached(&SELECT)?;
        let mut places = Vec::new();
        for place in statement.query_map([session.id.cast_signed()], EventPlace::of_row)? {
            let place = place?;
            if place.arrival > after.max(self.bounds.removed) {
                places.extend(Some(place).filter(|place| place.arrival <= until));
            } else if !session.is_disordered {
                break;
            }
        }
        places.sort_unstable_by_key(|place| place.arrival);
        places.extend(self.waiting(session).iter().filter(|place| place.arrival > after && place.arrival <= until));
        places.truncate(count as usize);
        Ok(places)
    }

    fn waiting(&self, session: &StoredSession) -> &[EventPlace] {
        self.unindexed.get(&session.name).map_or(&[], |open| open.waiting())
    }

    /// Passes the JSON text of a session's event to `visit`.
    pub(crate) fn event<T>(
        &self,
        session: &StoredSession,
        place: EventPlace,
        visit: impl FnOnce(StoredText<'_>) -> T,
    ) -> HistoryResult<T> {
        let Some((_, segment)) = self.segments.range(..=place.arrival).next_back() else {
            return Ok(visit(self.noted(StoredText::Damaged)));
        };
        let mut statement = self.connection.prepare_cached(&segment.select_one)?;
        let mut rows = statement.query([place.arrival.cast_signed()])?;
        // The index has no checksum, so its entry must agree with the row.
        let is_expected = |row: &SegmentRow<'_>| row.head.session == session.id && row.head.place == place;
        let row = rows.next()?.and_then(SegmentRow::of_row).filter(is_expected);
        Ok(visit(self.noted(row.map_or(StoredText::Damaged, |row| row.text()))))
    }

    fn noted<'a>(&self, text: StoredText<'a>) -> StoredText<'a> {
        if matches!(text, StoredText::Damaged) {
            self.has_met_damage.set(true);
        }
        text
    }

    /// Returns whether a query has met a damaged event since the last call.
    pub(crate) fn take_damage(&mut self) -> bool {
        self.has_met_damage.take()
    }

    /// Visits the events with an arrival number in `(after, until]`, until `visit` returns false. `is_wanted` selects
    /// sessions by name. Returns whether all events were visited.
    pub(crate) fn scan(
        &self,
        (after, until): (u64, u64),
        is_wanted: &dyn Fn(&str) -> bool,
        visit: &mut dyn FnMut(ScannedEvent<'_>) -> bool,
    ) -> HistoryResult<bool> {
        Ok(self.scan_segments(after, until, &mut |row| {
            let Some(row) = row else {
                self.has_met_damage.set(true);
                return Ok(visit(ScannedEvent::Missing));
            };
            if !row.is_erased() {
                match self.name_of(row.head.session)? {
                    Some(name) if is_wanted(&name) => {
                        return Ok(visit(ScannedEvent::Wanted(&name, row.head.place, self.noted(row.text()))));
                    }
                    Some(_) => {}
                    None => {
                        self.has_met_damage.set(true);
                        visit(ScannedEvent::Missing);
                    }
                }
            }
            Ok(visit(ScannedEvent::Skipped { arrival: row.head.place.arrival, bytes: row.text_bytes() }))
        })?)
    }

    /// Visits the rows in `(after, until]`. A damaged arrival number must not end the scan, so only an intact row does.
    pub(super) fn scan_segments(
        &self,
        after: u64,
        until: u64,
        visit: &mut SegmentVisitor<'_>,
    ) -> rusqlite::Result<bool> {
        let mut done = after.max(self.bounds.removed);
        if done >= until {
            return Ok(true);
        }
        let first = self.segments.range(..=done).next_back().map_or(0, |(first, _)| *first);
        for (_, segment) in self.segments.range(first..) {
            let mut statement = self.connection.prepare_cached(&segment.select_after)?;
            let mut rows = statement.query([clamped(done)])?;
            while let Some(row) = rows.next()? {
                let Some(row) = SegmentRow::of_row(row).filter(|row| row.head.place.arrival > done) else { continue };
                let arrival = row.head.place.arrival;
                if arrival - done > row.head.distance {
                    visit(None)?;
                }
                if arrival <= until && !visit(Some(row))? {
                    return Ok(false);
                }
                if arrival >= until {
                    return Ok(true);
                }
                done = arrival;
            }
        }
        if self.last_stored > done {
            visit(None)?;
        }
        Ok(true)
    }

    pub(super) fn name_of(&self, id: u64) -> rusqlite::Result<Option<Arc<str>>> {
        let mut names = self.names.borrow_mut();
        if let Some(name) = names.get(&id) {
            return Ok(name.clone());
        }
        let mut statement = self.connection.prepare_cached("SELECT name FROM session WHERE id = ?1")?;
        let name: Option<Arc<str>> = statement.query_row([id.cast_signed()], |row| row.get(0)).optional()?;
        if names.len() >= CACHED_NAMES_MAX {
            names.clear();
        }
        if name.as_ref().is_none_or(|name| name.len() <= CACHED_NAME_BYTES_MAX) {
            names.insert(id, name.clone());
        }
        Ok(name)
    }
}

/// Reads rows that consist of a name, up to [`LIST_BYTES`].
pub(super) fn collect_names(mut rows: Rows<'_>) -> rusqlite::Result<Vec<Arc<str>>> {
    let (mut names, mut bytes) = (Vec::new(), 0);
    while bytes < LIST_BYTES
        && let Some(row) = rows.next()?
    {
        let name: Arc<str> = row.get(0)?;
        bytes += name.len();
        names.push(name);
    }
    Ok(names)
}

/// Converts a bound on arrival numbers, which may come from a client.
fn clamped(arrival: u64) -> i64 {
    i64::try_from(arrival).unwrap_or(i64::MAX)
}
