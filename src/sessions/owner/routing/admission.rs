//! Decides which tracked subscriptions take a posted event (protocol §2): not those that already have it, and not those
//! that are full.
//!
//! Whether a full subscription gets a dead letter depends on the other cores. If no tracked subscription on any core
//! took the event, the response asks the producer to retry. Otherwise the core that serves the POST sends the event
//! here again, for [`dead_letter_for_subscriptions_at_capacity`].
//!
//! A redrive counts as taking the event. A subscription for which the event became a dead letter takes it again, even
//! after a late ack. Other sessions' `best_effort` subscriptions, and the log of a publisher that does not track the
//! event, get every copy. A full subscription beyond the 64 that a response names gets its dead letter even if the
//! event is rejected.

use std::sync::Arc;

use super::{NotStored, cost, dead_letter};
use crate::protocol::moment::Moment;
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::SessionEvent;
use crate::sessions::event::receipt::FullSubscription;
use crate::sessions::mail::SessionRef;
use crate::sessions::owner::ledger::dedup::Fingerprint;
use crate::sessions::owner::matching::{MatchedSubscription, SubscriptionRef};
use crate::sessions::owner::session_table::session::PENDING_BYTES;
use crate::sessions::owner::state::OwnerState;
use crate::sessions::pending::{Pending, PendingKey};
use crate::store::DeadLetterRow;

/// Whether a subscription of the publisher's session does not take an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnSession {
    /// The session's log must not get an untracked copy either.
    Skipped,
    NotSkipped,
}

/// Removes the subscriptions that do not take `event` from `matched`, and records why in the event's receipt.
/// `own` is the publisher's session.
pub(super) fn retain_accepting_subscriptions(
    state: &mut OwnerState,
    at: Moment,
    event: &SessionEvent,
    own: Option<SessionRef>,
    matched: &mut Vec<MatchedSubscription>,
) -> OwnSession {
    let content = Fingerprint::from_event(event.json());
    let mut taken = 0;
    let mut skips_own = false;
    let mut repeats = Vec::new();

    matched.retain(|&MatchedSubscription { by, mode }| {
        if !mode.is_tracked() {
            return true;
        }

        let Some(session) = state.table.get(by.session) else { return true };
        let incarnation = session.incarnation;
        let is_id_limit_reached = session.deliveries.is_event_id_at_limit(event.id());
        let fingerprint = content.for_subscription(incarnation, by.number);

        if state.ledger.dedup_window().contains(fingerprint, at.now) {
            event.mark_subscriber_matched();
            event.tracking_receipt().mark_duplicate();
            repeats.push(by.session);
        } else if is_id_limit_reached || !has_capacity_for_pending_deliveries(state, by, taken + 1) {
            record_subscription_at_capacity(state, at, event, by);
        } else {
            taken += 1;
            event.tracking_receipt().mark_accepted();
            state.ledger.record_fingerprint(incarnation, fingerprint, at, &state.shared);
            return true;
        }

        state.spent += 1;
        skips_own |= own == Some(by.session);
        false
    });

    // A session that already has the event does not get it again through a best-effort subscription. `repeats` is
    // sorted, because `matched` is.
    matched.retain(|one| one.mode.is_tracked() || repeats.binary_search(&one.by.session).is_err());
    if skips_own { OwnSession::Skipped } else { OwnSession::NotSkipped }
}

/// Remembers that subscriptions take a dead letter's event again, so that a producer's retry is a duplicate. If the
/// event had no subscriber, removes those from `matched` that a repost has reached first, and returns how many of them
/// have stored it.
pub(super) fn admit_redrive(
    state: &mut OwnerState,
    at: Moment,
    event: &SessionEvent,
    letter: &DeadLetterRow,
    matched: &mut Vec<MatchedSubscription>,
) -> usize {
    let content = Fingerprint::from_event(event.json());
    let mut reached = 0;
    matched.retain(|MatchedSubscription { by, .. }| {
        let Some(incarnation) = state.table.get(by.session).map(|session| session.incarnation) else { return true };
        let fingerprint = content.for_subscription(incarnation, by.number);
        if !state.ledger.dedup_window().contains(fingerprint, at.now) {
            state.ledger.record_fingerprint(incarnation, fingerprint, at, &state.shared);
        } else if letter.had_no_subscriber() {
            reached += usize::from(!state.ledger.is_fingerprint_unstored(fingerprint));
            return false;
        }
        true
    });
    reached
}

/// Returns whether a subscription may have another pending delivery, and there is memory for `count` of them.
pub(super) fn has_capacity_for_pending_deliveries(state: &mut OwnerState, of: SubscriptionRef, count: usize) -> bool {
    let pending = state.table.get(of.session).map_or(0, |session| session.deliveries.count(of.number));
    pending < state.shared.limits.session_pending_max
        && state.table.can_add_delivery(of.session)
        && state.table.evict_log_events_to_free_bytes(count * PENDING_BYTES)
}

fn record_subscription_at_capacity(state: &mut OwnerState, at: Moment, event: &SessionEvent, of: SubscriptionRef) {
    let Some(session) = state.table.get(of.session) else { return };
    let Some(subscription) = session.subscriptions.get(&of.number) else { return };
    let full = FullSubscription {
        core: state.core,
        address: [of.session.slot, of.session.generation, of.number],
        id: Arc::from(&*subscription.id),
        session: Arc::clone(&session.name),
    };
    if !event.tracking_receipt().record_subscription_at_capacity(full) {
        store_overflow_dead_letter(state, at, event, of);
    }
}

/// Stores a dead letter for each of this core's subscriptions that had no capacity for an accepted event.
pub(crate) fn dead_letter_for_subscriptions_at_capacity(
    state: &mut OwnerState,
    at: Moment,
    event: &SessionEvent,
) -> Result<(), NotStored> {
    if !state.ledger.can_accept_edits() {
        return Err(NotStored);
    }

    let own: Vec<_> = event
        .tracking_receipt()
        .subscriptions_at_capacity()
        .iter()
        .filter(|full| full.core == state.core)
        .cloned()
        .collect();

    let content = Fingerprint::from_event(event.json());
    for FullSubscription { address: [slot, generation, number], .. } in own {
        let of = SubscriptionRef { session: SessionRef { slot, generation }, number };
        let session = state.table.get(of.session).filter(|session| session.subscriptions.contains_key(&number));
        let Some(incarnation) = session.map(|session| session.incarnation) else { continue };

        // A retry gets no second dead letter, but is delivered once there is capacity.
        let fingerprint = content.for_subscription(incarnation, number).for_overflow_dead_letter();
        if state.ledger.dedup_window().contains(fingerprint, at.now) {
            event.tracking_receipt().mark_duplicate();
        } else {
            state.ledger.record_fingerprint(incarnation, fingerprint, at, &state.shared);
            store_overflow_dead_letter(state, at, event, of);
        }
    }

    Ok(())
}

/// Stores a dead letter for an event that was never pending.
fn store_overflow_dead_letter(state: &mut OwnerState, at: Moment, event: &SessionEvent, of: SubscriptionRef) {
    state.spent += cost(event);
    // Sequence 0 stands for an event that is not in the log.
    let key = PendingKey { sequence: 0, subscription: of.number };
    let pending = Pending::new(event.id(), event.retry().unwrap_or_default(), None, 0);
    dead_letter(state, at, of.session, key, &pending, &too_many_pending_error().to_json(), event.json());
}

/// Returns the error in the dead letter of a full subscription.
pub(super) fn too_many_pending_error() -> SessionProtocolError {
    SessionProtocolError::new(ErrorCode::SessionError, "too many pending")
}
