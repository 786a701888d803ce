//! Sends logged events to a session's live streams, at once or after their commit (`session_table/pacing.rs`).

use super::{cost, expires_at, was_valid_before_delay};
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::event::{DeliveryStamp, SessionEvent};
use crate::sessions::mail::SessionRef;
use crate::sessions::owner::session_table::pacing::LoggedDelivery;
use crate::sessions::owner::session_table::session::{OpenSession, reset_live_delay_if_caught_up, start_lease};
use crate::sessions::owner::state::OwnerState;
use crate::sessions::pending::PendingKey;
use crate::sessions::pending::lease::AckTarget;
use crate::store::Edit;

/// Sends an event to the live streams, if there are any, and begins its first attempts.
pub(super) fn send_event_to_live_streams(
    state: &mut OwnerState,
    at: Moment,
    to: SessionRef,
    event: &SessionEvent,
    delivery: &LoggedDelivery,
) {
    let Some(session) = state.table.get_mut(to).filter(|session| session.streams.has_live()) else { return };
    let LoggedDelivery { sequence, mode, .. } = *delivery;

    let mut highest = delivery.attempt;
    let mut is_queued = mode.is_tracked();
    for &subscription in &delivery.subscriptions {
        if session.deliveries.queues().options(subscription).is_some() {
            continue;
        }
        is_queued = false;
        if delivery.attempt.is_some() {
            break;
        }

        let key = PendingKey { sequence, subscription };
        let Some((attempt, stamp)) = start_lease(&mut session.deliveries, key, event, at) else { continue };
        highest = highest.max(Some(stamp));
        if !delivery.is_attempt_stored {
            let session = session.incarnation;
            let attempts = attempt.number;
            let at_ms = unix_millis(at.time);
            state.ledger.add_edit_retried_until_stored(Edit::Attempt {
                session,
                sequence,
                subscription,
                attempts,
                at_ms,
            });
        }
    }

    // The subscriptions may have become work queues while the event was held.
    if !is_queued {
        session.last_shown = sequence;
        let cursor = session.cursor(sequence);
        let stamp = DeliveryStamp { mode, place: Some((sequence, &cursor)) };
        if session.is_report(sequence) {
            state.table.queue_live_report(to, event, &stamp);
        } else {
            state.table.queue_live_event(to, event, true, &stamp, highest);
        }
    }
}

/// Begins the first attempts of a held event that an ack or nack names, if live streams will get the event. This lets
/// one POST carry an event and its answer. Returns whether there was such an event.
pub(crate) fn begin_attempts_of_acked_held_event(session: &mut OpenSession, target: AckTarget<'_>, at: Moment) -> bool {
    let held =
        session.deliveries.oldest_unsent_sequence_for_ack(target).and_then(|sequence| session.held.get_mut(sequence));
    let Some((delivery, event)) = held.filter(|(delivery, _)| delivery.is_attempt_stored) else { return false };
    for &subscription in &delivery.subscriptions {
        if session.deliveries.queues().options(subscription).is_none() {
            let key = PendingKey { sequence: delivery.sequence, subscription };
            let lease = start_lease(&mut session.deliveries, key, event, at);
            delivery.attempt = delivery.attempt.max(lease.map(|(_, stamp)| stamp));
        }
    }
    true
}

/// Sends the held events that no longer wait for a commit, as far as the output window allows.
pub(crate) fn send_committed_held_events(state: &mut OwnerState, at: Moment, of: SessionRef) {
    let has_waited =
        state.table.has_output_grant(of) || state.table.get(of).is_some_and(|session| session.awaits_output_grant());

    while let Some(session) = state.table.get(of)
        && let Some((&LoggedDelivery { sequence, mode, is_paced, .. }, copy)) = session.held.first_held_event()
        && session.deliveries.is_stored(sequence)
    {
        let is_withdrawn = session.held.has_commit_failed(sequence);
        let delay = session.wait_clock.delay_since(session.streams.live_delayed_from(), at.now);
        let has_pending = !session.deliveries.is_empty();
        // A paused stream reads the log, which may have evicted the events that waited for a grant.
        let needs_live_stream = has_waited && !is_withdrawn && (!mode.is_tracked() || sequence < session.log.first());

        match copy.map(|event| event.json().len()) {
            None => state.table.pause_live_streams(of),
            Some(bytes) => {
                if (is_paced || has_waited) && !is_withdrawn && !state.table.admit_live_output(of, bytes, at.now) {
                    break;
                }
                if has_pending && needs_live_stream {
                    state.table.pause_streams_if_write_queue_full(of, bytes);
                } else if has_pending {
                    state.table.pause_streams_before_new_event(of, bytes, is_paced);
                }
            }
        }

        let Some((delivery, event)) = state.table.take_held_event(of) else { continue };
        if is_withdrawn {
            continue;
        }
        state.spent += cost(&event);

        // A redriven event is sent although it has expired. So is an untracked one that expired while it waited for a
        // grant, as if it had waited in the write queue, because nothing would report its loss.
        let is_delayed_by_relay =
            !mode.is_tracked() && was_valid_before_delay(&event, at, delay + event.intake_delay());
        let is_expired = expires_at(&event, at).is_some_and(|deadline| deadline.is_due(at.now));
        if !is_expired || is_delayed_by_relay || is_redriven_without_expiry(state, of, &delivery) {
            send_event_to_live_streams(state, at, of, &event, &delivery);
        } else {
            state.count_skipped_expired_event();
        }
    }
    if let Some(session) = state.table.get_mut(of) {
        reset_live_delay_if_caught_up(session, at.now);
        // A held copy can outlast its event in the log.
        session.held.shrink_and_forget_before(session.log.first().min(session.first_unreadable_sequence()));
    }
    state.table.refresh_session_timer_and_accounting(of);
}

/// Returns whether an event that has an expiry time is pending without one.
fn is_redriven_without_expiry(state: &OwnerState, of: SessionRef, delivery: &LoggedDelivery) -> bool {
    let keys =
        delivery.subscriptions.iter().map(|&subscription| PendingKey { sequence: delivery.sequence, subscription });
    keys.filter_map(|key| state.table.get(of)?.deliveries.get(key)).any(|pending| !pending.expires())
}
