//! Handles acks, nacks and progress events, and rolls them back if their commit fails (protocol §5).
//!
//! An ack that finds no pending delivery deletes the session's dead letters with its id and sequence, but only those
//! that were ever sent. A nack during the backoff has no effect, because the attempt has already failed.

use crate::protocol::moment::{Moment, unix_millis};
use crate::store::{Edit, RejectionRow};

use super::control_events;
use super::ledger::LedgerEntry;
use super::ledger::rows;
use super::routing::live_streams;
use super::state::OwnerState;
use crate::sessions::event::{EventMember, SessionEvent};
use crate::sessions::mail::{SessionRef, StreamOrder};
use crate::sessions::pending::lease::{AckTarget, ProgressReport};
use crate::sessions::pending::{Deliveries, Nack, Pending, PendingKey};

/// Scanning this many ledger entries costs as much as one delivery.
const ENTRIES_PER_DELIVERY: usize = 64;
/// Examining this many workers costs as much as one delivery.
const WORKERS_PER_DELIVERY: usize = 16;

/// Settles the event that an ack names, whatever its attempt. An ack that comes too late removes the dead letter.
pub(super) fn acknowledge(state: &mut OwnerState, at: Moment, of: SessionRef, target: AckTarget<'_>) {
    let Some(session) = state.table.get_mut(of) else { return };
    let event = target.event_id;
    let mut settled = session.deliveries.apply_ack(target);
    if settled.is_empty() && live_streams::begin_attempts_of_acked_held_event(session, target, at) {
        settled = session.deliveries.apply_ack(target);
    }
    state.spent += record_late_response(&mut session.deliveries, target, settled.is_empty(), at);

    if settled.is_empty() {
        // An earlier ack's commit may fail while this one succeeds, so its edits are repeated.
        state.spent += state.ledger.waiting() / ENTRIES_PER_DELIVERY;
        for key in state.ledger.deliveries_with_unstored_ack(of, event) {
            rows::edits_to_delete_pending_delivery(session, key).for_each(|edit| state.ledger.add_edit(edit, None));
            state.ledger.add_entry_awaiting_commit(LedgerEntry::SettledAgain(of, key));
        }
    }

    // The counter covers dead letters that are not written yet.
    if settled.is_empty() && (state.ledger.has_dead_letters() || state.metrics.session_dead_letters.value() > 0) {
        let edit = Edit::AcknowledgeDeadLetters {
            session: session.name.clone(),
            tenant: session.tenant.clone(),
            event_id: event.to_owned(),
            sequence: target.sequence,
        };
        // Trailing and retried edits are written after the dead letter. Retried edits pile up while the store fails, so
        // the last branch gives up that order.
        if target.sequence.is_some() {
            state.ledger.add_trailing_edit(edit);
        } else if state.ledger.can_accept_edits() {
            state.ledger.add_edit_retried_until_stored(edit);
        } else {
            state.ledger.add_edit(edit, None);
        }
    }

    state.spent += settled.len();
    for (key, before) in settled {
        session.deliveries.record_ack_or_nack(&before, at.now);
        session.deliveries.record_attempt_outcome(&before, false, at.now);
        rows::edits_to_delete_pending_delivery(session, key).for_each(|edit| state.ledger.add_edit(edit, None));
        state.ledger.add_entry_awaiting_commit(LedgerEntry::Settled(of, key, before));
        state.metrics.session_acknowledged.increment();
    }

    update_stall_timeout(state, at, of);
}

/// Renews the lease on the task that a progress event names. Notes in the event's receipt if the lease is lost.
pub(super) fn renew_lease(state: &mut OwnerState, at: Moment, of: SessionRef, progress: &SessionEvent) {
    let Some(session) = state.table.get_mut(of) else { return };
    let [causation_id, task_id] = [EventMember::CausationId, EventMember::TaskId].map(|member| progress.member(member));
    if causation_id.or(task_id).is_none() {
        return;
    }

    let worker = control_events::worker_name(progress).map(|name| session.streams.worker_id_by_name(&name));
    let report =
        ProgressReport { causation_id, task_id, attempt: control_events::parse_attempt_number(progress), worker };
    let renewal = session.deliveries.renew_leases(report, at.now);
    state.spent += renewal.examined;

    if let Some(worker) = worker.flatten() {
        session.deliveries.record_worker_activity(worker, at.now);
    } else if worker.is_none() && !renewal.is_held {
        for event_id in causation_id.into_iter().chain(task_id) {
            let target = AckTarget { event_id, sequence: None, attempt: None };
            state.spent += record_late_response(&mut session.deliveries, target, true, at);
        }
    }

    // In a session that takes no tasks, progress is an ordinary event.
    if !renewal.is_held && (report.attempt.is_some() || session.subscriptions.values().any(|one| one.mode.is_tracked()))
    {
        progress.tracking_receipt().mark_lost_lease();
    }

    if renewal.examined > 0 {
        update_stall_timeout(state, at, of);
    }
}

/// Calls [`Deliveries::record_late_response_as_activity`], and returns the cost of its search in deliveries.
fn record_late_response(deliveries: &mut Deliveries, target: AckTarget<'_>, is_unexpected: bool, at: Moment) -> usize {
    let before = deliveries.examined();
    deliveries.record_late_response_as_activity(target, is_unexpected, at.now);
    deliveries.examined_since(before) / WORKERS_PER_DELIVERY
}

/// Turns the stall timeout of a session's streams off while its client works through a backlog, and back on afterwards.
fn update_stall_timeout(state: &mut OwnerState, at: Moment, of: SessionRef) {
    let Some(session) = state.table.get_mut(of) else { return };
    let has_backlog = !session.deliveries.is_empty();
    if session.streams.update_backlog_flag(has_backlog, at.now) {
        for (stream, _) in session.streams.streams_sorted_by_worker() {
            state.table.queue_stream_instruction(of, stream, StreamOrder::TolerateStalls(has_backlog));
        }
    }
}

/// Fails the attempt that a nack names.
pub(super) fn handle_nack(state: &mut OwnerState, at: Moment, of: SessionRef, target: AckTarget<'_>, nack: &Nack) {
    let Some(session) = state.table.get_mut(of) else { return };
    live_streams::begin_attempts_of_acked_held_event(session, target, at);
    let refused = session.deliveries.apply_nack(target, nack, at.now);
    state.spent += record_late_response(&mut session.deliveries, target, refused.is_empty(), at);

    for (key, before) in refused {
        session.deliveries.record_ack_or_nack(&before, at.now);
        session.deliveries.record_attempt_outcome(&before, nack.retryable, at.now);

        let session = session.incarnation;
        let sequence = key.sequence;
        let subscription = key.subscription;
        let attempts = before.attempts();
        let at_ms = before.last_attempt_ms().unwrap_or(unix_millis(at.time));
        let edit = Edit::Attempt { session, sequence, subscription, attempts, at_ms };
        state.ledger.add_edit(edit, Some(LedgerEntry::Refused(of, key, before)));

        let at_ms = unix_millis(at.time);
        let error = nack.error.to_string();
        let row = RejectionRow {
            session,
            sequence,
            subscription,
            attempt: attempts,
            at_ms,
            error,
            retryable: nack.retryable,
        };
        state.ledger.add_edit(Edit::Reject(row), None);
    }
}

/// Removes a delivery whose creation was rolled back or whose repeated ack was stored. Returns whether it was pending.
pub(super) fn remove_pending_delivery(state: &mut OwnerState, of: SessionRef, key: PendingKey) -> bool {
    let session = state.table.get_mut(of);
    let was_pending = session.is_some_and(|session| session.deliveries.remove(key).is_some());
    if was_pending {
        state.table.refresh_session_timer_and_accounting(of);
    }
    was_pending
}

/// Rolls back a nack, unless another attempt has begun since.
pub(super) fn undo_nack(state: &mut OwnerState, at: Moment, of: SessionRef, key: PendingKey, before: Pending) {
    let now = state.table.get(of).and_then(|session| session.deliveries.get(key));
    if now.is_some_and(|now| now.attempts() == before.attempts()) {
        restore_delivery(state, at, of, key, before);
    }
}

/// Restores a delivery's previous state, if its subscription still exists.
pub(super) fn restore_delivery(state: &mut OwnerState, at: Moment, of: SessionRef, key: PendingKey, before: Pending) {
    let session = state.table.get_mut(of);
    if let Some(session) = session.filter(|session| session.subscriptions.contains_key(&key.subscription)) {
        session.deliveries.restore(key, before, at.now);
        state.table.refresh_session_timer_and_accounting(of);
    }
}
