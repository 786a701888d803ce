//! Handles acks, nacks and progress events, and rolls them back if their commit fails (protocol §5).

use crate::protocol::moment::{Moment, milliseconds};
use crate::store::{DeliveryEdit, Edit, RejectionRow};

use super::control;
use super::desk::Desk;
use super::ledger::LedgerEntry;
use super::ledger::rows;
use super::routing::live;
use crate::sessions::event::{EventMember, SessionEvent};
use crate::sessions::mail::{SessionRef, StreamOrder};
use crate::sessions::pending::lease::{AnswerTarget, ProgressReport};
use crate::sessions::pending::{Nack, Pending, PendingKey};

/// Scanning this many ledger entries costs as much as one delivery.
const ENTRIES_PER_DELIVERY: usize = 64;

/// Settles the event that an ack names, whatever its attempt. An ack that comes too late removes the dead letter.
pub(super) fn acknowledge(desk: &mut Desk, at: Moment, of: SessionRef, target: AnswerTarget<'_>) {
    let Some(session) = desk.book.get_mut(of) else { return };
    let (event, mut settled) = (target.event_id, session.deliveries.settle(target));
    if settled.is_empty() && live::begin_answered(session, target, at) {
        settled = session.deliveries.settle(target);
    }
    session.deliveries.note_late_answer(target, settled.is_empty(), at.now);
    if settled.is_empty() {
        // An earlier ack's commit may fail while this one succeeds, so its edits are repeated.
        desk.spent += desk.ledger.waiting() / ENTRIES_PER_DELIVERY;
        for key in desk.ledger.settling(of, event) {
            rows::settled(session, key).for_each(|edit| desk.ledger.post(edit, None));
            desk.ledger.wait(LedgerEntry::SettledAgain(of, key));
        }
    }
    // The counter covers dead letters that are not written yet.
    if settled.is_empty() && (desk.ledger.has_dead_letters() || desk.metrics.session_dead_letters.value() > 0) {
        let (name, tenant, event_id) = (session.name.clone(), session.tenant.clone(), event.to_owned());
        if let Some(sequence) = target.sequence {
            desk.ledger.write_delivery_edit(DeliveryEdit::AcknowledgeDeadLetter {
                session: name,
                tenant,
                event_id,
                sequence,
            });
        } else {
            let (session, tenant) = (name.to_string(), tenant.as_deref().map(str::to_owned));
            let edit = Edit::AcknowledgeDeadLetters { session, tenant, event_id };
            // Only `keep` guarantees that the edit is written after the dead letter, but its edits pile up while the
            // store fails.
            if desk.ledger.admits() { desk.ledger.keep(edit) } else { desk.ledger.post(edit, None) }
        }
    }
    desk.spent += settled.len();
    for (key, before) in settled {
        session.deliveries.note_answer(&before, at.now);
        session.deliveries.note_outcome(&before, false, at.now);
        rows::settled(session, key).for_each(|edit| desk.ledger.post(edit, None));
        desk.ledger.wait(LedgerEntry::Settled(of, key, before));
        desk.metrics.session_acknowledged.increment();
    }
    note_alive(desk, at, of);
}

/// Renews the lease on the task that a progress event names. Notes in the event's receipt if the lease is lost.
pub(super) fn renew(desk: &mut Desk, at: Moment, of: SessionRef, progress: &SessionEvent) {
    let Some(session) = desk.book.get_mut(of) else { return };
    let [causation_id, task_id] = [EventMember::CausationId, EventMember::TaskId].map(|member| progress.member(member));
    if causation_id.or(task_id).is_none() {
        return;
    }
    let worker = control::worker_name(progress).map(|name| session.viewers.id_of(&name));
    let report = ProgressReport { causation_id, task_id, attempt: control::attempt(progress), worker };
    let renewal = session.deliveries.renew(report, at.now);
    desk.spent += renewal.examined;
    if let Some(worker) = worker.flatten() {
        session.deliveries.note_life(worker, at.now);
    } else if worker.is_none() && !renewal.is_held {
        for event_id in causation_id.into_iter().chain(task_id) {
            session.deliveries.note_late_answer(AnswerTarget { event_id, sequence: None, attempt: None }, true, at.now);
        }
    }
    // In a session that takes no tasks, progress is an ordinary event.
    if !renewal.is_held && (report.attempt.is_some() || session.subscriptions.values().any(|one| one.mode.is_tracked()))
    {
        progress.receipt().note_lost_lease();
    }
    if renewal.examined > 0 {
        note_alive(desk, at, of);
    }
}

/// Turns the stall timeout of a session's streams off while its client works through a backlog, and back on afterwards.
fn note_alive(desk: &mut Desk, at: Moment, of: SessionRef) {
    let Some(session) = desk.book.get_mut(of) else { return };
    let has_backlog = !session.deliveries.is_empty();
    if session.viewers.note_backlog(has_backlog, at.now) {
        for (stream, _) in session.viewers.all() {
            desk.book.order_stream(of, stream, StreamOrder::TolerateStalls(has_backlog));
        }
    }
}

/// Fails the attempt that a nack names.
pub(super) fn reject(desk: &mut Desk, at: Moment, of: SessionRef, target: AnswerTarget<'_>, nack: &Nack) {
    let Some(session) = desk.book.get_mut(of) else { return };
    live::begin_answered(session, target, at);
    let refused = session.deliveries.refuse(target, nack, at.now);
    session.deliveries.note_late_answer(target, refused.is_empty(), at.now);
    for (key, before) in refused {
        session.deliveries.note_answer(&before, at.now);
        session.deliveries.note_outcome(&before, nack.retryable, at.now);
        let (session, sequence, subscription) = (session.incarnation, key.sequence, key.subscription);
        let attempts = before.attempts();
        let at_ms = before.last_attempt_ms().unwrap_or(milliseconds(at.time));
        let edit = Edit::Attempt { session, sequence, subscription, attempts, at_ms };
        desk.ledger.post(edit, Some(LedgerEntry::Refused(of, key, before)));
        let (at_ms, error) = (milliseconds(at.time), nack.error.to_string());
        let row = RejectionRow {
            session,
            sequence,
            subscription,
            attempt: attempts,
            at_ms,
            error,
            retryable: nack.retryable,
        };
        desk.ledger.post(Edit::Reject(row), None);
    }
}

/// Removes a delivery whose creation was rolled back or whose repeated ack was stored. Returns whether it was pending.
pub fn untrack(desk: &mut Desk, of: SessionRef, key: PendingKey) -> bool {
    let session = desk.book.get_mut(of);
    let was_pending = session.is_some_and(|session| session.deliveries.remove(key).is_some());
    if was_pending {
        desk.book.review(of);
    }
    was_pending
}

/// Rolls back a nack, unless another attempt has begun since.
pub fn undo_nack(desk: &mut Desk, at: Moment, of: SessionRef, key: PendingKey, before: Pending) {
    let now = desk.book.get(of).and_then(|session| session.deliveries.get(key));
    if now.is_some_and(|now| now.attempts() == before.attempts()) {
        restore(desk, at, of, key, before);
    }
}

/// Restores a delivery's previous state, if its subscription still exists.
pub fn restore(desk: &mut Desk, at: Moment, of: SessionRef, key: PendingKey, before: Pending) {
    let session = desk.book.get_mut(of);
    if let Some(session) = session.filter(|session| session.subscriptions.contains_key(&key.subscription)) {
        session.deliveries.restore(key, before, at.now);
        desk.book.review(of);
    }
}
