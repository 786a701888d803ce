//! Adds events to the newest segment. These functions must run inside a write transaction.

use rusqlite::Connection;

use super::EventIndex;
use super::sessions::session_row;
use crate::store::history::arrival_chunks::ChunkEntry;
use crate::store::history::limits::RetentionLimits;
use crate::store::history::rows::{IncomingEvent, IndexEntry, NO_PLACEMENT, SessionRowId};

/// Where an event has been stored.
pub(crate) struct AppendedEvent {
    pub(crate) session: SessionRowId,
    pub(crate) place: IndexEntry,
    /// Whether the session's waiting entries must now be written.
    pub(crate) is_session_full: bool,
}

impl EventIndex {
    /// Stores an event and queues its index entries. Returns `None` for a duplicate, which still takes a number.
    pub(crate) fn append(
        &mut self,
        connection: &Connection,
        limits: RetentionLimits,
        event: &IncomingEvent<'_>,
        now_ms: u64,
    ) -> rusqlite::Result<Option<AppendedEvent>> {
        let arrival = self.bounds.last + 1;
        if !self.unindexed.contains_key(event.session) {
            self.prepare_session_for_append(connection, event, arrival)?;
        }
        if self.is_duplicate(connection, event)? {
            self.raise_last_arrival_to(arrival);
            return Ok(None);
        }

        self.segments.rotate_segment(connection, limits, arrival, now_ms)?;
        self.chunk.start_new_chunk_if_full(connection)?;

        let Some(open) = self.unindexed.get_mut(event.session) else {
            unreachable!("the session has just been opened")
        };
        let session = open.session();
        let is_sequenced = event.position.is_some();
        let placement = event.position.unwrap_or(session.highest);
        let IncomingEvent { identity, time_ms, .. } = *event;
        let label = self.labels.intern(event.label);
        let place = IndexEntry { placement, arrival, is_sequenced, identity, time_ms, label };

        let session = session.id;
        self.segments.insert_event(connection, session, place, event)?;

        self.chunk.add_entry_if_new(ChunkEntry { arrival, session, label }, time_ms);
        self.labels.on_event_queued(label);
        let is_in_order = open.add(place);
        if !is_in_order {
            self.bounds.disordered = arrival;
        }
        self.bounds.last = arrival;
        Ok(Some(AppendedEvent { session, place, is_session_full: open.is_full() }))
    }

    /// Changes a session's row as if retention had removed `mark`. An unknown session becomes a tombstone.
    /// With `is_unsequenced`, the loss includes the events without `seq` that followed.
    pub(crate) fn record_session_loss(
        &mut self,
        connection: &Connection,
        mark: &IncomingEvent<'_>,
        is_unsequenced: bool,
    ) -> rusqlite::Result<()> {
        let arrival = self.bounds.last + 1;
        self.raise_last_arrival_to(arrival);
        self.index_session(connection, mark.session)?;
        let known = session_row(connection, mark.session)?;
        let mut session = known.map_or_else(|| self.begin_session(connection, mark, arrival), Ok)?;

        let position = mark.position.unwrap_or(NO_PLACEMENT);
        session.lowest = if session.lowest == NO_PLACEMENT { position } else { session.lowest.min(position) };
        session.highest = session.highest.max(position);
        session.removed = session.removed.max(Some((position, is_unsequenced)));
        // Fair eviction deletes the session's rows up to `removed_arrival`, so that must precede all of its events.
        let before_events = session.digest.first_arrival().saturating_sub(1);
        session.removed_arrival = session.removed_arrival.max(arrival.min(before_events));
        self.save_session(connection, &mut session)
    }

    /// Gives out the arrival numbers up to `arrival` without storing an event.
    pub(crate) fn raise_last_arrival_to(&mut self, arrival: u64) {
        self.bounds.last = self.bounds.last.max(arrival);
        self.kept.has_unsaved_bounds = true;
    }

    /// Records that events up to `arrival` may be missing, although retention has not removed them.
    pub(crate) fn record_loss_up_to_arrival(&mut self, arrival: u64) {
        self.bounds.unattributed = self.bounds.unattributed.max(arrival);
        self.kept.has_unsaved_bounds = true;
    }
}
