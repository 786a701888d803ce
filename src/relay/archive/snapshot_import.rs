//! Copies the events of a restored snapshot into the database.
//!
//! In a snapshot, events of different owners can share an arrival number, so each number is spread over a range
//! ([`stored_range_for_snapshot_arrival`]). Cursors are translated in the same way. A database that is already in use has given those
//! numbers out, so it appends the events, and the snapshot's cursors get a gap notice.
//!
//! `server/history.rs` runs the import at startup and deletes the snapshot. If that added events, it deletes
//! `FILE.read` too. Later snapshots hold no events, but still let agents get their claims back.

use std::ops::ControlFlow;

use super::{process_registration, to_incoming_event};
use crate::relay::Relay;
use crate::relay::buffer::{ScanOrder, SessionBuffer};
use crate::relay::cursor::stored_range_for_snapshot_arrival;
use crate::relay::directory::SessionId;
use crate::relay::event::{Event, Parser};
use crate::relay::owner::Owner;
use crate::relay::questions::closing_rules::Question;
use crate::store::history::{HistoryDatabase, HistoryResult, IncomingEvent, QuestionChange, QuestionLoss};

/// The events that one commit stores.
const STEP_EVENTS: usize = 4096;

/// What a snapshot holds at one arrival number.
enum ImportedItem<'a> {
    Event(SessionId),
    /// An open question, whose events the buffers may have evicted.
    Question(&'a Question),
}

/// Stores the buffered events and open questions of `relays`, and writes them through to the disk.
/// Calls `report_progress` after each commit of events. Returns how many events were new.
pub(crate) fn import_buffered_events(
    database: &mut HistoryDatabase,
    relays: &[Relay],
    now_ms: u64,
    report_progress: impl Fn(),
) -> HistoryResult<u64> {
    let Some(first) = relays.first() else { return Ok(0) };
    let is_unused = database.arrival_bounds().last == 0 && database.recorded_relay_processes()?.is_empty();
    let mut events = Vec::new();
    let mut lost = 0;
    for Relay { owner, .. } in relays {
        let directory = owner.directory();
        let evicted = directory.all_tombstones().map(|(_, marks)| marks.evicted_arrival());
        let trimmed = directory.sessions_newest_first().map(|(_, _, buffer)| buffer.marks().evicted_arrival());
        lost = evicted.chain(trimmed).fold(lost.max(directory.highest_forgotten_arrival()), u64::max);
        for (_, session) in directory.session_ids_oldest_first() {
            let arrivals = directory.buffer(session).into_iter().flat_map(SessionBuffer::arrival_numbers);
            events.extend(arrivals.map(|arrival| (arrival, owner, ImportedItem::Event(session))));
        }

        let questions = owner.questions().questions_before_arrival(u64::MAX);
        events.extend(questions.map(|(arrival, question)| (arrival, owner, ImportedItem::Question(question))));
    }
    events.sort_by_key(|(arrival, ..)| *arrival);
    if !is_unused && lost > 0 {
        // The relay has run without its history, and has evicted events. Earlier cursors must get a gap notice.
        database.commit_loss_after_last_event()?;
    }
    let mut parser = Parser::lenient(first.shared.fingerprinter.clone());
    let mut count = 0;
    let mut label = String::new();
    for step in events.chunks(STEP_EVENTS) {
        database.run_urgent_maintenance()?;
        database.in_write_transaction(|database| {
            for (arrival, owner, item) in step {
                if is_unused {
                    database.raise_last_arrival_to(stored_range_for_snapshot_arrival(*arrival).0);
                }
                let session = match item {
                    ImportedItem::Event(session) => session,
                    ImportedItem::Question(question) => {
                        count += import_question(database, owner, question, &mut parser, now_ms)?;
                        continue;
                    }
                };

                let directory = owner.directory();
                let mut result = Ok(false);
                let principal = directory.session_principal(*session);
                _ = directory.scan_session_events(*session, ScanOrder::ArrivedAfter(arrival - 1), &mut |stored| {
                    if let Some(event) =
                        parser.parse(stored.raw).ok().and_then(|event| to_incoming_event(&event, principal, &mut label))
                    {
                        result = database.append(&event, now_ms);
                    }
                    ControlFlow::Break(())
                });
                count += u64::from(result?);
            }
            Ok(())
        })?;
        report_progress();
    }
    // The last process is the one that restored the snapshot. It has made no cursors.
    let mut processes: Vec<_> = first.owner.timeline().process_ids_and_owners().collect();
    processes.pop();
    if is_unused && (!events.is_empty() || !processes.is_empty()) {
        database.in_write_transaction(|database| {
            database.raise_last_arrival_to(stored_range_for_snapshot_arrival(first.owner.last_arrival()).1);
            database.record_loss_up_to_arrival(stored_range_for_snapshot_arrival(lost).1);
            let last = database.arrival_bounds().last;
            processes.into_iter().for_each(|process| {
                database.record_relay_process(process_registration::to_process_row(process, last, true))
            });
            Ok(())
        })?;
    }
    let until_ms =
        relays.iter().map(|relay| relay.owner.questions().may_lack_questions_until_ms(None)).fold(0, u64::max);
    if until_ms > now_ms {
        let loss = QuestionChange::Lost(QuestionLoss { arrival: database.arrival_bounds().last, until_ms });
        database.in_write_transaction(|database| database.apply_question_change(&loss))?;
    }
    database.sync().map(|()| count)
}

/// Stores those of a question's events that the buffers have evicted. Returns how many were new.
///
/// A `truncated` question has no payload, so its stored request lacks `expires_at`.
fn import_question(
    database: &mut HistoryDatabase,
    owner: &Owner,
    question: &Question,
    parser: &mut Parser,
    now_ms: u64,
) -> HistoryResult<u64> {
    // The deadline is in the payload, so a request without it would open the question again.
    if question.is_truncated() && question.has_expired(now_ms) {
        return Ok(0);
    }

    let mut count = 0;
    let mut label = String::new();
    for event in question.all_events() {
        if !is_buffered(owner, &event, parser)
            && let Some(incoming) = to_incoming_event(&event, None, &mut label)
        {
            // With its position, the event would hide the loss of the events around it from a resume.
            let incoming = IncomingEvent { position: None, principal: question.publisher_key(), ..incoming };
            count += u64::from(database.append(&incoming, now_ms)?);
        }
    }
    Ok(count)
}

fn is_buffered(owner: &Owner, event: &Event<'_>, parser: &mut Parser) -> bool {
    let Some(session) = owner.directory().session(event.session().unwrap_or_default()) else { return false };

    let mut is_found = false;
    _ = owner.directory().scan_session_events(session, ScanOrder::ArrivedAfter(0), &mut |stored| {
        is_found =
            stored.position == event.position() && parser.parse(stored.raw).is_ok_and(|kept| kept.id() == event.id());
        if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    is_found
}
