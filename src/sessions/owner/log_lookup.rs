//! Reads a session's logged events from memory, or else from the database.
//!
//! A caller that needs the database gets `Loading`, and tries again when the store has replied. The result is cached
//! until the session's next query, so adjacent events need no further one. A caller also gets `Loading` while a large
//! event must wait for an output grant (`session_table/pacing.rs`).
//!
//! Invariant: a session has at most one query in flight.

use std::time::Duration;

use crate::base::time::Deadline;
use crate::protocol::moment::Moment;
use crate::store::{EventRow, QueryResult, StoreQuery};

use super::ledger::read_queue::EventRead;
use super::ledger::rows;
use super::routing::{expires_at, was_valid_before_delay};
use super::session_table::session::FetchedEvents;
use super::state::OwnerState;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::SessionEvent;
use crate::sessions::mail::SessionRef;
use crate::sessions::output_window::LARGE_BYTES;
use crate::sessions::pending::PendingKey;

pub(super) const FETCHED_BYTES: usize = 64 << 10;
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct LoggedEvent {
    pub(super) event: SessionEvent,
    pub(super) mode: DeliveryMode,
    pub(super) is_expired: bool,
}

impl LoggedEvent {
    /// Returns whether this expired event was still valid `delay` ago (`session_table/wait_clock.rs`).
    pub(super) fn was_valid_before_delay(&self, at: Moment, delay: Duration) -> bool {
        was_valid_before_delay(&self.event, at, delay)
    }
}

/// The result of reading a logged event.
#[derive(Debug)]
pub(super) enum LogRead {
    Available(Box<LoggedEvent>),
    /// It is being read from the database, or waits for an output grant.
    Loading,
    /// It is no longer retained.
    Missing,
}

/// The result of searching a session's log for an event id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IdLookup {
    /// At this sequence.
    At(u64),
    NotFound,
    /// The database is being searched.
    Loading,
}

/// Reads the event with this sequence in order to send it, or a notice that contains it.
pub(super) fn read_event(state: &mut OwnerState, at: Moment, of: SessionRef, sequence: u64) -> LogRead {
    let Some(session) = state.table.get(of) else { return LogRead::Missing };
    let cached = || session.fetched.rows.iter().find(|row| row.sequence == sequence).map(|row| row.posted.len());
    let bytes = session.log.event_bytes(sequence).or_else(cached);

    if session.awaits_output_grant() {
        // A work queue's task must not overtake the held events.
        let follows_held = sequence >= session.first_unreadable_sequence();
        // Two waiting readers would keep replacing each other's query results.
        let needs_query = bytes.is_none() && !state.table.has_output_grant(of);
        if follows_held || needs_query {
            return LogRead::Loading;
        }
    }

    // Retries, work queue tasks, replays and resumed streams have no publisher to slow down, so each of their large
    // events needs capacity in the output window, however few copies it has.
    if let Some(bytes @ LARGE_BYTES..) = bytes
        && !session.streams.is_empty()
        && !state.table.admit_output(of, bytes, at.now)
    {
        if state.table.get(of).is_some_and(|session| session.log.has_untracked_event(sequence)) {
            state.table.hasten_output_grant(of);
        }
        return LogRead::Loading;
    }
    inspect_event(state, at, of, sequence)
}

/// Reads an event that will not be sent, and therefore needs no output grant.
pub(super) fn inspect_event(state: &mut OwnerState, at: Moment, of: SessionRef, sequence: u64) -> LogRead {
    if state.table.get(of).is_some_and(|session| session.held.has_commit_failed(sequence)) {
        return LogRead::Missing;
    }
    let mut text = Vec::new();
    let note = state.table.read(of, sequence, &mut text).map(|note| (note.mode, note.expires_at));
    let (mode, expires) = match note {
        Some((mode, expires_at)) => (mode, Some(expires_at)),
        None => match fetch_stored_event(state, of, sequence) {
            Ok(Some(row)) => {
                text.extend_from_slice(&row.posted);
                (DeliveryMode::from_wire_name(&row.mode).unwrap_or_default(), None)
            }
            Ok(None) => return LogRead::Missing,
            Err(QueryInFlight) => return LogRead::Loading,
        },
    };
    let Some(event) = state.announcer.parse_without_json_validation(&text) else { return LogRead::Missing };
    // The database stores no monotonic deadline, so it is computed again from the event.
    let expires_at: Option<Deadline> = expires.unwrap_or_else(|| expires_at(&event, at));
    let is_expired = expires_at.is_some_and(|deadline| deadline.is_due(at.now));
    LogRead::Available(Box::new(LoggedEvent { event, mode, is_expired }))
}

/// Returns whether the stored log has no event at a cursor's sequence, although it has older ones. The event was then
/// lost in a crash or a restore. Returns `None` during a database read.
pub(super) fn is_sequence_missing_from_log(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    sequence: u64,
) -> Option<bool> {
    if !state.table.get(of).is_some_and(|session| (session.oldest()..session.begins).contains(&sequence)) {
        return Some(false);
    }
    match inspect_event(state, at, of, sequence) {
        LogRead::Available(_) => Some(false),
        // The relay itself uses the sequence just before an event as a cursor.
        LogRead::Missing => Some(next_possible_sequence(state, of, sequence) > sequence + 1),
        LogRead::Loading => None,
    }
}

/// Returns an event from the cached query result, or starts a query.
fn fetch_stored_event(
    state: &mut OwnerState,
    of: SessionRef,
    sequence: u64,
) -> Result<Option<EventRow>, QueryInFlight> {
    // A future sequence must not be cached as missing.
    let Some(session) = state.table.get_mut(of).filter(|session| sequence < session.log.next()) else {
        return Ok(None);
    };
    if session.fetched.is_coming {
        return Err(QueryInFlight);
    }
    if session.reserved == 0 || session.fetched.sequences.contains(&sequence) {
        return Ok(session.fetched.rows.iter().find(|row| row.sequence == sequence).cloned());
    }
    session.fetched = FetchedEvents { is_coming: true, ..FetchedEvents::default() };
    let sequences = sequence..session.log.first().max(sequence + 1);
    let read = EventRead { incarnation: session.incarnation, bytes_max: FETCHED_BYTES, about: (of, sequences) };
    state.ledger.queue_read(read, state.table.has_output_grant(of));
    Err(QueryInFlight)
}

/// Returns the next sequence that may hold an event, after `sequence` has been read. A crash leaves a gap of billions.
#[must_use]
pub(super) fn next_possible_sequence(state: &OwnerState, of: SessionRef, sequence: u64) -> u64 {
    let next = sequence + 1;
    let Some(session) = state.table.get(of).filter(|session| next < session.log.first()) else { return next };
    let FetchedEvents { sequences, rows, .. } = &session.fetched;
    if !sequences.contains(&sequence) {
        return next;
    }
    let stored = rows.iter().map(|row| row.sequence).find(|stored| *stored > sequence);
    stored.unwrap_or(sequences.end).clamp(next, session.log.first())
}

/// Finds the oldest event with this id in a session's log.
pub(super) fn find_event_by_id(state: &mut OwnerState, at: Moment, of: SessionRef, id: &str) -> IdLookup {
    let alike: Vec<u64> = state.table.sequences_for_event_id(of, id).collect();
    let has_this_id = |posted| matches!(posted, LogRead::Available(logged) if logged.event.id() == id);
    let in_memory = alike.into_iter().find(|sequence| has_this_id(inspect_event(state, at, of, *sequence)));
    let Some(session) = state.table.get_mut(of) else { return IdLookup::NotFound };
    if session.oldest() == session.log.first() {
        return in_memory.map_or(IdLookup::NotFound, IdLookup::At);
    }
    // A match in the database is older, and so takes precedence.
    match &session.fetched.sought {
        _ if session.fetched.is_coming => IdLookup::Loading,
        Some((sought, found)) if sought == id => found.or(in_memory).map_or(IdLookup::NotFound, IdLookup::At),
        _ => {
            session.fetched =
                FetchedEvents { is_coming: true, sought: Some((id.to_owned(), None)), ..FetchedEvents::default() };
            let query = StoreQuery::SequenceOf { session: session.incarnation, event_id: id.to_owned() };
            state.ledger.query_store(query, (of, 0..0));
            IdLookup::Loading
        }
    }
}

/// Caches a query's result. Returns its session, unless the query failed or is repeated, or the session is gone.
pub(super) fn on_query_result(
    state: &mut OwnerState,
    at: Moment,
    token: u64,
    found: Option<QueryResult>,
) -> Option<SessionRef> {
    state.ledger.on_query_finished(token, found.as_ref());
    let (of, asked) = state.ledger.take_query_context(token)?;
    let session = state.table.get_mut(of)?;
    let bytes = found.as_ref().map_or(0, QueryResult::event_bytes);

    match found {
        Some(QueryResult::Sequence(found)) => {
            let sought = session.fetched.sought.take().map(|(id, _)| (id, found));
            session.fetched = FetchedEvents { sought, ..FetchedEvents::default() };
        }
        Some(QueryResult::Events { rows, more }) => {
            // A truncated result says nothing about the sequences after its last row.
            let end = match rows.last() {
                Some(last) if more => last.sequence + 1,
                _ => asked.end,
            };
            session.fetched = FetchedEvents { sequences: asked.start..end, rows, ..FetchedEvents::default() };
            state.table.count_fetched_events(of, bytes);
        }
        // A failed read does not show that the events are gone.
        Some(QueryResult::DeadLetters { .. } | QueryResult::Count(_)) | None => {
            session.fetched.again_at = Some(at.now.after(READ_RETRY_DELAY));
            state.table.refresh_session_timer_and_accounting(of);
            return None;
        }
    }

    Some(of)
}

/// Clears a failed query once its retry is due, so that the next read repeats it. Returns whether it did.
pub(super) fn retry_failed_read(state: &mut OwnerState, at: Moment, of: SessionRef) -> bool {
    let Some(session) = state.table.get_mut(of) else { return false };
    let is_time = session.fetched.again_at.is_some_and(|deadline| deadline.is_due(at.now));
    if is_time {
        session.fetched = FetchedEvents::default();
    }
    is_time
}

/// Removes the pending deliveries of an event that is no longer retained.
pub(super) fn drop_deliveries_of_lost_event(state: &mut OwnerState, of: SessionRef, sequence: u64) {
    let Some(session) = state.table.get_mut(of) else { return };
    for key in session.deliveries.page(PendingKey { sequence, subscription: 0 }, sequence, usize::MAX) {
        session.deliveries.remove(key);
        rows::edits_to_delete_pending_delivery(session, key)
            .for_each(|edit| state.ledger.add_edit_retried_until_stored(edit));
    }
}

/// A query is in flight.
struct QueryInFlight;
