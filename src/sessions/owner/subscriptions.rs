//! Creates and updates subscriptions (protocol §4).
//!
//! A subscription matches as soon as it is requested, because its client may rely on it once the POST is answered. It
//! is revoked if its commit fails.

pub(crate) mod updates;

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::store::Edit;

use super::book::session::{OpenSession, SessionSubscription};
use super::desk::Desk;
use super::ledger::LedgerEntry;
use super::ledger::rows::{self, SEQUENCES_RESERVED};
use super::matching::SubscriptionRef;
use super::replays::LogReplay;
use super::routing;
use crate::protocol::moment::{Moment, date_time, milliseconds};
use crate::sessions::announce;
use crate::sessions::endpoints::{NAME_BYTES_MAX, is_name};
use crate::sessions::error::{ErrorCode, SessionFault};
use crate::sessions::event::SessionEvent;
use crate::sessions::filter::SessionFilter;
use crate::sessions::mail::SessionRef;
use crate::sessions::mode::DeliveryMode;
use crate::sessions::pending::queue::{DeliveryOptions, QueueOptions};
use crate::wire::json::{Value, value_at};

/// The maximum size of a request's payload, which is kept verbatim and shown by the admin API.
const FILTER_BYTES_MAX: usize = 64 << 10;
/// The default `max_in_flight` of a shared subscription without `prefetch`. It keeps the first worker from taking the
/// whole backlog.
const SHARED_IN_FLIGHT: usize = 1000;
/// The range of `max_in_flight` and `prefetch`.
const IN_FLIGHT_RANGE: RangeInclusive<usize> = 1..=1_000_000;
const ACK_TIMEOUT_RANGE: RangeInclusive<usize> = 10..=86_400_000;

/// Handles `subscription.requested`. The confirmation follows the commit. Returns the requested replay, if any.
pub fn subscribe(desk: &mut Desk, at: Moment, of: SessionRef, event: &Arc<SessionEvent>) -> Option<LogReplay> {
    let bytes = SessionSubscription::bytes_of(event.payload().text, event.source());
    let is_admitted = desk.ledger.admits() && desk.book.make_room_for(bytes);
    let session = desk.book.get_mut(of)?;
    let wanted = match read(session, event, desk.shared.limits.session_subscriptions_max) {
        Ok(wanted) if is_admitted || wanted.is_unchanged => wanted,
        Ok(_) => {
            refuse(desk, at, of, event, &not_stored());
            return None;
        }
        Err(fault) => {
            refuse(desk, at, of, event, &fault);
            return None;
        }
    };
    if let Some(number) = wanted.existing {
        let end = session.log.next();
        if !wanted.is_unchanged {
            let subscription = SubscriptionRef { session: of, number };
            desk.subscribers.refilter(subscription, &mut session.subscriptions.get_mut(&number)?.filter, wanted.filter);
            updates::update(desk, at, subscription, event);
        }
        desk.ledger.wait(LedgerEntry::Resubscribed(of, number, Arc::clone(event)));
        return wanted.after.map(|after| LogReplay::new(of, number, Arc::clone(event), after, end));
    }
    let subscription = SessionSubscription {
        id: desk.announcer.id("sub", at.time).into(),
        source: event.source().into(),
        filter: wanted.filter,
        posted: event.payload().text.into(),
        mode: wanted.mode,
        created_at_ms: milliseconds(at.time),
        last_sequence: 0,
        is_over: false,
    };
    let number = session.next_subscription;
    session.next_subscription += 1;
    session.deliveries.configure(number, wanted.options, at.now);
    let next = session.log.next();
    if session.reserved == 0 {
        session.reserved = next + SEQUENCES_RESERVED;
    }
    if subscription.mode == DeliveryMode::Replayable {
        session.replayable_since.get_or_insert(next);
    }
    desk.ledger.post(Edit::SaveSession(rows::session(session)), None);
    let row = rows::subscription(session.incarnation, number, &subscription);
    session.subscription_bytes += subscription.bytes();
    session.subscriptions.insert(number, subscription);
    desk.ledger.post(Edit::SaveSubscription(row), Some(LedgerEntry::Subscribed(of, number, Arc::clone(event))));
    desk.subscribers.enter(&desk.book, SubscriptionRef { session: of, number });
    wanted.after.map(|after| LogReplay::new(of, number, Arc::clone(event), after, next))
}

/// Emits `subscription.created` for a stored subscription.
pub fn confirm(desk: &mut Desk, at: Moment, of: SessionRef, number: u32, cause: &SessionEvent) {
    let Some(session) = desk.book.get(of) else { return };
    let Some(created) = session.subscriptions.get(&number) else { return };
    // A later request may have changed the options meanwhile.
    let superseded = updates::find_superseded(session, number, cause.payload().text);
    let id = superseded.map_or(&created.id, |index| &session.superseded[index].id);
    let created_at = date_time(created.created_at_ms);
    let payload = announce::created(id, cause.payload().text.as_bytes(), &created_at);
    routing::tell(desk, at, of, "subscription.created", Some(cause), &payload);
}

/// Answers a repeated request, now that the first one's commit has finished.
pub fn confirm_again(desk: &mut Desk, at: Moment, of: SessionRef, number: u32, cause: &SessionEvent) {
    if desk.book.get(of).is_some_and(|session| session.subscriptions.contains_key(&number)) {
        confirm(desk, at, of, number, cause);
    } else {
        refuse(desk, at, of, cause, &not_stored());
    }
}

/// Removes a subscription whose commit failed, and emits `subscription.rejected`.
pub fn revoke(desk: &mut Desk, at: Moment, of: SessionRef, number: u32, cause: &SessionEvent) {
    desk.subscribers.leave(&desk.book, SubscriptionRef { session: of, number });
    updates::drop_superseded(desk, SubscriptionRef { session: of, number });
    if let Some(session) = desk.book.get_mut(of) {
        let revoked = session.subscriptions.remove(&number);
        session.subscription_bytes -= revoked.map_or(0, |revoked| revoked.bytes());
        // Deliveries that arrived meanwhile may belong to a later, successful commit.
        for (key, _) in session.deliveries.end_subscription(number, usize::MAX) {
            rows::settled(session, key).for_each(|edit| desk.ledger.keep(edit));
        }
        session.deliveries.remove_queue(number);
        // A request that changed its options meanwhile may have stored the subscription in another commit.
        desk.ledger.keep(Edit::DropSubscription { session: session.incarnation, subscription: number });
    }
    refuse(desk, at, of, cause, &not_stored());
}

fn refuse(desk: &mut Desk, at: Moment, of: SessionRef, cause: &SessionEvent, fault: &SessionFault) {
    let payload = announce::rejected(cause.payload().text.as_bytes(), fault);
    routing::tell(desk, at, of, "subscription.rejected", Some(cause), &payload);
}

/// Returns the number of the subscription with this id, unless it has ended.
#[must_use]
pub fn named(session: &OpenSession, id: &str) -> Option<u32> {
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
fn read(session: &OpenSession, event: &SessionEvent, most: usize) -> Result<SessionSubscriptionSpec, SessionFault> {
    let payload = event.payload();
    if payload.text.len() > FILTER_BYTES_MAX {
        return Err(rejected(format!("the filter is larger than {FILTER_BYTES_MAX} bytes").into()));
    }
    let filter = SessionFilter::read(payload).map_err(rejected)?;
    let mode = match payload.present("delivery_mode") {
        None => DeliveryMode::BestEffort,
        Some(mode) => mode
            .string()
            .and_then(|word| DeliveryMode::of(&word))
            .ok_or_else(|| rejected("delivery_mode must be best_effort, at_least_once or replayable".into()))?,
    };
    let options = read_options(payload, mode, false)?;
    let after = payload.present("from_cursor").map(|cursor| replay_start(session, cursor, mode)).transpose()?;
    let name = queue_name(payload.text);
    if name.is_none() && payload.present("queue").is_some() {
        return Err(rejected(
            format!("queue must be a string of 1 to {NAME_BYTES_MAX} bytes without control characters").into(),
        ));
    }
    let candidates = session.subscriptions.iter().filter(|(_, one)| !one.is_over).filter_map(|(&number, known)| {
        let is_alike = known.mode == mode && known.filter == filter;
        let differs = || !is_alike || stored_options(&known.posted, mode) != options;
        let known_name = (is_alike || name.is_some()).then(|| queue_name(&known.posted))?;
        match (&name, known_name) {
            (Some(name), Some(known_name)) => (*name == known_name).then(|| (false, differs(), number)),
            (None, None) => Some((false, differs(), number)),
            // A request can give a subscription its name. A request without the name cannot change it afterwards.
            (Some(_), None) | (None, Some(_)) => is_alike.then_some((true, name.is_some(), number)),
        }
    });
    // Earlier versions created a second subscription for other options, so there may be several.
    let best = candidates.min();
    let (existing, is_unchanged) = (best.map(|(.., number)| number), best.is_some_and(|(_, differs, _)| !differs));
    if existing.and_then(|number| session.subscriptions.get(&number)).is_some_and(|known| known.mode != mode) {
        return Err(rejected("queue: this queue has another delivery_mode; use that mode or another name".into()));
    }
    if existing.is_none() && session.subscriptions.len() >= most {
        return Err(rejected(format!("the session has reached its limit of {most} subscriptions; cancel one").into()));
    }
    Ok(SessionSubscriptionSpec { filter, mode, after, options, existing, is_unchanged })
}

/// Returns the valid queue name in a request's payload.
fn queue_name(posted: &str) -> Option<Cow<'_, str>> {
    value_at(posted, 0)?.present("queue")?.string().filter(|name| is_name(name))
}

pub(crate) fn stored_options(posted: &str, mode: DeliveryMode) -> DeliveryOptions {
    value_at(posted, 0).and_then(|payload| read_options(payload, mode, true).ok()).unwrap_or_default()
}

/// Reads a subscription's options. With `is_stored`, an invalid number counts as absent, because earlier versions
/// stored members that they did not know.
fn read_options(payload: Value<'_>, mode: DeliveryMode, is_stored: bool) -> Result<DeliveryOptions, SessionFault> {
    let number = |name: &str, range: RangeInclusive<usize>| {
        let Some(value) = payload.present(name) else { return Ok(None) };
        match value.text.parse().ok().filter(|number| range.contains(number)) {
            None if !is_stored => {
                Err(rejected(format!("{name} must be a whole number from {} to {}", range.start(), range.end()).into()))
            }
            number => Ok(number),
        }
    };
    let (max_in_flight, prefetch) = (number("max_in_flight", IN_FLIGHT_RANGE)?, number("prefetch", IN_FLIGHT_RANGE)?);
    let ack_timeout_ms = number("ack_timeout_ms", ACK_TIMEOUT_RANGE)?.map(|timeout| timeout as u64);
    let is_shared = match payload.present("distribution").map(|value| value.string().unwrap_or_default()).as_deref() {
        None => prefetch.is_some(),
        Some("broadcast") => false,
        Some("shared") => true,
        Some(_) => return Err(rejected("distribution must be broadcast or shared".into())),
    };
    let max_in_flight = match (is_shared, prefetch) {
        (true, None) => max_in_flight.or(Some(SHARED_IN_FLIGHT)),
        (true, Some(_)) => max_in_flight.or(Some(usize::MAX)),
        // Every stream holds every delivery, so both options limit the same number.
        (false, _) => max_in_flight.into_iter().chain(prefetch).min(),
    };
    let prefetch = prefetch.unwrap_or(usize::MAX);
    let is_named = queue_name(payload.text).is_some();
    let queue = max_in_flight.map(|max_in_flight| QueueOptions { max_in_flight, prefetch, is_shared, is_named });
    if queue.is_some() && !mode.is_tracked() {
        let message = "max_in_flight, prefetch and distribution need delivery_mode at_least_once or replayable";
        return Err(rejected(message.into()));
    }
    Ok(DeliveryOptions { queue, ack_timeout_ms })
}

/// Returns the sequence that `from_cursor` names. Only `at_least_once` accepts one that is older than the log.
fn replay_start(session: &OpenSession, cursor: Value<'_>, mode: DeliveryMode) -> Result<u64, SessionFault> {
    if !mode.is_tracked() {
        return Err(rejected("from_cursor needs delivery_mode at_least_once or replayable".into()));
    }
    let earliest = session.oldest().saturating_sub(1);
    let after = cursor.string().and_then(|cursor| session.sequence_of(&cursor));
    after.filter(|after| *after >= earliest || mode == DeliveryMode::AtLeastOnce).ok_or_else(|| {
        let detail = Some(("earliest_cursor", format!("\"{}\"", session.cursor(earliest))));
        let message = "from_cursor: this position is not in the session's log; details.earliest_cursor gives the \
             oldest available position"
            .into();
        SessionFault { detail, ..rejected(message) }
    })
}

fn rejected(message: Cow<'static, str>) -> SessionFault {
    SessionFault::new(ErrorCode::SubscriptionRejected, message)
}

fn not_stored() -> SessionFault {
    SessionFault::new(ErrorCode::InternalError, "the relay could not store the subscription; subscribe again later")
}
