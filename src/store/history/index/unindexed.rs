//! Maintains the index of each session's events.
//!
//! A session's newest entries wait in an [`UnindexedSession`], until the oldest of them is [`INDEX_LAG`] events behind.
//! They are then written together, so that the pages of a session's index are rewritten once for many events.
//!
//! Invariant: a session's row counts exactly the entries in its blocks, which are its events up to `last_arrival`.
//!
//! After a crash, the invariant shows which entries were lost with the memory. Suppose session A was written with the
//! events 1 and 3, while event 2 of session B still waited. The file's `indexed_until` is then 1, so startup reads 2
//! and 3 again. It queues 2, and leaves out 3 because A's row already ends there.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use rusqlite::Connection;

use super::EventIndex;
use super::sessions::{session_row, update_session_row_after_append};
use super::zones::Zone;
use crate::store::history::arrival_chunks::ChunkEntry;
use crate::store::history::event_digest::EventDigest;
use crate::store::history::rows::{
    HistoryResult, IncomingEvent, IndexEntry, IndexKey, NO_PLACEMENT, ScanOrder, SessionRowId, SortPosition,
    StoredSession,
};
use crate::store::history::schema::corruption_error;
use crate::store::history::segments::SegmentItem;

/// The most events that startup must read again after a crash.
pub(crate) const INDEX_LAG: u64 = if cfg!(test) { 24 } else { 128 << 10 };
/// Nor does startup read more than this many full segments, however large the events are.
const SEGMENT_LAG: usize = 4;
/// A session is indexed at once when it has this many waiting entries, because reads search them one by one.
const WAITING_MAX: usize = if cfg!(test) { 6 } else { 960 };
/// Sessions are indexed early while they take more bytes than this without their waiting entries.
const OPEN_BYTES_MAX: usize = 32 << 20;
/// The bytes of an [`UnindexedSession`] in addition to its name and its lists.
const OPEN_SESSION_BYTES: usize = 400;
/// The entries that one commit writes, so that it delays publishers by only a few milliseconds.
const STEP_ENTRIES: usize = if cfg!(test) { 4 } else { 16 << 10 };
/// Writing a session's row costs about as much as this many entries.
const SESSION_COST: usize = 128;
/// An event is compared with at least this many of its session's latest events, whatever their positions.
const RECENT_MIN: usize = 32;
const RECENT_MAX: usize = 256;
/// An event is compared with at most this many at its position, in case a publisher gives all its events one position.
const SAME_POSITION_MAX: usize = 1024;

/// A session whose newest events are not in a block yet.
#[derive(Debug)]
pub(super) struct UnindexedSession {
    /// The summary, including `waiting`.
    session: StoredSession,
    waiting: Vec<IndexEntry>,
    /// The identities of the latest events in the session's blocks.
    recent: Box<[i64]>,
    /// The session's key in the queue.
    queued_at: u64,
    /// What the session counts towards [`OPEN_BYTES_MAX`].
    bytes: usize,
}

impl UnindexedSession {
    pub(super) fn session(&self) -> &StoredSession {
        &self.session
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    /// Adds an entry. Returns whether it sorts after all earlier ones and repeats no position.
    pub(super) fn add(&mut self, place: IndexEntry) -> bool {
        let session = &mut self.session;
        let is_in_order = !place.is_sequenced || place.placement > session.highest;
        if place.is_sequenced && (session.lowest == NO_PLACEMENT || place.placement < session.lowest) {
            session.lowest = place.placement;
        }
        session.highest = session.highest.max(place.placement);
        session.is_disordered |= !is_in_order;
        session.digest.add_event(place.arrival, place.time_ms, place.label);
        self.waiting.push(place);
        is_in_order
    }
}

impl EventIndex {
    /// Returns whether no entries wait in memory.
    pub(crate) fn is_fully_written(&self) -> bool {
        self.unindexed.is_empty()
    }

    pub(crate) fn has_waiting_entries(&self, session: &StoredSession) -> bool {
        self.unindexed.contains_key(&session.name)
    }

    pub(super) fn unindexed_entries(&self, session: &StoredSession) -> &[IndexEntry] {
        self.unindexed.get(&session.name).map_or(&[], |open| &open.waiting)
    }

    /// Returns whether an event is among the latest of its open session, or is stored at the same position.
    pub(super) fn is_duplicate(&self, connection: &Connection, event: &IncomingEvent<'_>) -> rusqlite::Result<bool> {
        let Some(open) = self.unindexed.get(event.session) else { return Ok(false) };
        let is_same = |own: &IndexEntry| own.identity == event.identity && own.arrival > self.bounds.removed;
        if open.waiting.iter().rev().take(RECENT_MAX).any(is_same) {
            return Ok(true);
        }

        if open.recent.contains(&event.identity) {
            // `recent` has no arrival numbers, so only the blocks show whether the earlier copy is still retained.
            let may_have_expired = open.session.digest.first_arrival() <= self.bounds.removed;
            if !may_have_expired || self.recent_event_identities(connection, &open.session)?.contains(&event.identity) {
                return Ok(true);
            }
        }

        match event.position {
            Some(position) if position <= open.session.highest => {
                self.is_waiting_or_stored_at(connection, open, position, is_same)
            }
            _ => Ok(false),
        }
    }

    /// Returns whether `is_same` accepts any waiting entry of a session, or an entry at `position` in its blocks.
    fn is_waiting_or_stored_at(
        &self,
        connection: &Connection,
        open: &UnindexedSession,
        position: SortPosition,
        is_same: impl Fn(&IndexEntry) -> bool,
    ) -> rusqlite::Result<bool> {
        let mut is_found = open.waiting.iter().any(&is_same);
        let mut compared = 0;

        let blocks = self.blocks(connection);
        let newest_first = ScanOrder::Before(Some(IndexKey { placement: position, arrival: u64::MAX }));
        _ = blocks.visit_index_blocks(open.session.id, newest_first, &mut |block| {
            if is_found || block.last.placement < position {
                return Ok(Break(()));
            }
            for place in blocks.block_entries(&block)?.iter().filter(|place| place.placement == position) {
                is_found |= is_same(place);
                compared += 1;
            }
            Ok(if compared < SAME_POSITION_MAX { Continue(()) } else { Break(()) })
        })?;
        Ok(is_found)
    }

    /// Makes an event's session ready for new entries, and creates it if it is new.
    pub(super) fn prepare_session_for_append(
        &mut self,
        connection: &Connection,
        event: &IncomingEvent<'_>,
        arrival: u64,
    ) -> rusqlite::Result<()> {
        // One commit can open many sessions, each with the counts of many labels.
        while self.open_bytes > OPEN_BYTES_MAX + OPEN_BYTES_MAX / 16
            && let Some(oldest) = self.index_queue.values().next().cloned()
        {
            self.index_session(connection, &oldest)?;
        }
        if let Some(session) = session_row(connection, event.session)? {
            return self.enqueue_for_indexing(connection, session, arrival);
        }
        let session = self.begin_session(connection, event, arrival)?;
        self.enqueue_for_indexing(connection, session, arrival)
    }

    /// Returns the identities of the latest retained events in a session's blocks.
    fn recent_event_identities(
        &self,
        connection: &Connection,
        session: &StoredSession,
    ) -> rusqlite::Result<Box<[i64]>> {
        let mut recent = Vec::with_capacity(RECENT_MIN);
        let removed = self.bounds.removed;
        if session.last_arrival() > removed {
            _ = self.blocks(connection).visit_index_blocks(session.id, ScanOrder::Before(None), &mut |block| {
                if block.digest.last_arrival() <= removed {
                    // In an ordered session, all earlier blocks have expired too.
                    return Ok(if session.is_disordered { Continue(()) } else { Break(()) });
                }
                let retained = self
                    .blocks(connection)
                    .block_entries(&block)?
                    .into_iter()
                    .rev()
                    .filter(|place| place.arrival > removed);
                recent.extend(retained.take(RECENT_MIN - recent.len()).map(|place| place.identity));
                Ok(if recent.len() < RECENT_MIN { Continue(()) } else { Break(()) })
            })?;
        }
        Ok(recent[..].into())
    }

    fn enqueue_for_indexing(
        &mut self,
        connection: &Connection,
        session: StoredSession,
        queued_at: u64,
    ) -> rusqlite::Result<()> {
        let recent = self.recent_event_identities(connection, &session)?;
        let name = Arc::clone(&session.name);
        let bytes =
            OPEN_SESSION_BYTES + name.len() + size_of_val(session.digest.label_counts()) + size_of_val(&*recent);
        self.open_bytes += bytes;
        self.index_queue.insert(queued_at, Arc::clone(&name));
        self.unindexed.insert(name, UnindexedSession { session, waiting: Vec::new(), recent, queued_at, bytes });
        Ok(())
    }

    /// Returns an arrival number up to which every event is in a block or waits for one.
    fn last_indexed_or_queued_arrival(&self) -> u64 {
        self.migrated_until.unwrap_or(self.bounds.last)
    }

    /// Returns an arrival number up to which every event is in a block.
    pub(crate) fn last_indexed_arrival(&self) -> u64 {
        self.index_queue.first_key_value().map_or(self.last_indexed_or_queued_arrival(), |(queued_at, _)| queued_at - 1)
    }

    /// Returns whether entries have waited for more than `lag` events or [`SEGMENT_LAG`] segments, or take too much
    /// memory.
    pub(crate) fn is_indexing_due(&self, lag: u64) -> bool {
        let indexed = self.last_indexed_arrival();
        let entered = self.last_indexed_or_queued_arrival();
        let lagging = self.segments.tables().range(..=entered).nth_back(SEGMENT_LAG);
        let spans_too_many_segments = lagging.is_some_and(|(first, _)| indexed + 1 < *first);
        spans_too_many_segments || entered - indexed > lag || self.open_bytes > OPEN_BYTES_MAX
    }

    /// Writes the entries of some of the sessions that have waited longest.
    pub(crate) fn index_longest_waiting_sessions(&mut self, connection: &Connection) -> HistoryResult<()> {
        let mut cost = 0;
        while cost < STEP_ENTRIES
            && let Some(name) = self.index_queue.values().next().cloned()
        {
            cost += SESSION_COST + self.index_session(connection, &name)?;
        }
        Ok(())
    }

    /// Writes a session's waiting entries, if it has any. Returns how many entries that wrote.
    pub(crate) fn index_session(&mut self, connection: &Connection, name: &str) -> rusqlite::Result<usize> {
        let Some(UnindexedSession { mut session, waiting, queued_at, bytes, .. }) = self.unindexed.remove(name) else {
            return Ok(0);
        };
        self.index_queue.remove(&queued_at);
        self.open_bytes -= bytes;
        self.kept.has_unsaved_bounds = true;
        waiting.iter().for_each(|place| self.labels.on_event_indexed(place.label));
        let zone = self.unsaved_zones.entry(Zone::containing(session.last_arrival()));
        zone.or_insert(EventDigest::EMPTY).extend_to_cover(&session.digest);

        let are_all_events_new = waiting.len() as u64 == session.digest.event_count();
        if are_all_events_new {
            self.save_session(connection, &mut session)?;
        } else {
            update_session_row_after_append(connection, &session)?;
        }
        self.blocks(connection).merge_index_entries(&session, waiting)
    }

    /// Rebuilds the waiting entries from the events after `indexed_until`.
    pub(super) fn load_unindexed_entries(
        &mut self,
        connection: &Connection,
        indexed_until: u64,
    ) -> rusqlite::Result<()> {
        let mut newest = Vec::new();
        self.segments.scan_segments(connection, indexed_until, u64::MAX, &mut |item| {
            let SegmentItem::Row(row) = item else {
                // Without the event's session and position, a consumer that resumes by position would get no notice.
                return Err(corruption_error("one of the newest events is missing or unreadable"));
            };
            newest.push((row.head.session, row.head.place));
            Ok(Continue(()))
        })?;
        newest.into_iter().try_for_each(|(session, place)| self.reindex_event(connection, session, place).map(drop))
    }

    /// Adds a stored event to the indexes that lack it. Returns its session's name if that must now be indexed.
    pub(super) fn reindex_event(
        &mut self,
        connection: &Connection,
        session: SessionRowId,
        place: IndexEntry,
    ) -> rusqlite::Result<Option<Arc<str>>> {
        let IndexEntry { arrival, label, time_ms, .. } = place;
        self.bounds.last = self.bounds.last.max(arrival);
        self.segments.raise_last_stored_to(arrival);
        self.chunk.add_entry_if_new(ChunkEntry { arrival, session, label }, time_ms);

        let Some(name) = self.names.session_name(connection, session)? else { return Ok(None) };
        if !self.unindexed.contains_key(&name) {
            let select = "SELECT 1 FROM session WHERE id = ?1 AND max(last_arrival, removed_arrival) < ?2";
            let is_new = connection.prepare_cached(select)?.exists((session, arrival.cast_signed()))?;
            if is_new && let Some(row) = session_row(connection, &name)? {
                self.enqueue_for_indexing(connection, row, arrival)?;
            }
        }

        let Some(open) = self.unindexed.get_mut(&name) else { return Ok(None) };
        self.labels.on_event_queued(label);
        let is_in_order = open.add(place);
        if !is_in_order {
            self.bounds.disordered = self.bounds.disordered.max(arrival);
        }
        Ok(open.is_full().then_some(name))
    }
}
