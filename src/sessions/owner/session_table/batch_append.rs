//! Appends several best-effort events to one session in a single step.

use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock};

use super::SessionTable;
use super::pacing::{LoggedDelivery, needs_pacing};
use super::session_log::LogEntryMetadata;
use super::sse_message::{write_event, write_message};
use crate::base::segment_log::PackedRecords;
use crate::base::time::Now;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{DeliveryStamp, SessionEvent};
use crate::sessions::mail::SessionRef;
use crate::wire::json::write_number;

/// The text between the sequence and the cursor in a formatted message.
const BEFORE_CURSOR: &str = ",\"cursor\":\"";
/// About how many bytes a sequence and a cursor add to a message.
const POSITION_BYTES: usize = 48;

/// An event that is hashed and formatted once for all sessions. Only its sequence and cursor differ between them.
#[derive(Debug)]
pub(crate) struct PreparedEvent {
    event: Arc<SessionEvent>,
    /// The copy for the sessions that must hold it.
    held_copy: OnceLock<Arc<SessionEvent>>,
    is_paced: bool,
    note: LogEntryMetadata,
    /// The message up to its sequence.
    head: Vec<u8>,
    /// The message after its cursor.
    tail: Vec<u8>,
}

impl PreparedEvent {
    /// Prepares an event that does not expire, for at most `subscriptions`.
    pub(crate) fn new(table: &SessionTable, event: Arc<SessionEvent>, subscriptions: usize) -> Self {
        let mode = DeliveryMode::BestEffort;
        // Two messages that differ only in their sequence show where it goes.
        let [mut head, other] = [0, 1].map(|sequence| {
            let mut text = Vec::with_capacity(event.json().len() + 256);
            write_message(&mut text, &event, true, &DeliveryStamp { mode, place: Some((sequence, "")) });
            text
        });
        let split = head.iter().zip(&other).rposition(|(one, other)| one != other).unwrap_or(0);
        let tail = head.split_off(split + 1 + BEFORE_CURSOR.len());
        head.truncate(split);
        let note = LogEntryMetadata { id: table.hasher.hash_one(event.id()) as u32, mode, expires_at: None };
        let is_paced = needs_pacing(&event, subscriptions);
        Self { event, held_copy: OnceLock::new(), is_paced, note, head, tail }
    }
}

pub(crate) fn pack_log_records(events: &[PreparedEvent]) -> PackedRecords<LogEntryMetadata> {
    PackedRecords::new(events.iter().map(|one| (one.note, one.event.json().as_bytes())))
}

impl SessionTable {
    /// Appends `events` to a session's log in one step. Returns `None`, and changes nothing, if memory must be freed
    /// first.
    fn extend_log(&mut self, to: SessionRef, events: &PackedRecords<LogEntryMetadata>) -> Option<()> {
        let log = &mut self.sessions.get_mut(to)?.log;
        log.extend(&mut self.pool, events).ok()?;
        log.trim(&mut self.pool, self.shared.limits.buffer_events_max, events.len());
        Some(())
    }

    /// Logs `events` in a session and sends them to its live streams. `packed`, if given, has the same events. Returns
    /// the approximate number of bytes.
    pub(crate) fn append_batch(
        &mut self,
        to: SessionRef,
        events: &[&PreparedEvent],
        packed: Option<&PackedRecords<LogEntryMetadata>>,
        now: Now,
    ) -> usize {
        let bytes = events.iter().map(|one| one.head.len() + one.tail.len()).sum();
        let is_paced = events.iter().any(|one| one.is_paced);
        let is_held = self.get(to).is_some_and(|session| !session.held.is_empty())
            || (is_paced && !self.admit_live_output(to, bytes, now));
        if !is_held && self.get(to).is_some_and(|session| !session.deliveries.is_empty()) {
            self.pause_streams_before_new_event(to, bytes, is_paced);
        }

        if packed.and_then(|packed| self.extend_log(to, packed)).is_none() {
            for one in events {
                self.push_to_log(to, one.note, &one.event);
            }
        }
        self.metrics.session_entries.add(events.len() as u64);
        self.update_log_size(to);

        if is_held && let Some(session) = self.get(to) {
            for (sequence, one) in (session.log.next() - events.len() as u64..).zip(events) {
                let delivery = LoggedDelivery { is_paced: one.is_paced, ..LoggedDelivery::untracked(sequence) };
                self.hold_event_back_from_streams(to, &one.event, &one.held_copy, delivery);
            }
            return bytes;
        }

        let Some(session) = self.sessions.get_mut(to).filter(|session| session.streams.has_live()) else {
            return bytes;
        };
        session.last_shown = session.log.next() - 1;
        session.last_traffic = now;

        let first = session.log.next() - events.len() as u64;
        // A cursor is a prefix followed by the sequence.
        let mut middle = [BEFORE_CURSOR, &session.cursor(0)].concat();
        middle.pop();
        let is_first = session.streams.write(|text| {
            if text.capacity() == 0 {
                text.reserve(bytes + events.len() * POSITION_BYTES);
            }
            for (sequence, one) in (first..).zip(events) {
                if one.event.version() != session.version {
                    let cursor = format!("{}{sequence}", &middle[BEFORE_CURSOR.len()..]);
                    let stamp = DeliveryStamp { mode: one.note.mode, place: Some((sequence, &cursor)) };
                    write_event(text, &one.event, Some(one.event.id()), &stamp, None, session.version);
                    continue;
                }

                text.extend_from_slice(&one.head);
                let start = text.len();
                write_number(text, sequence);
                let digits = start..text.len();
                text.extend_from_slice(middle.as_bytes());
                text.extend_from_within(digits);
                text.extend_from_slice(&one.tail);
            }
        });

        self.unflushed_bytes += bytes;
        self.unflushed.extend(is_first.then_some(to));
        bytes
    }
}
