//! Answers admin queries on one owner: lists, redrives and subscription deletions (protocol §6).

use crate::engine::service::CoreId;
use crate::protocol::moment::{Moment, format_rfc3339, unix_millis};
use crate::wire::json::{self, ObjectWriter};

use super::ledger::{CommitWaiter, LedgerEntry};
use super::lifecycle::SessionEnding;
use super::routing;
use super::session_table::session::OpenSession;
use super::state::OwnerState;
use super::subscriptions::updates;
use crate::sessions::admin::lists::{AdminList, ListPart, ListRequest};
use crate::sessions::admin::queries::{AdminPart, AdminQuery};
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::mail::{MailForClients, Outbound};
use crate::sessions::pending::PendingKey;
use crate::store::DeadLetterRow;

/// Deliveries looked up at a time.
const PENDING_AT_A_TIME: usize = 256;

/// Replies to an admin query from the core `from`. If it deletes a subscription, returns the ending, which replies
/// later.
pub(super) fn handle_admin_query(
    state: &mut OwnerState,
    at: Moment,
    sent: &mut Outbound,
    from: CoreId,
    query: &AdminQuery,
) -> Option<SessionEnding> {
    let part = match query {
        AdminQuery::List(query) if query.of == AdminList::Pending => AdminPart::List(list_deliveries(state, at, query)),
        AdminQuery::List(query) => AdminPart::List(list_subscriptions(state, query)),
        AdminQuery::Redrive { letter, to_all_subscriptions } => match redrive(state, at, letter, *to_all_subscriptions)
        {
            subscriptions @ Some(1..) => {
                state.ledger.add_commit_waiter(CommitWaiter::Redrive { core: from, subscriptions });
                return None;
            }
            taken => AdminPart::Redriven(taken),
        },
        AdminQuery::Unsubscribe(id, tenant) => {
            let first = state.subscribers.subscription_id_index().iter_from(tenant.as_deref(), id.clone()).next();
            match first.filter(|(found, _)| *found == id).map(|(_, found)| found) {
                None => AdminPart::Unsubscribed(Some(false)),
                Some(_) if !state.ledger.can_accept_edits() => AdminPart::Unsubscribed(None),
                Some(found) if updates::cancel_superseded_request(state, found, id) => {
                    state.ledger.add_entry_awaiting_commit(LedgerEntry::Unsubscribed(from));
                    return None;
                }
                Some(found) => {
                    let error = SessionProtocolError::new(ErrorCode::SessionClosed, "subscription deleted");
                    let ending = SessionEnding::of_subscriptions(state, found.session, vec![found.number], &error);
                    return Some(ending.with_waiting_admin_core(from));
                }
            }
        }
    };

    sent.push_back((from, MailForClients::Part(part).into()));
    None
}

fn list_deliveries(state: &OwnerState, at: Moment, query: &ListRequest) -> ListPart {
    let busy = state.table.sessions_with_pending_deliveries();
    let tenant = query.tenant.as_deref();
    let number = |start: usize| u64::from_str_radix(query.after.as_ref()?.get(start..start + 16)?, 16).ok();
    let mut part = ListPart::empty_with_total_count(busy.pending_delivery_total(tenant) as u64);
    let sessions = busy.sessions_by_age().iter_from(tenant, number(0).zip(number(16)).unwrap_or_default());
    for session in sessions.filter_map(|(_, of)| state.table.get(of)) {
        if !list_session_pending_deliveries(at, query, &session_pagination_key(session), session, &mut part) {
            break;
        }
    }
    part
}

fn list_subscriptions(state: &OwnerState, query: &ListRequest) -> ListPart {
    let after = query.after.as_deref().unwrap_or_default();
    let all = state.subscribers.subscription_id_index().iter_from(query.tenant.as_deref(), after.into());
    let mut part = ListPart::default();
    for (id, of) in all.filter(|(id, _)| ***id != *after) {
        let Some(session) = state.table.get(of.session) else { continue };
        if session.superseded.iter().any(|request| *request.id == **id) {
            continue;
        }
        if !part.push(query, id.to_string(), serialize_subscription(session, of.number)) {
            break;
        }
    }
    part
}

/// Redrives a dead letter. Returns how many subscriptions received it, or `None` if it cannot be stored.
fn redrive(state: &mut OwnerState, at: Moment, letter: &DeadLetterRow, to_all_subscriptions: bool) -> Option<usize> {
    let payload = std::str::from_utf8(&letter.payload).ok();
    let payload = payload.and_then(|payload| json::value_at(payload, 0));
    let original = payload.and_then(|payload| payload.non_null_member("original_event"));
    let Some(event) = original.and_then(|event| state.announcer.parse_without_json_validation(event.text.as_bytes()))
    else {
        return Some(0);
    };
    routing::redrive(state, at, &event, letter, to_all_subscriptions)
}

/// Returns a session's list key, which sorts by age.
fn session_pagination_key(session: &OpenSession) -> String {
    format!("{:016x}{:016x}", session.created_at_ms, session.incarnation)
}

/// Lists a session's pending deliveries after the requested key. Returns false if the part is full.
fn list_session_pending_deliveries(
    at: Moment,
    query: &ListRequest,
    session_key: &str,
    session: &OpenSession,
    part: &mut ListPart,
) -> bool {
    let mut after = PendingKey { sequence: 0, subscription: 0 };
    if let Some(asked) = &query.after {
        if asked.get(..session_key.len()).is_some_and(|asked| asked > session_key) {
            return true;
        }
        if let Some(rest) = asked.strip_prefix(session_key) {
            let number =
                |range: std::ops::Range<usize>| rest.get(range).and_then(|hex| u64::from_str_radix(hex, 16).ok());
            let subscription = number(16..24).and_then(|number| u32::try_from(number).ok());
            after = PendingKey { sequence: number(0..16).unwrap_or(0), subscription: subscription.unwrap_or(0) };
        }
    }

    loop {
        let keys = session.deliveries.page(after, u64::MAX, PENDING_AT_A_TIME);
        let Some(last) = keys.last() else { return true };
        for key in &keys {
            let Some(record) = serialize_pending_delivery(at, session, *key) else { continue };
            let place = format!("{session_key}{:016x}{:08x}", key.sequence, key.subscription);
            if !part.push(query, place, record) {
                return false;
            }
        }
        after = *last;
    }
}

fn serialize_pending_delivery(at: Moment, session: &OpenSession, key: PendingKey) -> Option<Vec<u8>> {
    let delivery = session.deliveries.get(key)?;
    let subscription = session.subscriptions.get(&key.subscription)?;
    let next =
        session.deliveries.next_retry_at(delivery).map(|next| next.0.saturating_sub(at.now.0) + unix_millis(at.time));
    let mut record = ObjectWriter::with_capacity(192);
    record.string("event_id", delivery.event_id());
    record.string("subscription_id", &subscription.id);
    record.number("sequence", key.sequence);
    record.number("attempts", u64::from(delivery.attempts()));
    record.nullable("next_retry_at", next.map(format_rfc3339).as_deref());
    Some(record.finish())
}

fn serialize_subscription(session: &OpenSession, number: u32) -> Vec<u8> {
    let Some(known) = session.subscriptions.get(&number) else { return Vec::new() };
    let acknowledged = session.deliveries.cursor(number).unwrap_or(known.last_sequence);
    let cursor = (acknowledged > 0).then(|| session.cursor(acknowledged));
    let mut record = ObjectWriter::with_capacity(known.posted.len() + 256);
    record.string("id", &known.id);
    record.string("session_id", &session.name);
    record.raw("filter", known.posted.as_bytes());
    record.string("mode", known.mode.wire_name());
    record.number("last_sequence", known.last_sequence);
    record.nullable("last_acknowledged_cursor", cursor.as_deref());
    record.number("pending", session.deliveries.count(number) as u64);
    record.string("created_at", &format_rfc3339(known.created_at_ms));
    record.nullable("dormant_since", session.dormancy.map(|dormancy| format_rfc3339(dormancy.since_ms)).as_deref());
    record.finish()
}
