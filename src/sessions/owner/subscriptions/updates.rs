//! Changes the options of a subscription, and cancels the requests for it (protocol §4).
//!
//! A client may change `max_in_flight` or `distribution` by subscribing again and cancelling the first id. So each set
//! of options has its own id, and the earlier requests are kept as *superseded* ones. The subscription ends only when
//! its last request is cancelled. Clients that set `queue`, `prefetch` or `ack_timeout_ms` expect a single id.
//!
//! A superseded request is stored as a subscription row with the mode [`SUPERSEDED`], and with its subscription's
//! number in `last_sequence`.
//!
//! The sender, `from_cursor` and the order of filter values do not make a request different. The admin API lists only
//! the current id, and deleting that ends the subscription. A nameless request with the filter and mode of a named
//! queue gets the queue's id and changes nothing.

use std::borrow::Cow;

use super::{find_by_id, parse_queue_name, parse_stored_options};
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::event::SessionEvent;
use crate::sessions::mail::SessionRef;
use crate::sessions::owner::ledger::rows;
use crate::sessions::owner::matching::SubscriptionRef;
use crate::sessions::owner::session_table::session::{OpenSession, SessionSubscription, SupersededRequest};
use crate::sessions::owner::state::OwnerState;
use crate::store::{Edit, SubscriptionRow};
use crate::wire::json::value_at;

pub(crate) const SUPERSEDED: &str = "superseded";

/// The most superseded requests per subscription. Above it, the oldest is forgotten, as if it had been cancelled.
const SUPERSEDED_MAX: usize = 8;

/// Gives a subscription the options of `request`, which differ from its current ones.
pub(super) fn update_options(state: &mut OwnerState, at: Moment, of: SubscriptionRef, request: &SessionEvent) {
    state.subscribers.update_id_index(&state.table, of, false);

    let posted = request.payload().text;
    let Some(session) = state.table.get(of.session) else { return };
    let Some(known) = session.subscriptions.get(&of.number) else { return };
    let id = if parse_queue_name(posted).is_some()
        || (sets_queue_prefetch_or_ack_timeout(posted) && sets_queue_prefetch_or_ack_timeout(&known.posted))
    {
        known.id.clone()
    } else {
        let earlier = find_superseded_with_same_options(session, of.number, posted)
            .and_then(|index| remove_superseded_request(state, of.session, index));
        earlier.map_or_else(|| state.announcer.id("sub", at.time).into(), |earlier| earlier.id)
    };

    let source = request.source().into();
    let row = 0;
    let replaced = replace_current_request(
        state,
        at,
        of,
        SupersededRequest { subscription: of.number, row, id, source, posted: posted.into() },
    );
    match replaced {
        Some(replaced) if !sets_queue_prefetch_or_ack_timeout(posted) => {
            store_superseded_request(state, at, of, replaced)
        }
        _ => drop_all_superseded_requests(state, of),
    }

    state.subscribers.update_id_index(&state.table, of, true);
}

/// Cancels the request with this id. Returns its subscription's number if that must end, because it has no other
/// request. Otherwise the newest remaining request sets the options.
pub(crate) fn cancel_subscription_request(
    state: &mut OwnerState,
    at: Moment,
    session: SessionRef,
    id: &str,
) -> Option<u32> {
    let open = state.table.get(session)?;
    let Some(number) = find_by_id(open, id) else {
        let number = open.superseded.iter().find(|request| *request.id == *id)?.subscription;
        if !open.subscriptions.get(&number)?.is_over {
            cancel_superseded_request(state, SubscriptionRef { session, number }, id);
        }
        return None;
    };
    let Some(index) = open.superseded.iter().rposition(|request| request.subscription == number) else {
        return Some(number);
    };
    let of = SubscriptionRef { session, number };
    state.subscribers.update_id_index(&state.table, of, false);
    let newest = remove_superseded_request(state, session, index)?;
    replace_current_request(state, at, of, newest);
    state.subscribers.update_id_index(&state.table, of, true);
    None
}

/// Removes the superseded request with this id from a subscription that has not ended. Returns whether there was one.
pub(crate) fn cancel_superseded_request(state: &mut OwnerState, of: SubscriptionRef, id: &str) -> bool {
    let session = state.table.get(of.session);
    let Some(index) = session.and_then(|session| session.superseded.iter().position(|one| *one.id == *id)) else {
        return false;
    };
    state.subscribers.update_id_index(&state.table, of, false);
    remove_superseded_request(state, of.session, index);
    state.subscribers.update_id_index(&state.table, of, true);
    true
}

/// Removes all superseded requests of a subscription whose ids are not in the index.
pub(crate) fn drop_all_superseded_requests(state: &mut OwnerState, of: SubscriptionRef) {
    while let Some(session) = state.table.get(of.session)
        && let Some(index) = session.superseded.iter().position(|request| request.subscription == of.number)
    {
        remove_superseded_request(state, of.session, index);
    }
}

/// Restores a superseded request after a restart. Its subscription must have been restored.
pub(crate) fn restore_superseded_request(state: &mut OwnerState, of: SessionRef, row: SubscriptionRow) {
    let Some(session) = state.table.get_mut(of) else { return };
    session.next_subscription = session.next_subscription.max(row.number + 1);
    let number = u32::try_from(row.last_sequence).ok().filter(|number| session.subscriptions.contains_key(number));
    let Some(number) = number else { return };
    let id = row.id.into();
    let source = row.source.into();
    let posted = row.filter.into();
    add_superseded_request_in_memory(
        session,
        SupersededRequest { subscription: number, row: row.number, id, source, posted },
    );
    state.subscribers.update_id_index(&state.table, SubscriptionRef { session: of, number }, true);
}

/// Returns the index of the superseded request that has the same options as the payload `posted`.
pub(super) fn find_superseded_with_same_options(session: &OpenSession, number: u32, posted: &str) -> Option<usize> {
    let mode = session.subscriptions.get(&number)?.mode;
    session.superseded.iter().position(|request| {
        request.subscription == number
            && parse_stored_options(&request.posted, mode) == parse_stored_options(posted, mode)
    })
}

fn sets_queue_prefetch_or_ack_timeout(posted: &str) -> bool {
    value_at(posted, 0).is_some_and(|payload| {
        ["queue", "prefetch", "ack_timeout_ms"].iter().any(|name| payload.non_null_member(name).is_some())
    })
}

/// Makes `request` the current one of its subscription. Returns the request that it replaces.
fn replace_current_request(
    state: &mut OwnerState,
    at: Moment,
    of: SubscriptionRef,
    mut request: SupersededRequest,
) -> Option<SupersededRequest> {
    let session = state.table.get_mut(of.session)?;
    let known = session.subscriptions.get_mut(&of.number)?;
    session.subscription_bytes -= known.bytes();
    std::mem::swap(&mut known.id, &mut request.id);
    std::mem::swap(&mut known.source, &mut request.source);
    std::mem::swap(&mut known.posted, &mut request.posted);
    session.subscription_bytes += known.bytes();
    session.deliveries.set_subscription_options(of.number, parse_stored_options(&known.posted, known.mode), at.now);
    state.spent += session.deliveries.count(of.number);
    state.ledger.add_edit_retried_until_stored(Edit::SaveSubscription(rows::subscription(
        session.incarnation,
        of.number,
        known,
    )));
    Some(request)
}

/// Keeps and stores a request that has been replaced.
fn store_superseded_request(state: &mut OwnerState, at: Moment, of: SubscriptionRef, mut request: SupersededRequest) {
    let Some(session) = state.table.get_mut(of.session) else { return };
    request.row = session.next_subscription;
    session.next_subscription += 1;
    state.ledger.add_edit_retried_until_stored(Edit::SaveSubscription(SubscriptionRow {
        session: session.incarnation,
        number: request.row,
        id: request.id.to_string(),
        source: request.source.to_string(),
        filter: request.posted.to_string(),
        mode: Cow::Borrowed(SUPERSEDED),
        created_at_ms: unix_millis(at.time),
        last_sequence: of.number.into(),
    }));
    add_superseded_request_in_memory(session, request);
    let is_own = |request: &SupersededRequest| request.subscription == of.number;
    if session.superseded.iter().filter(|request| is_own(request)).count() > SUPERSEDED_MAX
        && let Some(oldest) = session.superseded.iter().position(is_own)
    {
        remove_superseded_request(state, of.session, oldest);
    }
}

fn add_superseded_request_in_memory(session: &mut OpenSession, request: SupersededRequest) {
    session.subscription_bytes += SessionSubscription::footprint_for_request(&request.posted, &request.source);
    session.superseded.push(request);
}

/// Removes a superseded request from memory and from the database.
fn remove_superseded_request(state: &mut OwnerState, of: SessionRef, index: usize) -> Option<SupersededRequest> {
    let session = state.table.get_mut(of)?;
    let request = session.superseded.remove(index);
    session.subscription_bytes -= SessionSubscription::footprint_for_request(&request.posted, &request.source);
    state.ledger.add_edit_retried_until_stored(Edit::DropSubscription {
        session: session.incarnation,
        subscription: request.row,
    });
    Some(request)
}
