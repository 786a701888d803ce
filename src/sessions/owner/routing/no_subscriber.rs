//! Keeps an accepted event that had no subscriber as a dead letter, until a repost reaches a queue (protocol §5).
//!
//! Only the core that serves a POST knows that no core had a subscriber. Before it responds, it sends such events back
//! to the owner of the posting session. It also sends those that a queue has stored and that may have a letter from an
//! earlier post. Only the store knows whether a letter is new and fits under the byte limit, so the event of a new
//! letter is sent back once more after the commit, to be announced.
//!
//! Invariant: a letter is deleted only after its event's deliveries are stored. A crash in between leaves both, and the
//! producer, which got no response, deletes the letter with its next repost.

use std::sync::{Arc, LazyLock};

use super::{NotStored, cost, count_and_log_dead_letter, route_relay_event};
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::{RequiredReceiver, SessionEvent};
use crate::sessions::mail::{Outbound, SessionName};
use crate::sessions::owner::ledger::dedup::Fingerprint;
use crate::sessions::owner::matching::{MatchedSubscription, Origin};
use crate::sessions::owner::state::OwnerState;
use crate::sessions::relay_events::DeadLetterNotice;
use crate::store::{DeadLetterRow, Edit};

/// Marks an event as received if a session whose stream suffices for it has one. A session without a stream may time
/// out, and then drops its untracked events unread.
pub(super) fn record_streams(
    state: &OwnerState,
    event: &SessionEvent,
    origin: &Origin,
    matched: &[MatchedSubscription],
) {
    let posting_session = match event.required_receiver() {
        RequiredReceiver::Any => origin.session,
        RequiredReceiver::Subscriber => None,
        RequiredReceiver::None | RequiredReceiver::TrackedSubscription => return,
    };

    let has_stream = |of| state.table.get(of).is_some_and(|session| !session.streams.is_empty());
    if matched.iter().map(|one| one.by.session).chain(posting_session).any(has_stream) {
        event.tracking_receipt().mark_received();
    }
}

/// Deletes the dead letter of an event that a tracked subscription has taken. Otherwise stores one, or announces the
/// one that has been stored. Returns how many `Stored` replies other cores will send for the notice.
pub(crate) fn handle_letter_work(
    state: &mut OwnerState,
    at: Moment,
    sent: &mut Outbound,
    event: &SessionEvent,
    session: &SessionName,
) -> Result<usize, NotStored> {
    state.spent += cost(event);
    let receipt = event.tracking_receipt();
    if receipt.letter_outcome().is_some() {
        return Ok(announce_dead_letter(state, at, sent, event, session));
    }

    let key = DeadLetterRow::no_subscriber_key(Fingerprint::from_event(event.json()).0);
    let tenant = session.tenant.as_deref().map(str::to_owned);
    if receipt.is_accepted() {
        state.ledger.add_edit(Edit::DropNoSubscriberLetter { session: session.name.to_string(), tenant, key }, None);
        return Ok(0);
    }
    if !state.ledger.can_accept_edits() {
        return Err(NotStored);
    }

    let row = Box::new(DeadLetterRow {
        id: state.announcer.id("dl", at.time),
        session: session.name.to_string(),
        tenant,
        incarnation: 0,
        subscription_id: String::new(),
        event_id: key,
        created_at_ms: unix_millis(at.time),
        payload: notice_for(event).payload(None).into(),
    });
    let outcome = receipt.await_letter_outcome();
    state.ledger.add_edit(Edit::SaveNoSubscriberLetter { row, may_exist: true, outcome }, None);
    Ok(0)
}

/// Returns how many `Stored` replies other cores will send for the notice.
fn announce_dead_letter(
    state: &mut OwnerState,
    at: Moment,
    sent: &mut Outbound,
    event: &SessionEvent,
    session: &SessionName,
) -> usize {
    let notice = notice_for(event);
    count_and_log_dead_letter(state, at, &session.name, &notice);

    // Announcing the dead letter of an `event.dead_lettered` could loop forever.
    if event.kind() == "event.dead_lettered" {
        return 0;
    }
    // The posting session may have ended, so the notice goes only to subscriptions.
    let origin = Origin { session: None, tenant: session.tenant.clone(), is_logged: true };
    let announcement =
        state.announcer.event("event.dead_lettered", &session.name, None, &notice.payload(None), at.time);
    route_relay_event(state, at, sent, &origin, Arc::new(announcement))
}

fn notice_for(event: &SessionEvent) -> DeadLetterNotice<'_> {
    static ERROR: LazyLock<Vec<u8>> =
        LazyLock::new(|| SessionProtocolError::new(ErrorCode::SessionError, "no subscriber").to_json());

    DeadLetterNotice {
        event: event.id(),
        subscription: "",
        target: "",
        attempts: 0,
        last_attempt_ms: None,
        error: &ERROR,
        original: event.json(),
    }
}
