//! Keeps an accepted event that had no subscriber as a dead letter, until a repost reaches a queue (protocol §5).
//!
//! Only the core that serves a POST knows that no core had a subscriber. Before it responds, it sends such events back
//! to the owner of the posting session. It also sends those that a queue has stored and that may have a letter from an
//! earlier post.
//!
//! Invariant: a letter is deleted only after its event's deliveries are stored. A crash in between leaves both, and the
//! producer, which got no response, deletes the letter with its next repost.

use std::sync::Arc;

use super::{NotStored, cost, count_and_log_dead_letter, route_relay_event};
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::SessionEvent;
use crate::sessions::mail::{Outbound, SessionName};
use crate::sessions::owner::ledger::dedup::Fingerprint;
use crate::sessions::owner::matching::{MatchedSubscription, Origin};
use crate::sessions::owner::state::OwnerState;
use crate::sessions::relay_events::DeadLetterNotice;
use crate::store::{DeadLetterRow, Edit};

/// Marks a task as received if the posting session, or that of a matching subscription, has a stream. A session without
/// one may time out, and then drops its untracked events unread.
pub(super) fn record_streams(
    state: &OwnerState,
    event: &SessionEvent,
    origin: &Origin,
    matched: &[MatchedSubscription],
) {
    let has_stream = |of| state.table.get(of).is_some_and(|session| !session.streams.is_empty());
    if event.needs_any_receiver() && matched.iter().map(|one| one.by.session).chain(origin.session).any(has_stream) {
        event.tracking_receipt().mark_received();
    }
}

/// Deletes the dead letter of an event that a tracked subscription has taken, or else stores one. Returns how many
/// `Stored` replies other cores will send for the notice.
pub(crate) fn store_or_delete_dead_letter(
    state: &mut OwnerState,
    at: Moment,
    sent: &mut Outbound,
    event: &SessionEvent,
    session: &SessionName,
) -> Result<usize, NotStored> {
    state.spent += cost(event);
    let content = Fingerprint::from_event(event.json());
    let key = DeadLetterRow::no_subscriber_key(content.0);
    let tenant = session.tenant.as_deref().map(str::to_owned);
    if event.tracking_receipt().is_accepted() {
        state.ledger.add_edit(Edit::DropNoSubscriberLetter { session: session.name.to_string(), tenant, key }, None);
        return Ok(0);
    }
    if !state.ledger.can_accept_edits() {
        return Err(NotStored);
    }

    let error = SessionProtocolError::new(ErrorCode::SessionError, "no subscriber").to_json();
    let notice = DeadLetterNotice {
        event: event.id(),
        subscription: "",
        target: "",
        attempts: 0,
        last_attempt_ms: None,
        error: &error,
        original: event.json(),
    };
    let payload: Arc<[u8]> = notice.payload(None).into();
    let row = Box::new(DeadLetterRow {
        id: state.announcer.id("dl", at.time),
        session: session.name.to_string(),
        tenant,
        incarnation: 0,
        subscription_id: String::new(),
        event_id: key,
        created_at_ms: unix_millis(at.time),
        payload: Arc::clone(&payload),
    });
    state.ledger.add_edit(Edit::SaveNoSubscriberLetter { row, may_exist: true }, None);

    // Only the store knows whether the letter is new. Reposts are reported once per deduplication window.
    let fingerprint = content.for_no_subscriber_letter(session.tenant.as_deref());
    if state.ledger.dedup_window().contains(fingerprint, at.now) {
        return Ok(0);
    }
    state.ledger.record_fingerprint(0, fingerprint, at, &state.shared);
    count_and_log_dead_letter(state, at, &session.name, &notice);

    // Announcing the dead letter of an `event.dead_lettered` could loop forever.
    if event.kind() == "event.dead_lettered" {
        return Ok(0);
    }
    // The posting session may have ended, so the notice goes only to subscriptions.
    let origin = Origin { session: None, tenant: session.tenant.clone(), is_logged: true };
    let announcement = state.announcer.event("event.dead_lettered", &session.name, None, &payload, at.time);
    Ok(route_relay_event(state, at, sent, &origin, Arc::new(announcement)))
}
