//! Evicts, trims and erases a directory's sessions, and reports how far the evicted events reach.

use super::{Directory, Session, SessionId, session_in_slot};
use crate::relay::buffer::Marks;
use crate::relay::cursor::CursorTimeline;
use crate::relay::directory::forgotten_events::ForgottenEvents;

/// The amounts freed by evicting a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EvictionTotals {
    /// The number of events.
    pub events: usize,
    /// Bytes of the session's segments and tables.
    pub bytes: usize,
}

impl Directory {
    /// Returns the highest arrival number that may belong to an evicted event of which no marks are left.
    pub(crate) fn highest_forgotten_arrival(&self) -> u64 {
        self.forgotten_events().highest_arrival()
    }

    pub(crate) fn forgotten_events(&self) -> &ForgottenEvents {
        self.tombstones.forgotten_events()
    }

    /// Returns an arrival number that no event of a session, buffered or evicted, exceeds.
    pub(crate) fn newest_arrival(&self) -> u64 {
        self.changes.newest_tick().max(self.tombstones.highest_evicted_arrival()).max(self.highest_forgotten_arrival())
    }

    /// Returns the arrival number after which no event was evicted. This visits every session.
    pub(crate) fn highest_evicted_arrival(&self) -> u64 {
        let trimmed = self.sessions_newest_first().map(|(_, _, buffer)| buffer.marks().evicted_arrival());
        trimmed.fold(self.tombstones.highest_evicted_arrival().max(self.highest_forgotten_arrival()), u64::max)
    }

    /// Evicts at least the events that arrived up to `arrival`. Returns how many sessions that has evicted whole.
    pub(crate) fn evict_up_to_arrival(&mut self, arrival: u64) -> usize {
        let (mut shrunk, mut emptied) = (Vec::new(), Vec::new());
        for (slot, session) in (0..).zip(&mut self.slots) {
            let Some(Session { buffer, generation, .. }) = session else { continue };
            let id = SessionId { slot, generation: *generation };
            if buffer.next_arrival_number(arrival, false).is_none() {
                emptied.push(id);
                continue;
            }

            let held_bytes = buffer.held_bytes();
            buffer.evict_up_to_arrival(&mut self.pool, arrival);
            if buffer.held_bytes() != held_bytes {
                shrunk.push(id);
            }
        }
        shrunk.into_iter().for_each(|id| self.update_principal_usage(id, None, None));
        emptied.into_iter().filter_map(|id| self.evict(id)).count()
    }

    /// Raises [`Directory::highest_forgotten_arrival`] to that of an earlier process.
    pub(crate) fn raise_forgotten_arrival(&mut self, arrival: u64) {
        self.tombstones.forgotten_events_mut().record_forgotten(arrival);
    }

    /// Adds what the process that wrote a snapshot had forgotten.
    pub(crate) fn restore_forgotten_events(&mut self, forgotten: &ForgottenEvents) {
        self.tombstones.forgotten_events_mut().merge(forgotten);
    }

    /// Returns the tick and id of the least recently written session.
    #[must_use]
    pub(crate) fn oldest(&self) -> Option<(u64, SessionId)> {
        self.recency.slots_oldest_first().next().map(|(tick, slot)| (tick, self.session_id_for_slot(slot)))
    }

    /// Returns the tick and id of the least recently written session other than `writer`.
    #[must_use]
    pub(crate) fn oldest_except(&self, writer: SessionId) -> Option<(u64, SessionId)> {
        let mut ids = self.recency.slots_oldest_first().map(|(tick, slot)| (tick, self.session_id_for_slot(slot)));
        ids.find(|&(_, id)| id != writer)
    }

    /// Evicts a whole session, and keeps its marks in a tombstone.
    pub(crate) fn evict(&mut self, id: SessionId) -> Option<EvictionTotals> {
        let session = self.take_session(id)?;
        let evicted = EvictionTotals { events: session.buffer.len(), bytes: session.buffer.held_bytes() };
        let marks = session.buffer.close(&mut self.pool);
        if self.pool.is_fragmented() {
            self.defragment(evicted.bytes);
        }
        self.tombstones.insert_new(&mut self.pool, session.name, marks);
        Some(evicted)
    }

    /// Removes a session and its tombstone, so that only a cursor's gap notice shows that it existed. Returns whether
    /// it was buffered.
    pub(crate) fn erase_session(&mut self, name: &str, timeline: &CursorTimeline) -> bool {
        let was_held = self.session(name).and_then(|id| self.evict(id)).is_some();
        if let Some(arrival) = self.tombstone(name).map(Marks::evicted_arrival) {
            self.tombstones
                .forgotten_events_mut()
                .record_erased(arrival, timeline.session_owner_at_arrival(name, arrival));
        }
        self.tombstones.remove(&mut self.pool, name);
        // The cache may also have blocks from before an eviction of the session.
        self.block_cache.clear();
        was_held
    }

    /// Evicts a session's lowest events until `bytes` bytes are freed or no event is left. Returns the number evicted.
    pub(crate) fn trim_lowest(&mut self, id: SessionId, bytes: usize) -> usize {
        let evicted =
            session_in_slot(&mut self.slots, id).map_or(0, |session| session.buffer.trim_lowest(&mut self.pool, bytes));
        self.update_principal_usage(id, None, None);
        evicted
    }
}
