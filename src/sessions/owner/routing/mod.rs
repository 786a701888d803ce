//! Routes an event to the logs and live streams of this core's sessions (protocol §3, §5).
//!
//! An event is appended to the log of every subscribing session of its tenant. It is also appended to its own session's
//! log, unless it is a control event such as an ack. A log gets one entry however many subscriptions match, but each
//! tracked subscription gets its own pending delivery.
//!
//! The relay's own events take the same path. They are queued until the current event has been handled.
//!
//! Invariant: while the store rejects writes, no session on this core receives a posted event that matches a tracked
//! subscription here, or that would enter its own session's replayable log here.

pub(super) mod admission;
pub(super) mod fanout;
pub(super) mod live_streams;
pub(super) mod no_subscriber;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing::warn;

use crate::base::time::{Deadline, whole_ms};
use crate::store::{DeadLetterRow, Edit};

use super::ledger::LedgerEntry;
use super::ledger::dedup::Fingerprint;
use super::ledger::rows;
use super::matching::{MatchedSubscription, Origin, SubscriptionRef, subject};
use super::session_table::pacing::{LoggedDelivery, needs_pacing};
use super::session_table::worker_reports::report_author;
use super::state::{OwnerState, match_subscriptions};
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::SessionEvent;
use crate::sessions::mail::{MailForOwner, Outbound, PostRef, RoutedEvents, SessionName, SessionRef};
use crate::sessions::pending::{Nack, Pending, PendingKey};
use crate::sessions::relay_events::{self, DeadLetterNotice, QueuedRelayEvent};
use crate::wire::json::value_at;

/// This many bytes of an event cost as much as one delivery of a small event.
const BYTES_PER_DELIVERY: usize = 4 << 10;

/// An event must be stored, but the store rejects writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NotStored;

/// An event on its way to this core's sessions, with the copies that they share. Each is made when first needed.
struct SharedEvent<'a> {
    event: &'a SessionEvent,
    is_paced: bool,
    held_copy: OnceLock<Arc<SessionEvent>>,
    stored_json: OnceLock<Arc<[u8]>>,
}

impl<'a> SharedEvent<'a> {
    fn new(event: &'a SessionEvent, matched: &[MatchedSubscription]) -> Self {
        let is_paced = needs_pacing(event, matched.len());
        Self { event, is_paced, held_copy: OnceLock::new(), stored_json: OnceLock::new() }
    }

    fn stored_json(&self) -> Arc<[u8]> {
        Arc::clone(self.stored_json.get_or_init(|| self.event.json().as_bytes().into()))
    }
}

/// Delivers a posted event to its own session and to this core's matching subscriptions.
///
/// # Errors
/// The event must be stored and cannot be. No session has received it.
pub(crate) fn deliver(
    state: &mut OwnerState,
    at: Moment,
    event: &SessionEvent,
    origin: &Origin,
) -> Result<(), NotStored> {
    let mut matched = match_subscriptions(state, event, origin);
    no_subscriber::record_streams(state, event, origin, &matched);
    let own = match origin.session {
        Some(own) if origin.is_logged => state.table.get(own),
        _ => None,
    };
    let is_tracked = matched.iter().any(|matched| matched.mode.is_tracked());
    let is_stored = is_tracked || own.is_some_and(|own| own.replayable_since.is_some());
    if is_stored && !state.ledger.can_accept_edits() {
        return Err(NotStored);
    }
    if is_tracked
        && admission::retain_accepting_subscriptions(state, at, event, origin.session, &mut matched)
            == admission::OwnSession::Skipped
    {
        append_to_logs(state, at, event, &Origin { is_logged: false, ..origin.clone() }, &matched);
    } else {
        append_to_logs(state, at, event, origin, &matched);
    }
    Ok(())
}

/// Delivers a dead letter again, even if its event has expired: to its own session, or with `to_all_subscriptions` to
/// every matching tracked subscription of its tenant. Returns how many have it, or `None` if it cannot be stored.
pub(crate) fn redrive(
    state: &mut OwnerState,
    at: Moment,
    event: &SessionEvent,
    letter: &DeadLetterRow,
    to_all_subscriptions: bool,
) -> Option<usize> {
    if !state.ledger.can_accept_edits() {
        return None;
    }

    let mut matched: Vec<MatchedSubscription> = if to_all_subscriptions {
        let origin = Origin { session: None, tenant: letter.tenant.as_deref().map(Arc::from), is_logged: true };
        match_subscriptions(state, event, &origin).into_iter().filter(|matched| matched.mode.is_tracked()).collect()
    } else {
        find_redrive_subscription(state, letter, event).into_iter().collect()
    };

    let reached_before = admission::admit_redrive(state, at, event, letter, &mut matched);
    let shared = SharedEvent::new(event, &matched);
    for matched in matched.chunk_by(|one, next| one.by.session == next.by.session) {
        if let Some(first) = matched.first() {
            append_to_log_and_send(state, at, first.by.session, &shared, matched, None);
        }
    }
    Some(matched.len() + reached_before)
}

/// Finds a dead letter's subscription, or else a matching tracked one with the same tenant and session name.
fn find_redrive_subscription(
    state: &OwnerState,
    letter: &DeadLetterRow,
    event: &SessionEvent,
) -> Option<MatchedSubscription> {
    let name = SessionName { name: letter.session.as_str().into(), tenant: letter.tenant.as_deref().map(Arc::from) };
    let session = state.table.find_by_exact_name_and_tenant(&name)?;
    let subscriptions = state.table.get(session)?.subscriptions.iter();
    let alive = subscriptions.filter(|(_, known)| !known.is_over && known.mode.is_tracked());
    let matching =
        alive.filter(|(_, known)| *known.id == *letter.subscription_id || known.filter.matches(&subject(event)));
    let (&number, known) = matching.min_by_key(|(_, known)| *known.id != *letter.subscription_id)?;
    Some(MatchedSubscription { by: SubscriptionRef { session, number }, mode: known.mode })
}

fn append_to_logs(
    state: &mut OwnerState,
    at: Moment,
    event: &SessionEvent,
    origin: &Origin,
    matched: &[MatchedSubscription],
) {
    let shared = SharedEvent::new(event, matched);
    if origin.is_logged
        && let Some(own) = origin.session
        && matched.iter().all(|matched| matched.by.session != own)
    {
        append_to_log_and_send(state, at, own, &shared, &[], expires_at(event, at));
    }
    for matched in matched.chunk_by(|one, next| one.by.session == next.by.session) {
        if let Some(first) = matched.first() {
            append_to_log_and_send(state, at, first.by.session, &shared, matched, expires_at(event, at));
        }
    }
}

/// Appends an event to a session's log, tracks it for the matched subscriptions, and sends it to the live streams as
/// soon as it may be.
fn append_to_log_and_send(
    state: &mut OwnerState,
    at: Moment,
    to: SessionRef,
    shared: &SharedEvent<'_>,
    matched: &[MatchedSubscription],
    expires_at: Option<Deadline>,
) {
    let SharedEvent { event, is_paced, .. } = *shared;
    state.spent += (1 + matched.len()) * cost(event);

    let mode = matched.iter().map(|matched| matched.mode).max().unwrap_or_default();
    let Some(session) = state.table.get(to) else { return };

    // Nothing would report that backpressure has cost the streams an untracked event, so it gets that time back.
    let is_postponed =
        !mode.is_tracked() && !session.streams.is_empty() && was_valid_before_delay(event, at, event.intake_delay());
    let is_expired = !is_postponed && expires_at.is_some_and(|deadline| deadline.is_due(at.now));
    if is_expired && !mode.is_tracked() {
        state.count_skipped_expired_event();
        return;
    }

    // No producer retries the relay's own notices, so they cannot arrive twice if their commit fails.
    let is_notice = || event.kind() == "event.dead_lettered" && event.source() == relay_events::SOURCE;
    let awaits_commit = mode.is_tracked() && !is_notice();
    let deliveries = &session.deliveries;
    let mut is_held = awaits_commit || !session.held.is_empty();
    let mut tracked = matched.iter().filter(|matched| matched.mode.is_tracked());
    let is_queued =
        mode.is_tracked() && tracked.all(|matched| deliveries.queues().options(matched.by.number).is_some());

    // An event that matches no subscription was posted into this session.
    let has_notes = session.personal_events.is_some();
    let author = if has_notes && matched.is_empty() { report_author(event) } else { None };
    let is_shared =
        |one: &MatchedSubscription| deliveries.queues().options(one.by.number).is_some_and(|queue| queue.is_shared);
    let is_shared_task = has_notes && is_queued && matched.iter().filter(|one| one.mode.is_tracked()).all(is_shared);
    let is_personal = author.is_some() || is_shared_task;

    let has_pending = mode.is_tracked() || !deliveries.is_empty();
    if is_paced && !is_queued && !is_held {
        is_held = !state.table.admit_live_output(to, event.json().len(), at.now);
    }
    if has_pending && !is_queued && !is_held {
        state.table.pause_streams_before_new_event(to, event.json().len(), is_paced);
    }
    if is_personal {
        state.table.note_next_event_as_personal(to, author.as_deref());
    }
    let Some(sequence) = state.table.append(to, event, mode, expires_at) else { return };

    let Some(session) = state.table.get_mut(to) else { return };
    let has_live = session.streams.has_live();
    if has_live {
        session.last_traffic = at.now;
    }
    if awaits_commit {
        session.deliveries.hold_until_committed(sequence);
    }
    if is_postponed {
        session.expiry_notes.record_intake_delay(sequence, event.intake_delay());
    }

    if mode.is_tracked() || session.replayable_since.is_some() {
        let row = rows::event_with_shared_json(session, event, shared.stored_json(), sequence, mode, at);
        state.ledger.add_edit(Edit::SaveEvent(row), None);
    }
    if let Some(row) = rows::reserve_sequences(session) {
        state.ledger.add_edit_retried_until_stored(Edit::SaveSession(row));
    }
    trim_history(state, at, to);

    let is_id_limit_reached = mode.is_tracked()
        && state.table.get(to).is_some_and(|session| session.deliveries.is_event_id_at_limit(event.id()));
    for matched in matched {
        track_delivery(state, at, matched, event, sequence, expires_at, is_id_limit_reached);
    }

    // An expired event is logged only so that it can become a dead letter.
    if !is_expired && !is_queued {
        let subscriptions = matched.iter().filter(|one| one.mode.is_tracked()).map(|one| one.by.number).collect();
        let delivery =
            LoggedDelivery { sequence, mode, subscriptions, is_attempt_stored: has_live, attempt: None, is_paced };
        if is_held {
            state.table.hold_event_back_from_streams(to, event, &shared.held_copy, delivery)
        } else {
            live_streams::send_event_to_live_streams(state, at, to, event, &delivery)
        }
    }

    state.table.refresh_session_timer_and_accounting(to);
}

/// Drops the part of a replayable log that has left the replay window, on disk and in memory.
pub(crate) fn trim_history(state: &mut OwnerState, at: Moment, of: SessionRef) {
    let Some(session) = state.table.get_mut(of).filter(|session| !session.has_ended()) else { return };
    let Some(edits) = rows::trim(session, at.now) else { return };
    edits.into_iter().for_each(|edit| state.ledger.add_edit_retried_until_stored(edit));
    let since = session.replayable_since.unwrap_or(0);
    state.table.trim_log(of, since);
}

/// Records that a subscription gets an event, and adds a pending delivery if it is tracked.
fn track_delivery(
    state: &mut OwnerState,
    at: Moment,
    to: &MatchedSubscription,
    event: &SessionEvent,
    sequence: u64,
    expires_at: Option<Deadline>,
    is_id_limit_reached: bool,
) {
    let SubscriptionRef { session: of, number } = to.by;
    let is_full = to.mode.is_tracked()
        && (is_id_limit_reached || !admission::has_capacity_for_pending_deliveries(state, to.by, 1));

    let Some(session) = state.table.get_mut(of) else { return };
    let Some(subscription) = session.subscriptions.get_mut(&number) else { return };
    let previous = std::mem::replace(&mut subscription.last_sequence, sequence);
    if !to.mode.is_tracked() {
        return;
    }

    event.mark_subscriber_matched();
    let key = PendingKey { sequence, subscription: number };
    let now_ms = unix_millis(at.time);
    let mut pending =
        Pending::new(event.id(), event.retry().unwrap_or_default(), expires_at, previous).with_arrival_time(now_ms);
    // `admission::retain_accepting_subscriptions` has already checked posted events. Only redrives and the relay's own events can find the
    // subscription full here, and they have no producer that could retry.
    if is_full {
        let error = String::from_utf8(admission::too_many_pending_error().to_json()).unwrap_or_default().into();
        pending = pending.with_failure(Nack { error, retryable: false }, at.now);
    }

    let mut row = rows::pending(session.incarnation, key, &pending, event);
    // The first attempt will begin right after the commit. Recording it now saves a second write.
    if session.streams.has_live()
        && !pending.is_expired_or_exhausted(at.now)
        && session.deliveries.queues().options(number).is_none()
    {
        row.attempts = 1;
        row.last_attempt_at_ms = Some(now_ms);
    }

    session.deliveries.track(key, pending);
    state.ledger.add_edit(Edit::Track(row), Some(LedgerEntry::Tracked(of, key)));
}

/// Stores a dead letter and emits `event.dead_lettered`. The caller has removed the pending delivery.
pub(crate) fn dead_letter(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    key: PendingKey,
    pending: &Pending,
    error: &[u8],
    posted: &str,
) {
    let Some(session) = state.table.get(of) else { return };
    let subscription = session.subscriptions.get(&key.subscription);
    let (id, source) = subscription.map_or(("", ""), |subscription| (&*subscription.id, &*subscription.source));
    let notice = DeadLetterNotice {
        event: pending.event_id(),
        subscription: id,
        target: source,
        attempts: pending.attempts(),
        last_attempt_ms: pending.last_attempt_ms(),
        error,
        original: posted,
    };
    let payload = notice.payload(Some(key.sequence).filter(|sequence| *sequence > 0));

    count_and_log_dead_letter(state, at, &session.name, &notice);

    // Announcing the dead letter of an `event.dead_lettered` could loop forever.
    let kind = value_at(posted, 0).and_then(|event| event.member("type")?.string());
    if kind.as_deref() != Some("event.dead_lettered") {
        let event = state.announcer.event("event.dead_lettered", &session.name, None, &payload, at.time);
        state.announcer.enqueue(of, Arc::new(event), true);
    }

    let row = DeadLetterRow {
        id: state.announcer.id("dl", at.time),
        session: session.name.to_string(),
        tenant: session.tenant.as_deref().map(str::to_owned),
        incarnation: session.incarnation,
        subscription_id: id.to_owned(),
        event_id: pending.event_id().to_owned(),
        created_at_ms: unix_millis(at.time),
        payload: payload.into(),
    };

    // Posting the event again is a way to retry it, so that must not count as a duplicate.
    let fingerprint = Fingerprint::from_event(posted).for_subscription(session.incarnation, key.subscription);
    state.ledger.remove_fingerprint(session.incarnation, fingerprint, at, &state.shared);

    if key.sequence == 0 {
        // The event was never pending, so its producer waits for this row.
        return state.ledger.add_edit(Edit::SaveDeadLetter(row), None);
    }
    state.ledger.add_edit_retried_until_stored(Edit::SaveDeadLetter(row));
    rows::edits_to_delete_pending_delivery(session, key)
        .for_each(|edit| state.ledger.add_edit_retried_until_stored(edit));
}

fn count_and_log_dead_letter(state: &OwnerState, at: Moment, name: &str, notice: &DeadLetterNotice<'_>) {
    state.metrics.session_dead_letters.increment();
    if let Some(count) = state.shared.dead_letter_log.record_and_count_if_due(at.now) {
        let DeadLetterNotice { event, attempts, error, .. } = notice;
        let error = std::str::from_utf8(error).ok().and_then(|error| value_at(error, 0)?.member("message")?.string());
        warn!(
            "event {event:?} of session {name:?} became a dead letter after {attempts} attempts: {:?} ({count} new dead \
             letters since the last such message; see aep-relay dlq list)",
            error.unwrap_or_default()
        );
    }
}

/// Queues an event from the relay for a session, as a reply to `cause` if one is given.
pub(crate) fn queue_relay_event(
    state: &mut OwnerState,
    at: Moment,
    to: SessionRef,
    kind: &str,
    cause: Option<&SessionEvent>,
    payload: &[u8],
) {
    let Some(session) = state.table.get(to) else { return };
    let event = state.announcer.event(kind, &session.name, cause, payload, at.time);
    state.announcer.enqueue(to, Arc::new(event), true);
}

/// Routes the relay's own queued events. Returns how many `Stored` replies other cores will send.
pub(crate) fn route_relay_events(state: &mut OwnerState, at: Moment, sent: &mut Outbound) -> usize {
    let mut asked = 0;
    while let Some(QueuedRelayEvent { session, event, is_logged }) = state.announcer.dequeue() {
        let Some(tenant) = state.table.get(session).map(|session| session.tenant.clone()) else { continue };
        asked += route_relay_event(state, at, sent, &Origin { session: Some(session), tenant, is_logged }, event);
    }
    asked
}

fn route_relay_event(
    state: &mut OwnerState,
    at: Moment,
    sent: &mut Outbound,
    origin: &Origin,
    event: Arc<SessionEvent>,
) -> usize {
    let matched = match_subscriptions(state, &event, origin);
    append_to_logs(state, at, &event, origin, &matched);
    route(state, sent, PostRef { core: state.core, post: None }, &origin.tenant, &[(0, event)])
}

/// Sends events to every other core that has subscriptions. Returns the number of those cores.
pub(crate) fn route(
    state: &OwnerState,
    sent: &mut Outbound,
    post: PostRef,
    tenant: &Option<Arc<str>>,
    events: &[(u32, Arc<SessionEvent>)],
) -> usize {
    let others = state.shared.subscribing.get().iter().filter(|core| *core != state.core && !events.is_empty());
    let mut asked = 0;
    for core in others {
        let routed = RoutedEvents::new(post, tenant.clone(), events.iter().cloned().collect());
        sent.push_back((core, MailForOwner::Routed(Box::new(routed)).into()));
        asked += 1;
    }
    asked
}

/// Returns the error in the dead letter of an expired event.
#[must_use]
pub(crate) fn event_expired_error() -> SessionProtocolError {
    SessionProtocolError::new(ErrorCode::SessionError, "expired")
}

/// Converts an event's `expires_at` to the monotonic clock.
pub(crate) fn expires_at(event: &SessionEvent, at: Moment) -> Option<Deadline> {
    postponed_expiry(event, at, Duration::ZERO)
}

/// Returns the time that is `delay` after an event's `expires_at`, or the current time if that has passed.
fn postponed_expiry(event: &SessionEvent, at: Moment, delay: Duration) -> Option<Deadline> {
    let undelayed_ms = unix_millis(at.time).saturating_sub(whole_ms(delay));
    let left = event.expires_at()?.saturating_sub_unsigned(undelayed_ms);
    Some(at.now.after(Duration::from_millis(u64::try_from(left).unwrap_or(0))))
}

/// Returns whether an event with an `expires_at` was still valid a nonzero `delay` ago (`session_table/wait_clock.rs`).
pub(super) fn was_valid_before_delay(event: &SessionEvent, at: Moment, delay: Duration) -> bool {
    !delay.is_zero() && postponed_expiry(event, at, delay).is_some_and(|deadline| !deadline.is_due(at.now))
}

/// Returns the cost of copying `bytes`, measured in deliveries of small events.
#[must_use]
pub(crate) const fn work_cost_of_copying(bytes: usize) -> usize {
    1 + bytes / BYTES_PER_DELIVERY
}

/// Returns the cost of delivering an event, measured in deliveries of small events.
#[must_use]
pub(crate) fn cost(event: &SessionEvent) -> usize {
    work_cost_of_copying(event.json().len())
}
