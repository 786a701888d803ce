//! Events that have been: read again from memory, or from the file where a log keeps more than memory does.
//!
//! Whoever wants one from the file is told that it is coming, and tries again when the store has answered. What was
//! read is kept until the session wants something else, so neighbours are at hand.
//!
//! Invariant: of one session one question is under way.

use std::time::Duration;

use crate::base::time::Deadline;
use crate::protocol::moment::Moment;
use crate::store::{EventRow, Found, Question};

use super::book::session::Fetched;
use super::desk::Desk;
use super::ledger::rows;
use super::routing::expires_at;
use crate::sessions::event::SessionEvent;
use crate::sessions::mail::SessionRef;
use crate::sessions::mode::DeliveryMode;
use crate::sessions::pending::PendingKey;

/// Bytes of events read from the file at a time.
const FETCHED_BYTES: usize = 64 << 10;
/// Between two attempts to read what could not be read.
const READ_AGAIN_TIME: Duration = Duration::from_secs(1);

/// An event of a session's log.
#[derive(Debug)]
pub struct LoggedEvent {
    /// As it was posted.
    pub event: SessionEvent,
    /// How it is delivered.
    pub mode: DeliveryMode,
    /// Whether it has expired.
    pub is_expired: bool,
}

/// Where an event of a session's log is.
#[derive(Debug)]
pub enum Posted {
    /// At hand.
    Here(Box<LoggedEvent>),
    /// It is being read from the file.
    Coming,
    /// It is no more.
    Gone,
}

/// Where an event lies that a client has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// At this sequence.
    At(u64),
    /// It is not in the log, or no longer.
    Nowhere,
    /// It is being looked for in the file.
    Coming,
}

/// An event of a session's log.
pub fn read(desk: &mut Desk, at: Moment, of: SessionRef, sequence: u64) -> Posted {
    let mut text = Vec::new();
    let note = desk.book.read(of, sequence, &mut text).map(|note| (note.mode, note.expires_at));
    let (mode, expires) = match note {
        Some((mode, expires_at)) => (mode, Some(expires_at)),
        None => match fetch(desk, of, sequence) {
            Ok(Some(row)) => {
                text.extend_from_slice(&row.posted);
                (DeliveryMode::of(&row.mode).unwrap_or_default(), None)
            }
            Ok(None) => return Posted::Gone,
            Err(Coming) => return Posted::Coming,
        },
    };
    let Some(event) = desk.announcer.read_again(&text) else { return Posted::Gone };
    // The file has the time of day alone.
    let expires_at: Option<Deadline> = expires.unwrap_or_else(|| expires_at(&event, at));
    let is_expired = expires_at.is_some_and(|deadline| deadline.is_due(at.now));
    Posted::Here(Box::new(LoggedEvent { event, mode, is_expired }))
}

/// An event that is in the file, if it is anywhere.
fn fetch(desk: &mut Desk, of: SessionRef, sequence: u64) -> Result<Option<EventRow>, Coming> {
    // A future sequence must not be cached as missing.
    let Some(session) = desk.book.get_mut(of).filter(|session| sequence < session.log.next()) else { return Ok(None) };
    if session.fetched.is_coming {
        return Err(Coming);
    }
    if session.reserved == 0 || session.fetched.sequences.contains(&sequence) {
        return Ok(session.fetched.rows.iter().find(|row| row.sequence == sequence).cloned());
    }
    session.fetched = Fetched { is_coming: true, ..Fetched::default() };
    let sequences = sequence..session.log.first().max(sequence + 1);
    let (session, bytes_max) = (session.incarnation, FETCHED_BYTES);
    desk.ledger.ask(Question::Events { session, sequences: sequences.clone(), bytes_max }, (of, sequences));
    Err(Coming)
}

/// The next sequence behind one that was read at which there may be an event. A restart leaves a gap of billions.
#[must_use]
pub fn behind(desk: &Desk, of: SessionRef, sequence: u64) -> u64 {
    let next = sequence + 1;
    let Some(session) = desk.book.get(of).filter(|session| next < session.log.first()) else { return next };
    let Fetched { sequences, rows, .. } = &session.fetched;
    if !sequences.contains(&sequence) {
        return next;
    }
    let stored = rows.iter().map(|row| row.sequence).find(|stored| *stored > sequence);
    stored.unwrap_or(sequences.end).clamp(next, session.log.first())
}

/// The place of the oldest event in a session's log with this id.
pub fn find(desk: &mut Desk, at: Moment, of: SessionRef, id: &str) -> Seen {
    let alike: Vec<u64> = desk.book.with_id(of, id).collect();
    let is_it = |posted| matches!(posted, Posted::Here(logged) if logged.event.id() == id);
    let in_memory = alike.into_iter().find(|sequence| is_it(read(desk, at, of, *sequence)));
    let Some(session) = desk.book.get_mut(of) else { return Seen::Nowhere };
    if session.oldest() == session.log.first() {
        return in_memory.map_or(Seen::Nowhere, Seen::At);
    }
    // What lies in the file is older.
    match &session.fetched.sought {
        _ if session.fetched.is_coming => Seen::Coming,
        Some((sought, found)) if sought == id => found.or(in_memory).map_or(Seen::Nowhere, Seen::At),
        _ => {
            session.fetched = Fetched { is_coming: true, sought: Some((id.to_owned(), None)), ..Fetched::default() };
            let question = Question::SequenceOf { session: session.incarnation, event_id: id.to_owned() };
            desk.ledger.ask(question, (of, 0..0));
            Seen::Coming
        }
    }
}

/// The store has answered. Returns the session that it was asked for, if that can go on.
pub fn on_found(desk: &mut Desk, at: Moment, token: u64, found: Option<Found>) -> Option<SessionRef> {
    let (of, asked) = desk.ledger.answered(token)?;
    let session = desk.book.get_mut(of)?;
    match found {
        Some(Found::Sequence(found)) => {
            let sought = session.fetched.sought.take().map(|(id, _)| (id, found));
            session.fetched = Fetched { sought, ..Fetched::default() };
        }
        Some(Found::Events { rows, more }) => {
            // Where there are more, nothing is known of what lies behind the last.
            let end = rows.last().filter(|_| more).map_or(asked.end, |last| last.sequence + 1);
            session.fetched = Fetched { sequences: asked.start..end, rows, ..Fetched::default() };
        }
        // What cannot be read now may be read later: it is not known to be gone.
        Some(Found::DeadLetters { .. } | Found::Count(_)) | None => {
            session.fetched.again_at = Some(at.now.after(READ_AGAIN_TIME));
            desk.book.review(of);
            return None;
        }
    }
    Some(of)
}

/// It is time to ask again for what could not be read. Answers whether it is.
pub fn ask_again(desk: &mut Desk, at: Moment, of: SessionRef) -> bool {
    let Some(session) = desk.book.get_mut(of) else { return false };
    let is_time = session.fetched.again_at.is_some_and(|deadline| deadline.is_due(at.now));
    if is_time {
        session.fetched = Fetched::default();
    }
    is_time
}

/// An event is no more, nor are its pending deliveries.
pub fn forget(desk: &mut Desk, of: SessionRef, sequence: u64) {
    let Some(session) = desk.book.get_mut(of) else { return };
    for key in session.deliveries.page(PendingKey { sequence, subscription: 0 }, sequence, usize::MAX) {
        session.deliveries.remove(key);
        rows::settled(session, key).for_each(|edit| desk.ledger.keep(edit));
    }
}

/// The store has been asked.
struct Coming;
