//! Retries tracked deliveries, and turns those that finally fail into dead letters (protocol §5).

pub(super) mod queue_dispatch;
pub(super) mod timer_budget;
pub(super) mod worker_leases;

use std::sync::Arc;
use std::time::Duration;

use crate::store::{Edit, LeaseRow};

use super::log_lookup::{self, LogRead, LoggedEvent};
use super::routing::{self, cost, event_expired_error};
use super::session_table::session::{OpenSession, start_lease};
use super::session_table::sse_message::{BESIDE_THE_LOG, write_event};
use super::state::OwnerState;
use crate::limits::FRAMING_BYTES;
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::DeliveryStamp;
use crate::sessions::mail::{SessionRef, StreamOrder};
use crate::sessions::output_window::LARGE_BYTES;
use crate::sessions::pending::worker_eligibility::WorkerId;
use crate::sessions::pending::{DeadLetterReason, DueDelivery, Pending, PendingKey};
use crate::sessions::relay_events;

/// The delay before dead letters are tried again while the store rejects writes or is busy with others.
pub(super) const HELD_TIME: Duration = Duration::from_millis(100);

/// Timers that need no event are cheap: this many count as one delivery.
const TIMERS_PER_DELIVERY: usize = 64;

/// Handles a session's due deliveries, within the work limit `left`.
pub(super) fn handle_due_deliveries(state: &mut OwnerState, at: Moment, of: SessionRef, left: &mut usize) {
    let mut timers = 0;
    while *left > 0
        && let Some(session) = state.table.get_mut(of).filter(|session| session.held_until.is_due(at.now))
        && let Some(key) = session.deliveries.due(at.now)
    {
        // The end of a connected worker's attempt counts as traffic.
        if !session.streams.is_empty() {
            session.last_traffic = at.now;
        }

        let is_extended =
            session.deliveries.apply_renewals(key) || session.deliveries.extend_timeout_after_earlier_acks(key);
        if !is_extended {
            session.deliveries.record_lease_timeout(key, at.now);
        }
        if is_extended || session.deliveries.end_lease(key, at.now) || defer_attempt(session, at, key) {
            timers += 1;
            *left -= usize::from(timers % TIMERS_PER_DELIVERY == 0);
            continue;
        }

        *left -= 1;
        if state.ledger.has_many_unwritten_dead_letters(&state.shared) && is_due_as_dead_letter(session, at, key) {
            session.held_until = at.now.after(HELD_TIME);
            return;
        }

        match log_lookup::read_event(state, at, of, key.sequence) {
            LogRead::Loading => return,
            LogRead::Missing => log_lookup::drop_deliveries_of_lost_event(state, of, key.sequence),
            LogRead::Available(logged) => {
                *left = left.saturating_sub(cost(&logged.event) - 1);
                let bytes = logged.event.json().len();
                if may_exceed_stream_window(state, at, of, key, bytes)
                    || !state.table.pause_streams_if_window_full(of, bytes)
                {
                    retry_or_dead_letter(state, at, of, &logged);
                }
            }
        }
    }
}

/// Returns whether a due delivery is the session's last, and becomes a large dead letter whose notice fits in the write
/// queues. No backlog follows that notice, and a paused stream could lose it to the notices of other sessions.
fn may_exceed_stream_window(state: &OwnerState, at: Moment, of: SessionRef, key: PendingKey, bytes: usize) -> bool {
    let Some(session) = state.table.get(of) else { return false };
    bytes >= LARGE_BYTES
        && session.deliveries.len() == 1
        && is_due_as_dead_letter(session, at, key)
        && session.streams.outstanding_bytes() + bytes + FRAMING_BYTES < state.shared.limits.write_queue_bytes_max
}

fn is_due_as_dead_letter(session: &OpenSession, at: Moment, key: PendingKey) -> bool {
    session.deliveries.get(key).is_some_and(|pending| pending.is_expired_or_exhausted(at.now))
}

/// Leaves a due attempt to its work queue, or to the next stream if none is live. Returns whether it did.
fn defer_attempt(session: &mut OpenSession, at: Moment, key: PendingKey) -> bool {
    let is_queued = session.deliveries.queues().options(key.subscription).is_some();
    let is_over = session.deliveries.get(key).is_none_or(|pending| pending.is_expired_or_exhausted(at.now));
    if is_over || (session.streams.has_live() && !is_queued) {
        return false;
    }
    session.deliveries.take_due(at.now);
    if !is_queued && !session.streams.is_empty() {
        session.missed.push(key);
    }
    true
}

/// Retries or dead-letters the first due delivery, whose event is `logged`.
fn retry_or_dead_letter(state: &mut OwnerState, at: Moment, of: SessionRef, logged: &LoggedEvent) {
    let Some(session) = state.table.get_mut(of) else { return };
    match session.deliveries.take_due(at.now) {
        None => {}
        Some(DueDelivery::Attempt(key)) => send_attempt(state, at, of, key, logged, None),
        Some(DueDelivery::DeadLetter(key, pending, _)) if !state.ledger.can_accept_edits() => {
            session.deliveries.track(key, pending);
            session.held_until = at.now.after(HELD_TIME);
        }
        Some(DueDelivery::DeadLetter(key, pending, why)) => {
            // Only a stream that has waited for output grants could still get this event.
            if logged.is_expired && session.wait_clock.has_ever_run() {
                session.expiry_notes.record_dead_letter(key.sequence);
            }

            let error = dead_letter_error_json(why, &pending);
            routing::dead_letter(state, at, of, key, &pending, &error, logged.event.json());
        }
    }
}

fn dead_letter_error_json(why: DeadLetterReason, pending: &Pending) -> Vec<u8> {
    match (why, pending.nack()) {
        (DeadLetterReason::Expired, _) => event_expired_error().to_json(),
        (DeadLetterReason::Nacked, Some(nack)) => nack.error.as_bytes().to_vec(),
        _ => SessionProtocolError::new(ErrorCode::SessionTimeout, "no acknowledgement").to_json(),
    }
}

/// Sends an attempt to all live streams, or `to` one worker. `event.redelivered` precedes an event sent before.
pub(super) fn send_attempt(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    key: PendingKey,
    logged: &LoggedEvent,
    to: Option<WorkerId>,
) {
    let at_ms = unix_millis(at.time);
    let Some(session) = state.table.get_mut(of) else { return };
    let before = session.deliveries.get(key).map_or(0, Pending::attempts);
    let Some((attempt, lease)) = start_lease(&mut session.deliveries, key, &logged.event, at) else { return };
    let Some(subscription) = session.subscriptions.get(&key.subscription) else { return };

    let PendingKey { sequence, subscription: number } = key;
    state.ledger.add_edit_retried_until_stored(Edit::Attempt {
        session: session.incarnation,
        sequence,
        subscription: number,
        attempts: attempt.number,
        at_ms,
    });
    state.metrics.session_retries.add(u64::from(attempt.is_retry(before)));

    let notice = attempt.again.then(|| {
        let payload = relay_events::redelivered_payload(logged.event.id(), &subscription.id, attempt.number);
        let cursor = session.cursor(session.first_unreadable_sequence() - 1);
        state.announcer.build_event_outside_log("event.redelivered", &session.name, &cursor, &payload, at.time)
    });

    let cursor = session.cursor(sequence);
    let stamp = DeliveryStamp { mode: logged.mode.max(subscription.mode), place: Some((sequence, &cursor)) };
    // A client's position in the log must never move back.
    let has_id = sequence > session.last_shown;
    session.last_shown = session.last_shown.max(sequence);
    let messages = notice.iter().map(|notice| (notice, false, BESIDE_THE_LOG, None));
    let messages = messages.chain([(&logged.event, has_id, stamp, Some(lease))]);

    if let Some((worker, (stream, is_named))) = to.zip(to.and_then(|worker| session.streams.worker_stream(worker))) {
        session.deliveries.assign_worker(key, worker, is_named);
        if let Some(worker) = session.streams.get_mut(stream).and_then(|attached| attached.name.clone()) {
            state.ledger.add_trailing_edit(Edit::SaveLease(LeaseRow {
                session: session.incarnation,
                sequence,
                subscription: number,
                attempt: attempt.number,
                worker,
                task_hash: session.deliveries.get(key).map_or(0, Pending::task_id_hash),
                timeout_ms: lease.ack_timeout_ms,
            }));
        }

        let own_reports_only = session.streams.name_if_own_reports_only(stream).is_some();
        let id = if own_reports_only { &cursor } else { logged.event.id() };
        let mut text = Vec::new();
        messages.for_each(|(event, has_id, stamp, lease)| {
            write_event(&mut text, event, has_id.then_some(id), &stamp, lease, session.version)
        });
        session.streams.record_sent_bytes(text.len());
        state.table.queue_stream_instruction(of, stream, StreamOrder::Send(text));
    } else {
        messages.for_each(|(event, has_id, stamp, lease)| {
            _ = state.table.queue_live_event(of, event, has_id, &stamp, lease)
        });
    }

    if let Some(notice) = notice {
        state.announcer.enqueue(of, Arc::new(notice), false);
    }
}
