//! Maintains the index of each session's events.
//!
//! A session's newest entries wait in an [`UnindexedSession`], until the oldest of them is [`INDEX_LAG`] events behind.
//! They are then written together, so that the pages of a session's index are rewritten once for many events.
//!
//! Invariant: a session's row counts exactly its entries in `place`, which are its events up to `last_arrival`.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, LazyLock};

use rusqlite::{Connection, OptionalExtension, params};

use super::HistoryDatabase;
use super::rows::{EventPlace, HistoryResult, IncomingEvent, NO_PLACEMENT, StoredSession, unsigned};
use super::schema::corruption;

/// The most events that startup must read again after a crash.
pub(super) const INDEX_LAG: u64 = if cfg!(test) { 24 } else { 128 << 10 };
/// Nor does startup read more than this many full segments, however large the events are.
const SEGMENT_LAG: usize = 4;
/// A session is indexed at once when it has this many waiting entries, because reads search them one by one.
const WAITING_MAX: usize = if cfg!(test) { 6 } else { 1024 };
/// Sessions are indexed early while their names take more bytes than this.
const NAME_BYTES_MAX: usize = 2 << 20;
/// The entries that one commit writes, so that it delays publishers by only a few milliseconds.
const STEP_ENTRIES: usize = if cfg!(test) { 4 } else { 2048 };
/// Writing a session's row costs about as much as this many entries.
const SESSION_COST: usize = 8;
/// An event is compared with at least this many of its session's latest events, whatever their positions.
const RECENT_MIN: i64 = 32;
const RECENT_MAX: usize = 256;

/// A session whose newest events are not in `place` yet.
#[derive(Debug)]
pub(super) struct UnindexedSession {
    /// The summary, including `waiting`.
    session: StoredSession,
    waiting: Vec<EventPlace>,
    /// The identities of the session's latest events, oldest first.
    recent: VecDeque<i64>,
    /// The session's key in the queue.
    queued_at: u64,
}

impl UnindexedSession {
    pub(super) fn session(&self) -> &StoredSession {
        &self.session
    }

    pub(super) fn waiting(&self) -> &[EventPlace] {
        &self.waiting
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    /// Adds an entry. Returns whether it sorts after all earlier ones and repeats no position.
    pub(super) fn add(&mut self, place: EventPlace) -> bool {
        let session = &mut self.session;
        let is_in_order = !place.is_sequenced || place.placement > session.highest;
        if place.is_sequenced && (session.lowest == NO_PLACEMENT || place.placement < session.lowest) {
            session.lowest = place.placement;
        }
        session.highest = session.highest.max(place.placement);
        session.is_disordered |= !is_in_order;
        session.events += 1;
        session.last_arrival = place.arrival;
        session.earliest_ms = session.earliest_ms.min(place.time_ms);
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(place.identity);
        self.waiting.push(place);
        is_in_order
    }
}

/// Returns whether the event is among its session's latest, or is stored at the same position.
pub(super) fn is_duplicate(
    connection: &Connection,
    open: &UnindexedSession,
    event: &IncomingEvent<'_>,
    removed_until: u64,
) -> rusqlite::Result<bool> {
    if open.recent.contains(&event.identity) {
        return Ok(true);
    }
    let Some((epoch, seq)) = event.position.filter(|position| *position <= open.session.highest) else {
        return Ok(false);
    };
    if open.waiting.iter().any(|place| place.identity == event.identity) {
        return Ok(true);
    }
    // The limit bounds the work for a publisher that gives all its events one position.
    let select = "SELECT 1 FROM (SELECT identity FROM place WHERE session = ?1 AND epoch = ?2 AND seq = ?3 \
                  AND arrival > ?4 ORDER BY arrival DESC LIMIT 1024) WHERE identity = ?5";
    let values = [open.session.id.cast_signed(), epoch, seq, removed_until.cast_signed(), event.identity];
    connection.prepare_cached(select)?.exists(values)
}

impl HistoryDatabase {
    /// Returns a session's row, which does not include its waiting entries.
    pub(super) fn session_row(&self, name: &str) -> rusqlite::Result<Option<StoredSession>> {
        static SELECT: LazyLock<String> =
            LazyLock::new(|| format!("SELECT {} FROM session WHERE name = ?1", StoredSession::COLUMNS));
        self.connection.prepare_cached(&SELECT)?.query_row([name], StoredSession::of_row).optional()
    }

    /// Makes an event's session ready for new entries, and creates it if it is new.
    pub(super) fn open_session(&mut self, event: &IncomingEvent<'_>, arrival: u64) -> rusqlite::Result<()> {
        if let Some(session) = self.session_row(event.session)? {
            return self.enqueue(session, arrival);
        }
        let insert = "INSERT INTO session VALUES (?1, ?2, ?3, 0, ?1, 0, ?4, -1, -1, -1, -1, NULL, NULL, NULL, 0)";
        let values = params![arrival.cast_signed(), event.session, event.agent.cast_signed(), event.time_ms];
        self.connection.prepare_cached(insert)?.execute(values)?;
        let session = StoredSession {
            id: arrival,
            name: event.session.into(),
            agent: event.agent,
            events: 0,
            first_arrival: arrival,
            last_arrival: 0,
            earliest_ms: event.time_ms,
            lowest: NO_PLACEMENT,
            highest: NO_PLACEMENT,
            removed: None,
            is_disordered: false,
        };
        self.enqueue(session, arrival)
    }

    fn enqueue(&mut self, session: StoredSession, queued_at: u64) -> rusqlite::Result<()> {
        let mut recent = VecDeque::new();
        if session.events > 0 {
            let select = "SELECT identity, arrival FROM place WHERE session = ?1 \
                          ORDER BY epoch DESC, seq DESC, arrival DESC LIMIT ?2";
            let mut statement = self.connection.prepare_cached(select)?;
            let mut rows = statement.query([session.id.cast_signed(), RECENT_MIN])?;
            while let Some(row) = rows.next()? {
                if unsigned(row, 1)? > self.bounds.removed {
                    recent.push_front(row.get(0)?);
                }
            }
        }
        let name = Arc::clone(&session.name);
        self.unindexed_name_bytes += name.len();
        self.index_queue.insert(queued_at, Arc::clone(&name));
        self.unindexed.insert(name, UnindexedSession { session, waiting: Vec::new(), recent, queued_at });
        Ok(())
    }

    /// Returns an arrival number up to which every event is in `place`.
    pub(super) fn indexed_until(&self) -> u64 {
        self.index_queue.first_key_value().map_or(self.bounds.last, |(queued_at, _)| queued_at - 1)
    }

    /// Returns whether entries have waited for more than `lag` events or [`SEGMENT_LAG`] segments, or take too much
    /// memory.
    pub(super) fn must_index(&self, lag: u64) -> bool {
        let is_far_behind =
            self.segments.keys().nth_back(SEGMENT_LAG).is_some_and(|first| self.indexed_until() + 1 < *first);
        is_far_behind || self.bounds.last - self.indexed_until() > lag || self.unindexed_name_bytes > NAME_BYTES_MAX
    }

    /// Writes the entries of some of the sessions that have waited longest.
    pub(super) fn index_oldest(&mut self) -> HistoryResult<()> {
        let mut cost = 0;
        while cost < STEP_ENTRIES
            && let Some(name) = self.index_queue.values().next().cloned()
        {
            cost += SESSION_COST + self.index_session(&name)?;
        }
        Ok(())
    }

    /// Writes a session's waiting entries, if it has any. Returns their number.
    pub(super) fn index_session(&mut self, name: &str) -> rusqlite::Result<usize> {
        let Some(UnindexedSession { session, waiting, queued_at, .. }) = self.unindexed.remove(name) else {
            return Ok(0);
        };
        self.index_queue.remove(&queued_at);
        self.unindexed_name_bytes -= name.len();
        self.has_unsaved_bounds = true;
        let id = session.id.cast_signed();
        let mut insert = self.connection.prepare_cached("INSERT INTO place VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)")?;
        for EventPlace { placement: (epoch, seq), arrival, is_sequenced, identity, time_ms } in &waiting {
            insert.execute(params![id, epoch, seq, arrival.cast_signed(), is_sequenced, identity, time_ms])?;
        }
        let update = "UPDATE session SET events = ?2, last_arrival = ?3, earliest_ms = ?4, lowest_epoch = ?5, \
                      lowest_seq = ?6, highest_epoch = ?7, highest_seq = ?8, is_disordered = ?9 WHERE id = ?1";
        let StoredSession { events, last_arrival, earliest_ms, lowest, highest, is_disordered, .. } = session;
        let (events, last) = (events.cast_signed(), last_arrival.cast_signed());
        let values = params![id, events, last, earliest_ms, lowest.0, lowest.1, highest.0, highest.1, is_disordered];
        self.connection.prepare_cached(update)?.execute(values)?;
        Ok(waiting.len())
    }

    /// Rebuilds the waiting entries from the events after `indexed_until`.
    pub(super) fn load_unindexed(&mut self, indexed_until: u64) -> rusqlite::Result<()> {
        self.unindexed.clear();
        self.index_queue.clear();
        self.unindexed_name_bytes = 0;
        let mut newest = Vec::new();
        self.scan_segments(indexed_until, u64::MAX, &mut |row| {
            // Without its session and position, an event's loss could not be reported to those who resume by position.
            let row = row.ok_or_else(|| corruption("one of the newest events is missing or unreadable"))?;
            newest.push((row.head.session, row.head.place));
            Ok(true)
        })?;
        let mut rows: HashMap<u64, Option<StoredSession>> = HashMap::new();
        for (id, place) in newest {
            self.bounds.last = self.bounds.last.max(place.arrival);
            self.last_stored = self.last_stored.max(place.arrival);
            if let Entry::Vacant(vacant) = rows.entry(id) {
                vacant.insert(self.name_of(id)?.map(|name| self.session_row(&name)).transpose()?.flatten());
            }
            let Some(Some(row)) = rows.get(&id) else { continue };
            if place.arrival <= row.last_arrival {
                continue;
            }
            if !self.unindexed.contains_key(&row.name) {
                self.enqueue(row.clone(), place.arrival)?;
            }
            if self.unindexed.get_mut(&row.name).is_some_and(|open| !open.add(place)) {
                self.bounds.disordered = self.bounds.disordered.max(place.arrival);
            }
        }
        Ok(())
    }
}
