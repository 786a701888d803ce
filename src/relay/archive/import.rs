//! Copies the events of a restored snapshot into the database.
//!
//! In a snapshot, events of different owners can share an arrival number, so each number is spread over a range
//! ([`imported_range`]). Cursors are translated in the same way. A database that is already in use has given those
//! numbers out, so it appends the events, and the snapshot's cursors get a gap notice.

use super::{timeline, to_incoming_event};
use crate::relay::Relay;
use crate::relay::buffer::ScanOrder;
use crate::relay::cursor::imported_range;
use crate::relay::event::Parser;
use crate::store::history::{HistoryDatabase, HistoryResult, QuestionChange, QuestionLoss};

/// The events that one commit stores.
const STEP_EVENTS: usize = 4096;

/// Stores the buffered events of `relays`, and writes them through to the disk. Returns how many were new.
pub(crate) fn import_buffered_events(
    database: &mut HistoryDatabase,
    relays: &[Relay],
    now_ms: u64,
) -> HistoryResult<u64> {
    let Some(first) = relays.first() else { return Ok(0) };
    let is_unused = database.bounds().last == 0 && database.processes()?.is_empty();
    let mut events = Vec::new();
    let mut lost = 0;
    for directory in relays.iter().map(|relay| relay.owner.directory()) {
        let evicted = directory.all_tombstones().map(|(_, marks)| marks.evicted_arrival());
        let trimmed = directory.newest_first().map(|(_, _, buffer)| buffer.marks().evicted_arrival());
        lost = evicted.chain(trimmed).fold(lost.max(directory.forgotten_arrival()), u64::max);
        for (_, session) in directory.oldest_first() {
            directory.scan(session, ScanOrder::ArrivedAfter(0), &mut |stored| {
                events.push((stored.arrival, directory, session));
                true
            });
        }
    }
    events.sort_by_key(|(arrival, ..)| *arrival);
    if !is_unused && lost > 0 {
        // The relay has run without its history, and has evicted events. Earlier cursors must get a gap notice.
        database.record_loss_now()?;
    }
    let mut parser = Parser::lenient(first.shared.fingerprinter.clone());
    let mut count = 0;
    let mut label = String::new();
    for step in events.chunks(STEP_EVENTS) {
        database.run_urgent_maintenance()?;
        database.write(|database| {
            for (arrival, directory, session) in step {
                if is_unused {
                    database.skip_to_arrival(imported_range(*arrival).0);
                }
                let mut result = Ok(false);
                let principal = directory.principal(*session);
                directory.scan(*session, ScanOrder::ArrivedAfter(arrival - 1), &mut |stored| {
                    if let Some(event) =
                        parser.parse(stored.raw).ok().and_then(|event| to_incoming_event(&event, principal, &mut label))
                    {
                        result = database.append(&event, now_ms);
                    }
                    false
                });
                count += u64::from(result?);
            }
            Ok(())
        })?;
    }
    // The last process is the one that restored the snapshot. It has made no cursors.
    let mut processes: Vec<_> = first.owner.timeline().processes().collect();
    processes.pop();
    if is_unused && (!events.is_empty() || !processes.is_empty()) {
        database.write(|database| {
            database.skip_to_arrival(imported_range(first.owner.last_arrival()).1);
            database.record_loss(imported_range(lost).1);
            let last = database.bounds().last;
            processes.into_iter().for_each(|process| database.add_process(timeline::process_row(process, last, true)));
            Ok(())
        })?;
    }
    // A request without the evicted events around it would hide their loss from a resume, so it is not stored.
    let until_ms = relays.iter().map(|relay| relay.owner.questions_incomplete_until(now_ms)).fold(0, u64::max);
    if until_ms > now_ms {
        let loss = QuestionChange::Lost(QuestionLoss { arrival: database.bounds().last, until_ms });
        database.write(|database| database.apply_question_change(&loss))?;
    }
    database.sync().map(|()| count)
}
