//! Adds events to the newest segment. These functions must run inside [`HistoryDatabase::in_write_transaction`].

use rusqlite::params;

use super::HistoryDatabase;
use super::arrival_chunks::ChunkEntry;
use super::checksum::{SegmentRowHead, text_checksum};
use super::rows::{HistoryResult, IncomingEvent, IndexEntry};

/// The bytes that an event takes in its segment in addition to its JSON text.
pub(super) const ROW_BYTES: u64 = 48;

impl HistoryDatabase {
    /// Gives an event the next arrival number and stores it. Returns false if it is a duplicate, which takes only the
    /// number. `now_ms` is the time of day.
    pub(crate) fn append(&mut self, event: &IncomingEvent<'_>, now_ms: u64) -> HistoryResult<bool> {
        let arrival = self.bounds.last + 1;
        if !self.unindexed.contains_key(event.session) {
            self.prepare_session_for_append(event, arrival)?;
        }
        if self.is_duplicate(event)? {
            self.raise_last_arrival_to(arrival);
            return Ok(false);
        }
        self.rotate_segment(arrival, now_ms)?;
        self.start_new_chunk_if_full()?;
        let (Some(open), Some(segment)) = (self.unindexed.get_mut(event.session), self.segments.values().next_back())
        else {
            unreachable!("the session and the segment have just been opened");
        };
        let session = open.session();
        let is_sequenced = event.position.is_some();
        let placement @ (epoch, seq) = event.position.unwrap_or(session.highest);
        let IncomingEvent { identity, time_ms, outline, json, .. } = *event;
        let label = self.labels.intern(event.label);
        let place = IndexEntry { placement, arrival, is_sequenced, identity, time_ms, label };
        let head =
            SegmentRowHead { session: session.id, place, distance: arrival.wrapping_sub(self.last_stored), outline };
        let [number, id, distance] = [arrival, head.session, head.distance].map(u64::cast_signed);
        let sums = (head.checksum(), text_checksum(json));
        let values = params![
            number,
            id,
            epoch,
            seq,
            is_sequenced,
            identity,
            time_ms,
            distance,
            label,
            outline,
            sums.0,
            sums.1,
            json
        ];
        self.connection.prepare_cached(&segment.insert)?.execute(values)?;
        self.chunk.add_entry_if_new(ChunkEntry { arrival, session: head.session, label }, time_ms);
        self.labels.on_event_queued(label);
        if !open.add(place) {
            self.bounds.disordered = arrival;
        }
        let is_full = open.is_full();
        self.bounds.last = arrival;
        self.last_stored = arrival;
        self.segment_bytes += ROW_BYTES + json.len() as u64;
        self.unchecked_bytes += ROW_BYTES + json.len() as u64;
        if event.is_question {
            self.insert_question(head.session, &place, event.principal)?;
        }
        if is_full {
            self.index_session(event.session)?;
        }
        Ok(true)
    }

    /// Gives out the arrival numbers up to `arrival` without storing an event.
    pub(crate) fn raise_last_arrival_to(&mut self, arrival: u64) {
        self.bounds.last = self.bounds.last.max(arrival);
        self.has_unsaved_bounds = true;
    }

    /// Records that events up to `arrival` may be missing, although retention has not removed them.
    pub(crate) fn record_loss_up_to_arrival(&mut self, arrival: u64) {
        self.bounds.unattributed = self.bounds.unattributed.max(arrival);
        self.has_unsaved_bounds = true;
    }
}
