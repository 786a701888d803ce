//! How subscriptions come to be (contract §4), and how they end.
//!
//! A subscription matches from the moment it is asked for, since its client may rely on it as soon as the request is
//! answered. If it turns out that it cannot be stored, it has not been.

use std::borrow::Cow;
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
use crate::sessions::error::{ErrorCode, SessionFault};
use crate::sessions::event::SessionEvent;
use crate::sessions::filter::SessionFilter;
use crate::sessions::mail::SessionRef;
use crate::sessions::mode::DeliveryMode;
use crate::sessions::pending::queue::QueueOptions;
use crate::wire::json::Value;

/// Bytes of a filter as it is posted: it is kept as it is, and told to whoever asks.
const FILTER_BYTES_MAX: usize = 64 << 10;
/// The default `max_in_flight` of a shared subscription. Without one, the first worker would take the whole backlog.
const SHARED_IN_FLIGHT: usize = 1000;
/// The largest `max_in_flight`.
const IN_FLIGHT_MAX: usize = 1_000_000;

/// `subscription.requested`: the subscription matches from now on, and its client is told when it is stored. Answers
/// the replay that it wants to begin with.
pub fn subscribe(desk: &mut Desk, at: Moment, of: SessionRef, event: &Arc<SessionEvent>) -> Option<LogReplay> {
    let bytes = SessionSubscription::bytes_of(event.payload().text, event.source());
    let is_admitted = desk.ledger.admits() && desk.book.make_room_for(bytes);
    let session = desk.book.get_mut(of)?;
    let wanted = match read(session, event, desk.shared.limits.session_subscriptions_max) {
        Ok(WantedSubscription { existing: Some(number), after, .. }) => {
            desk.ledger.wait(LedgerEntry::Resubscribed(of, number, Arc::clone(event)));
            return after.map(|after| LogReplay::new(of, number, Arc::clone(event), after, session.log.next()));
        }
        Ok(wanted) if is_admitted => wanted,
        Ok(_) => {
            refuse(desk, at, of, event, &not_stored());
            return None;
        }
        Err(fault) => {
            refuse(desk, at, of, event, &fault);
            return None;
        }
    };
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
    if let Some(options) = wanted.queue {
        session.deliveries.queues_mut().add(number, options);
    }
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

/// A subscription is stored: its client is told.
pub fn confirm(desk: &mut Desk, at: Moment, of: SessionRef, number: u32, cause: &SessionEvent) {
    let session = desk.book.get(of);
    let Some(created) = session.and_then(|session| session.subscriptions.get(&number)) else { return };
    let created_at = date_time(created.created_at_ms);
    let payload = announce::created(&created.id, cause.payload().text.as_bytes(), &created_at);
    routing::tell(desk, at, of, "subscription.created", Some(cause), &payload);
}

/// Answers a repeated request, now that the fate of the first one is known.
pub fn confirm_again(desk: &mut Desk, at: Moment, of: SessionRef, number: u32, cause: &SessionEvent) {
    if desk.book.get(of).is_some_and(|session| session.subscriptions.contains_key(&number)) {
        confirm(desk, at, of, number, cause);
    } else {
        refuse(desk, at, of, cause, &not_stored());
    }
}

/// A subscription could not be stored: there is none.
pub fn revoke(desk: &mut Desk, at: Moment, of: SessionRef, number: u32, cause: &SessionEvent) {
    desk.subscribers.leave(&desk.book, SubscriptionRef { session: of, number });
    if let Some(session) = desk.book.get_mut(of) {
        let revoked = session.subscriptions.remove(&number);
        session.subscription_bytes -= revoked.map_or(0, |revoked| revoked.bytes());
        // What came meanwhile may be in the file already.
        for (key, _) in session.deliveries.end_subscription(number, usize::MAX) {
            rows::settled(session, key).for_each(|edit| desk.ledger.keep(edit));
        }
        session.deliveries.queues_mut().remove(number);
    }
    refuse(desk, at, of, cause, &not_stored());
}

fn refuse(desk: &mut Desk, at: Moment, of: SessionRef, cause: &SessionEvent, fault: &SessionFault) {
    let payload = announce::rejected(cause.payload().text.as_bytes(), fault);
    routing::tell(desk, at, of, "subscription.rejected", Some(cause), &payload);
}

/// The subscription of a session with that id, if it has not ended.
#[must_use]
pub fn named(session: &OpenSession, id: &str) -> Option<u32> {
    let mut alive = session.subscriptions.iter().filter(|(_, subscription)| !subscription.is_over);
    alive.find(|(_, subscription)| *subscription.id == *id).map(|(number, _)| *number)
}

/// What a `subscription.requested` asks for.
struct WantedSubscription {
    filter: SessionFilter,
    mode: DeliveryMode,
    /// The sequence behind which its replay begins, if it wants one.
    after: Option<u64>,
    queue: Option<QueueOptions>,
    /// The number of the identical subscription that the session already has.
    existing: Option<u32>,
}

/// Reads a `subscription.requested`.
fn read(session: &OpenSession, event: &SessionEvent, most: usize) -> Result<WantedSubscription, SessionFault> {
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
    let queue = queue_options(payload, mode)?;
    let after = payload.present("from_cursor").map(|cursor| replay_start(session, cursor, mode)).transpose()?;
    let existing = session.subscriptions.iter().find_map(|(&number, known)| {
        let is_same =
            known.mode == mode && known.filter == filter && session.deliveries.queues().options(number) == queue;
        (is_same && !known.is_over).then_some(number)
    });
    if existing.is_none() && session.subscriptions.len() >= most {
        return Err(rejected(format!("the session has reached its limit of {most} subscriptions; cancel one").into()));
    }
    Ok(WantedSubscription { filter, mode, after, queue, existing })
}

/// Reads `max_in_flight` and `distribution`. Returns `None` if the subscription needs no work queue.
pub(crate) fn queue_options(payload: Value<'_>, mode: DeliveryMode) -> Result<Option<QueueOptions>, SessionFault> {
    let is_shared = match payload.present("distribution").map(|value| value.string().unwrap_or_default()).as_deref() {
        None | Some("broadcast") => false,
        Some("shared") => true,
        Some(_) => return Err(rejected("distribution must be broadcast or shared".into())),
    };
    let max_in_flight = match payload.present("max_in_flight").map(|value| value.text.parse()) {
        None if is_shared => SHARED_IN_FLIGHT,
        None => return Ok(None),
        Some(Ok(count @ 1..=IN_FLIGHT_MAX)) => count,
        Some(_) => {
            return Err(rejected(format!("max_in_flight must be a whole number from 1 to {IN_FLIGHT_MAX}").into()));
        }
    };
    if !mode.is_tracked() {
        return Err(rejected("max_in_flight and distribution need delivery_mode at_least_once or replayable".into()));
    }
    Ok(Some(QueueOptions { max_in_flight, is_shared }))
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
