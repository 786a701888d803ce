//! Creates and updates subscriptions (protocol §4).
//!
//! A subscription matches as soon as it is requested, because its client may rely on it once the POST is answered. It
//! is revoked if its commit fails.

pub(crate) mod updates;
mod warnings;

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::store::Edit;

use super::ledger::LedgerEntry;
use super::ledger::rows::{self, SEQUENCES_RESERVED};
use super::matching::SubscriptionRef;
use super::replays::LogReplay;
use super::routing;
use super::session_table::session::{OpenSession, SessionSubscription};
use super::state::OwnerState;
use crate::protocol::moment::{Moment, format_rfc3339, unix_millis};
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::endpoints::{NAME_BYTES_MAX, is_valid_name};
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::SessionEvent;
use crate::sessions::filter::SessionFilter;
use crate::sessions::mail::SessionRef;
use crate::sessions::pending::queue::{DeliveryOptions, QueueOptions};
use crate::sessions::relay_events;
use crate::wire::json::{ObjectWriter, Value, value_at};

/// The maximum size of a request's payload, which is kept verbatim and shown by the admin API.
const FILTER_BYTES_MAX: usize = 64 << 10;
/// The default `max_in_flight` of a shared subscription without `prefetch`. It keeps the first worker from taking the
/// whole backlog.
const SHARED_IN_FLIGHT: usize = 1000;
/// The range of `max_in_flight` and `prefetch`.
const IN_FLIGHT_RANGE: RangeInclusive<usize> = 1..=1_000_000;
const ACK_TIMEOUT_RANGE: RangeInclusive<usize> = 10..=86_400_000;

/// Handles `subscription.requested`. The confirmation follows the commit. Returns the requested replay, if any.
pub(crate) fn subscribe(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    event: &Arc<SessionEvent>,
) -> Option<LogReplay> {
    let bytes = SessionSubscription::footprint_for_request(event.payload().text, event.source());
    let is_admitted = state.ledger.can_accept_edits() && state.table.evict_log_events_to_free_bytes(bytes);
    let session = state.table.get_mut(of)?;
    let wanted = match parse_request(session, event, state.shared.limits.session_subscriptions_max) {
        Ok(wanted) if is_admitted || wanted.is_unchanged => wanted,
        Ok(_) => {
            emit_subscription_rejected(state, at, of, event, &not_stored_error());
            return None;
        }
        Err(error) => {
            emit_subscription_rejected(state, at, of, event, &error);
            return None;
        }
    };

    let delayed_from = session.wait_clock.read(at.now);
    if let Some(number) = wanted.existing {
        let end = session.log.next();
        if !wanted.is_unchanged {
            let subscription = SubscriptionRef { session: of, number };
            state.subscribers.replace_filter(subscription, session, wanted.filter);
            updates::update_options(state, at, subscription, event);
        }
        state.ledger.add_entry_awaiting_commit(LedgerEntry::Resubscribed(of, number, Arc::clone(event)));
        return wanted.after.map(|after| LogReplay::new(of, number, Arc::clone(event), after, end, delayed_from));
    }

    let subscription = SessionSubscription {
        id: state.announcer.id("sub", at.time).into(),
        source: event.source().into(),
        filter: wanted.filter,
        posted: event.payload().text.into(),
        mode: wanted.mode,
        created_at_ms: unix_millis(at.time),
        last_sequence: 0,
        is_over: false,
    };

    let number = session.next_subscription;
    session.next_subscription += 1;
    session.deliveries.set_subscription_options(number, wanted.options, at.now);

    let next = session.log.next();
    if session.reserved == 0 {
        session.reserved = next + SEQUENCES_RESERVED;
    }
    if subscription.mode == DeliveryMode::Replayable {
        session.replayable_since.get_or_insert(next);
    }
    state.ledger.add_edit(Edit::SaveSession(rows::session(session)), None);

    let row = rows::subscription(session.incarnation, number, &subscription);
    session.subscription_bytes += subscription.bytes();
    session.subscriptions.insert(number, subscription);
    state.ledger.add_edit(Edit::SaveSubscription(row), Some(LedgerEntry::Subscribed(of, number, Arc::clone(event))));
    state.subscribers.insert(&state.table, SubscriptionRef { session: of, number });

    wanted.after.map(|after| LogReplay::new(of, number, Arc::clone(event), after, next, delayed_from))
}

/// Emits `subscription.created` for a stored subscription.
pub(crate) fn emit_subscription_created(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    number: u32,
    cause: &SessionEvent,
) {
    let Some(session) = state.table.get(of) else { return };
    let Some(created) = session.subscriptions.get(&number) else { return };
    // A later request may have changed the options meanwhile.
    let superseded = updates::find_superseded_with_same_options(session, number, cause.payload().text);
    let id = superseded.map_or(&created.id, |index| &session.superseded[index].id);
    let created_at = format_rfc3339(created.created_at_ms);
    let members = relay_events::subscription_created_members(id, cause.payload().text.as_bytes(), &created_at);
    let payload = finish_reply(members, cause);
    routing::queue_relay_event(state, at, of, "subscription.created", Some(cause), &payload);
}

/// Answers a repeated request, now that the first one's commit has finished.
pub(crate) fn confirm_repeated_request(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    number: u32,
    cause: &SessionEvent,
) {
    if state.table.get(of).is_some_and(|session| session.subscriptions.contains_key(&number)) {
        emit_subscription_created(state, at, of, number, cause);
    } else {
        emit_subscription_rejected(state, at, of, cause, &not_stored_error());
    }
}

/// Removes a subscription whose commit failed, and emits `subscription.rejected`.
pub(crate) fn roll_back_subscription(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    number: u32,
    cause: &SessionEvent,
) {
    state.subscribers.remove(&state.table, SubscriptionRef { session: of, number });
    updates::drop_all_superseded_requests(state, SubscriptionRef { session: of, number });
    if let Some(session) = state.table.get_mut(of) {
        let revoked = session.subscriptions.remove(&number);
        session.subscription_bytes -= revoked.map_or(0, |revoked| revoked.bytes());
        // Deliveries that arrived meanwhile may belong to a later, successful commit.
        let dropped = session.deliveries.end_subscription(number, usize::MAX);
        state.ledger.fail_requests_for_events(&dropped.iter().map(|(_, pending)| pending.event_id()).collect());
        for (key, _) in dropped {
            rows::edits_to_delete_pending_delivery(session, key)
                .for_each(|edit| state.ledger.add_edit_retried_until_stored(edit));
        }
        session.deliveries.remove_queue(number);
        // A request that changed its options meanwhile may have stored the subscription in another commit.
        state.ledger.add_edit_retried_until_stored(Edit::DropSubscription {
            session: session.incarnation,
            subscription: number,
        });
    }
    emit_subscription_rejected(state, at, of, cause, &not_stored_error());
}

fn emit_subscription_rejected(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    cause: &SessionEvent,
    error: &SessionProtocolError,
) {
    let members = relay_events::subscription_rejected_members(cause.payload().text.as_bytes(), error);
    let payload = finish_reply(members, cause);
    routing::queue_relay_event(state, at, of, "subscription.rejected", Some(cause), &payload);
}

/// Ends the payload of the reply to `request`, with any warnings about its members.
fn finish_reply(mut members: ObjectWriter, request: &SessionEvent) -> Vec<u8> {
    let warnings = warnings::warnings_for_request(request);
    if !warnings.is_empty()
        && let Ok(json) = simd_json::to_vec(&warnings)
    {
        members.raw("warnings", &json);
    }
    members.finish()
}

/// Returns the number of the subscription with this id, unless it has ended.
#[must_use]
pub(crate) fn find_by_id(session: &OpenSession, id: &str) -> Option<u32> {
    let mut alive = session.subscriptions.iter().filter(|(_, subscription)| !subscription.is_over);
    alive.find(|(_, subscription)| *subscription.id == *id).map(|(number, _)| *number)
}

struct SessionSubscriptionSpec {
    filter: SessionFilter,
    mode: DeliveryMode,
    /// The sequence that `from_cursor` names.
    after: Option<u64>,
    options: DeliveryOptions,
    /// The number of the session's subscription with the same name, or else the same filter and mode.
    existing: Option<u32>,
    /// Whether the request leaves that subscription as it is.
    is_unchanged: bool,
}

/// Parses a `subscription.requested`. A session may have at most `most` subscriptions.
fn parse_request(
    session: &OpenSession,
    event: &SessionEvent,
    most: usize,
) -> Result<SessionSubscriptionSpec, SessionProtocolError> {
    let payload = event.payload();
    if payload.text.len() > FILTER_BYTES_MAX {
        return Err(subscription_rejected_error(format!("the filter is larger than {FILTER_BYTES_MAX} bytes").into()));
    }

    let filter = SessionFilter::read(payload).map_err(subscription_rejected_error)?;
    let mode = match payload.non_null_member("delivery_mode") {
        None => match member_that_implies_tracking(event) {
            None => DeliveryMode::BestEffort,
            Some(path) => {
                return Err(subscription_rejected_error(
                    format!(
                        "the request has {path} but no payload.delivery_mode, so its events would not be retried; set \
                         payload.delivery_mode to at_least_once, replayable or best_effort"
                    )
                    .into(),
                ));
            }
        },
        Some(mode) => mode.string().and_then(|word| DeliveryMode::from_wire_name(&word)).ok_or_else(|| {
            subscription_rejected_error("delivery_mode must be best_effort, at_least_once or replayable".into())
        })?,
    };
    let options = parse_delivery_options(payload, mode, false)?;
    let after = payload
        .non_null_member("from_cursor")
        .map(|cursor| replay_start_sequence(session, cursor, mode))
        .transpose()?;

    let name = parse_queue_name(payload.text);
    if name.is_none() && payload.non_null_member("queue").is_some() {
        return Err(subscription_rejected_error(
            format!("queue must be a string of 1 to {NAME_BYTES_MAX} bytes without control characters").into(),
        ));
    }

    let candidates = session.subscriptions.iter().filter(|(_, one)| !one.is_over).filter_map(|(&number, known)| {
        let is_alike = known.mode == mode && known.filter == filter;
        let differs = || !is_alike || parse_stored_options(&known.posted, mode) != options;
        let known_name = (is_alike || name.is_some()).then(|| parse_queue_name(&known.posted))?;
        match (&name, known_name) {
            (Some(name), Some(known_name)) => (*name == known_name).then(|| (false, differs(), number)),
            (None, None) => Some((false, differs(), number)),
            // A request can give a subscription its name. A request without the name cannot change it afterwards.
            (Some(_), None) | (None, Some(_)) => is_alike.then_some((true, name.is_some(), number)),
        }
    });

    // Earlier versions created a second subscription for other options, so there may be several.
    let best = candidates.min();
    let existing = best.map(|(.., number)| number);
    let is_unchanged = best.is_some_and(|(_, differs, _)| !differs);

    if existing.and_then(|number| session.subscriptions.get(&number)).is_some_and(|known| known.mode != mode) {
        return Err(subscription_rejected_error(
            "queue: this queue has another delivery_mode; use that mode or another name".into(),
        ));
    }
    if existing.is_none() && session.subscriptions.len() >= most {
        return Err(subscription_rejected_error(
            format!("the session has reached its limit of {most} subscriptions; cancel one").into(),
        ));
    }

    Ok(SessionSubscriptionSpec { filter, mode, after, options, existing, is_unchanged })
}

/// Returns the path of a member that makes a request without `delivery_mode` look tracked.
fn member_that_implies_tracking(request: &SessionEvent) -> Option<String> {
    let option = ["queue", "ack_timeout_ms"].into_iter().find(|name| request.payload().non_null_member(name).is_some());
    warnings::misplaced_delivery_mode(request).or(option.map(|name| format!("payload.{name}")))
}

/// Returns the valid queue name in a request's payload.
fn parse_queue_name(posted: &str) -> Option<Cow<'_, str>> {
    value_at(posted, 0)?.non_null_member("queue")?.string().filter(|name| is_valid_name(name))
}

pub(crate) fn parse_stored_options(posted: &str, mode: DeliveryMode) -> DeliveryOptions {
    value_at(posted, 0).and_then(|payload| parse_delivery_options(payload, mode, true).ok()).unwrap_or_default()
}

/// Reads a subscription's options. With `is_stored`, an invalid number counts as absent, because earlier versions
/// stored members that they did not know.
fn parse_delivery_options(
    payload: Value<'_>,
    mode: DeliveryMode,
    is_stored: bool,
) -> Result<DeliveryOptions, SessionProtocolError> {
    let number = |name: &str, range: RangeInclusive<usize>| {
        let Some(value) = payload.non_null_member(name) else { return Ok(None) };
        match value.text.parse().ok().filter(|number| range.contains(number)) {
            None if !is_stored => Err(subscription_rejected_error(
                format!("{name} must be a whole number from {} to {}", range.start(), range.end()).into(),
            )),
            number => Ok(number),
        }
    };

    let max_in_flight = number("max_in_flight", IN_FLIGHT_RANGE)?;
    let prefetch = number("prefetch", IN_FLIGHT_RANGE)?;
    let ack_timeout_ms = number("ack_timeout_ms", ACK_TIMEOUT_RANGE)?.map(|timeout| timeout as u64);

    let is_shared =
        match payload.non_null_member("distribution").map(|value| value.string().unwrap_or_default()).as_deref() {
            None => prefetch.is_some(),
            Some("broadcast") => false,
            Some("shared") => true,
            Some(_) => return Err(subscription_rejected_error("distribution must be broadcast or shared".into())),
        };

    let max_in_flight = match (is_shared, prefetch) {
        (true, None) => max_in_flight.or(Some(SHARED_IN_FLIGHT)),
        (true, Some(_)) => max_in_flight.or(Some(usize::MAX)),
        // Every stream holds every delivery, so both options limit the same number.
        (false, _) => max_in_flight.into_iter().chain(prefetch).min(),
    };

    let prefetch = prefetch.unwrap_or(usize::MAX);
    let is_named = parse_queue_name(payload.text).is_some();
    let queue = max_in_flight.map(|max_in_flight| QueueOptions { max_in_flight, prefetch, is_shared, is_named });
    if queue.is_some() && !mode.is_tracked() {
        let message = "max_in_flight, prefetch and distribution need delivery_mode at_least_once or replayable";
        return Err(subscription_rejected_error(message.into()));
    }
    Ok(DeliveryOptions { queue, ack_timeout_ms })
}

/// Returns the sequence that `from_cursor` names. Only `at_least_once` accepts one that is older than the log.
fn replay_start_sequence(
    session: &OpenSession,
    cursor: Value<'_>,
    mode: DeliveryMode,
) -> Result<u64, SessionProtocolError> {
    if !mode.is_tracked() {
        return Err(subscription_rejected_error("from_cursor needs delivery_mode at_least_once or replayable".into()));
    }
    let earliest = session.oldest().saturating_sub(1);
    let after = cursor.string().and_then(|cursor| session.parse_cursor(&cursor));
    after.filter(|after| *after >= earliest || mode == DeliveryMode::AtLeastOnce).ok_or_else(|| {
        let detail = Some(("earliest_cursor", format!("\"{}\"", session.cursor(earliest))));
        let message = "from_cursor: this position is not in the session's log; details.earliest_cursor gives the \
             oldest available position"
            .into();
        SessionProtocolError { detail, ..subscription_rejected_error(message) }
    })
}

fn subscription_rejected_error(message: Cow<'static, str>) -> SessionProtocolError {
    SessionProtocolError::new(ErrorCode::SubscriptionRejected, message)
}

fn not_stored_error() -> SessionProtocolError {
    SessionProtocolError::new(
        ErrorCode::InternalError,
        "the relay could not store the subscription; subscribe again later",
    )
}
