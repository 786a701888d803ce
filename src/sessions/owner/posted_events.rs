//! Handles posted events on their session's owner, and routed events on the other owners (protocol §2, §3).
//!
//! Invariant: an event that the session's owner rejects is neither delivered nor acted on. An event may also fail
//! later, because it cannot be stored or its tracked subscriptions are full. Sessions that do not track it may then
//! already have received it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::engine::service::CoreId;

use super::attempts::worker_leases;
use super::control_events::{self, ControlAction};
use super::ledger::LedgerEntry;
use super::lifecycle::{self, SessionEnding};
use super::matching::Origin;
use super::routing::fanout::{BatchFanout, is_batchable};
use super::routing::{self, NotStored, admission, no_subscriber};
use super::session_table::session::OpenSession;
use super::session_table::{SessionEnd, SessionLookup};
use super::state::OwnerState;
use super::subscriptions::updates;
use super::{SessionOwner, acks, subscriptions};
use crate::protocol::moment::Moment;
use crate::sessions::endpoints::LOCAL;
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::{EventMember, SessionEvent};
use crate::sessions::mail::{
    MailForClients, Outbound, PostPart, PostRef, PostRejection, RoutedEvents, SessionName, SessionRef,
};
use crate::sessions::post_intake::NOT_STORED;
use crate::sessions::relay_events;

/// The work limit for one part per iteration, in deliveries of small events.
const DELIVERIES_PER_PART: usize = 2048;

pub(super) const CLOSED_BY_CLIENT: &str = "session_id: a client closed this session; use another name";

impl SessionOwner {
    /// Handles a part of a POST and replies with its outcome. Returns the part if it needs another iteration.
    pub(super) fn handle_post_part(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        from: CoreId,
        mut part: Box<PostPart>,
    ) -> Option<Box<PostPart>> {
        let post = PostRef { core: from, post: Some(part.post) };
        let found = find_or_open_session(&mut self.state, at, &part);
        self.route_queued_relay_events(at, sent);

        match found {
            Ok(Some(session)) => {
                self.posting = self.state.table.get(session).map(|open| (session, open.tenant.clone()));
                self.handle_events_of_post_part(at, sent, post, session, &mut part);
                if !part.events.is_empty() || self.fanout.is_some() {
                    part.is_further = true;
                    self.state.ledger.await_commit_for_partial_post(post, Some(session), &mut part.stored);
                    return Some(part);
                }
            }
            Ok(None) => {
                part.outcome.rejected.extend(part.events.drain(..).map(|(index, _)| (index, session_closed_error())))
            }
            Err(refusal) => {
                sent.push_back((from, MailForClients::Posted { post: part.post, outcome: Err(refusal) }.into()));
                return None;
            }
        }

        // Even if the session has ended since the last iteration, the events accepted until then must be routed.
        self.finish_post_part(sent, post, &mut part);
        sent.push_back((from, MailForClients::Posted { post: part.post, outcome: Ok(part.outcome) }.into()));
        None
    }

    /// Handles a part's events, up to this iteration's work limit.
    fn handle_events_of_post_part(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        post: PostRef,
        of: SessionRef,
        part: &mut PostPart,
    ) {
        let Some(session) = self.state.table.get_mut(of) else { return };
        if !part.events.is_empty() {
            session.last_client = at.now;
            session.last_traffic = at.now;
        }

        // Holding a worker's result would also hold the ack that follows it, while the lease runs out.
        let is_worker = !session.deliveries.is_empty() || !session.deliveries.queues().is_empty();
        if !is_worker {
            let events = part.events.iter().map(|(_, event)| &**event);
            self.state.shared.waiting_events.record_publisher(&session.name, events);
        }

        let tenant = session.tenant.clone();
        let origin = Origin { session: Some(of), tenant: tenant.clone(), is_logged: true };
        let mut may_batch = true;
        while self.state.spent < DELIVERIES_PER_PART && self.fanout.is_none() {
            if let Some(count) = self.start_batch_fanout(at, &part.events, &origin, &mut may_batch) {
                part.outcome.accepted += count as u32;
                part.taken.extend(part.events.drain(..count));
                continue;
            }

            let Some((index, event)) = part.events.pop_front() else { break };
            let before = self.state.ledger.edit_count();
            let ending = self.endings.len();
            match self.handle_posted_event(at, sent, of, &tenant, &event) {
                Err(error) => part.outcome.rejected.push((index, error)),
                Ok(()) => {
                    part.outcome.accepted += 1;
                    // A repeated event, ack or subscription changes nothing, but the first may not be stored yet.
                    let waits = self.state.ledger.edit_count() > before
                        || event.tracking_receipt().is_duplicate()
                        || matches!(event.kind(), "event.acknowledged" | "subscription.requested")
                        || (event.kind() == "subscription.cancelled" && self.endings.len() == ending);
                    part.waits |= waits;
                    if let Some(begun) = self.endings.get_mut(ending) {
                        begun.set_waiting_post(post, index, Arc::clone(&event));
                        part.endings += 1;
                    }

                    // A subscription request's failure is reported by an event, not in the response.
                    if waits && event.kind() != "subscription.requested" {
                        part.stored.push((index, Arc::clone(&event)));
                    }
                    // `session.closed` is routed when the session has finished ending.
                    if event.kind() != "session.closed" {
                        part.taken.push((index, event));
                    }
                }
            }

            self.route_queued_relay_events(at, sent);
        }

        self.state.table.refresh_session_timer_and_accounting(of);
    }

    /// Routes a finished part's events to the other owners, and counts the `Stored` replies that the POST must await.
    fn finish_post_part(&mut self, sent: &mut Outbound, post: PostRef, part: &mut PostPart) {
        let Some((of, tenant)) = self.posting.take() else { return };
        let mut stores = part.endings + routing::route(&self.state, sent, post, &tenant, &part.taken);
        if part.waits {
            let stored = std::mem::take(&mut part.stored);
            self.state.ledger.add_entry_awaiting_commit(LedgerEntry::Post {
                post,
                session: Some(of),
                stored,
                failed: Vec::new(),
            });
            stores += 1;
        }
        part.outcome.stores = u32::try_from(stores).unwrap_or(u32::MAX);
        part.outcome.tenant = tenant;
    }

    fn handle_posted_event(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        of: SessionRef,
        tenant: &Option<Arc<str>>,
        event: &Arc<SessionEvent>,
    ) -> Result<(), SessionProtocolError> {
        let state = &mut self.state;
        if state.table.get(of).is_none_or(OpenSession::has_ended) {
            return Err(session_closed_error());
        }

        let named = event.member(EventMember::TenantId);
        if named.is_some() && named != tenant.as_deref() {
            return Err(SessionProtocolError::new(
                ErrorCode::Unauthorized,
                "tenant_id: the event names a different tenant from the one that its session belongs to",
            ));
        }

        let action = ControlAction::from_event(event)?;
        if matches!(action, ControlAction::Close) {
            self.endings.push_back(SessionEnding::of_session(state, at, of, SessionEnd::Closed, Arc::clone(event)));
            return Ok(());
        }

        let origin =
            Origin { session: Some(of), tenant: tenant.clone(), is_logged: action.is_appended_to_session_log(event) };
        if routing::deliver(state, at, event, &origin) == Err(NotStored) {
            emit_event_rejected(state, at, of, event);
            return Err(not_stored_error());
        }

        self.apply_control_action(at, sent, of, event, action);
        Ok(())
    }

    /// Carries out the request in an event that has been delivered.
    fn apply_control_action(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        of: SessionRef,
        event: &Arc<SessionEvent>,
        action: ControlAction<'_>,
    ) {
        let state = &mut self.state;
        if matches!(action, ControlAction::Open(_) | ControlAction::Capabilities | ControlAction::Subscribe) {
            // Every producer posts `session.opened`, which must not change what other clients' streams receive.
            let is_used = state.table.get(of).is_some_and(|session| session.is_envelope_version_in_use());
            if !(is_used && matches!(action, ControlAction::Open(_))) {
                lifecycle::set_envelope_version(state, at, of, event.version());
            }
        }

        match action {
            ControlAction::Nothing
            | ControlAction::Heartbeat(None)
            | ControlAction::Close
            | ControlAction::Open(None) => {}
            ControlAction::Heartbeat(Some(worker)) => worker_leases::handle_heartbeat(state, at, of, &worker, false),
            ControlAction::Acknowledge(about) => {
                acks::acknowledge(state, at, of, control_events::parse_ack_target(event, &about))
            }
            ControlAction::Renew => acks::renew_lease(state, at, of, event),
            ControlAction::Drain(worker) => worker_leases::handle_heartbeat(state, at, of, &worker, true),
            ControlAction::Reject(about, nack) => {
                acks::handle_nack(state, at, of, control_events::parse_ack_target(event, &about), &nack)
            }
            ControlAction::Subscribe => {
                if let Some(mut replay) = subscriptions::subscribe(state, at, of, event) {
                    replay.record_expiring_deliveries(state);
                    self.replays.retain(|earlier| earlier.target_subscription() != replay.target_subscription());
                    self.replays.push(replay);
                }
            }
            ControlAction::Cancel(id) => {
                if let Some(number) = id.and_then(|id| updates::cancel_subscription_request(state, at, of, &id)) {
                    let error = SessionProtocolError::new(ErrorCode::SessionClosed, "subscription cancelled");
                    self.endings.push_back(SessionEnding::of_subscriptions(state, of, vec![number], &error));
                }
            }
            ControlAction::Capabilities => {
                if let Some(session) = state.table.get(of) {
                    let payload = lifecycle::capabilities(state, session);
                    routing::queue_relay_event(state, at, of, "capabilities.declared", Some(event), &payload);
                }
            }
            ControlAction::Open(Some(heartbeat)) | ControlAction::Offer(heartbeat) => {
                lifecycle::set_heartbeat(state, at, sent, of, heartbeat)
            }
        }
    }

    /// Delivers events that were posted to another owner's session. Returns them if they need another iteration.
    pub(super) fn deliver_routed_events(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        mut routed: Box<RoutedEvents>,
    ) -> Option<Box<RoutedEvents>> {
        let origin = Origin { session: None, tenant: routed.tenant.clone(), is_logged: true };
        let mut may_batch = routed.letters_of.is_none();
        while self.state.spent < DELIVERIES_PER_PART && self.fanout.is_none() {
            if let Some(count) = self.start_batch_fanout(at, &routed.events, &origin, &mut may_batch) {
                routed.events.drain(..count);
                continue;
            }

            let Some((index, event)) = routed.events.pop_front() else { break };
            let before = self.state.ledger.edit_count();
            let outcome = if let Some(session) = &routed.letters_of {
                no_subscriber::handle_letter_work(&mut self.state, at, sent, &event, session)
                    .map(|replies| self.awaited_replies += replies)
            } else if event.tracking_receipt().needs_overflow_dead_letters() {
                admission::dead_letter_for_subscriptions_at_capacity(&mut self.state, at, &event)
            } else {
                routing::deliver(&mut self.state, at, &event, &origin)
            };
            if outcome == Err(NotStored) {
                routed.failed.push(index);
            } else if self.state.ledger.edit_count() > before || event.tracking_receipt().is_duplicate() {
                routed.stored.push((index, event));
            }
        }

        if !routed.events.is_empty() || self.fanout.is_some() {
            self.state.ledger.await_commit_for_partial_post(routed.post, None, &mut routed.stored);
            return Some(routed);
        }

        let RoutedEvents { post, stored, failed, .. } = *routed;
        if stored.is_empty() {
            self.state.ledger.send_post_commit_result(sent, post, failed);
        } else {
            self.state.ledger.add_entry_awaiting_commit(LedgerEntry::Post { post, session: None, stored, failed });
        }
        None
    }

    /// Starts delivering the first of `events` as a batch, and returns how many. A failed plan clears `may_batch`, so
    /// that the following events are not matched twice.
    fn start_batch_fanout(
        &mut self,
        at: Moment,
        events: &VecDeque<(u32, Arc<SessionEvent>)>,
        origin: &Origin,
        may_batch: &mut bool,
    ) -> Option<usize> {
        events.front().filter(|(_, event)| *may_batch && is_batchable(event, origin))?;
        let spent_before = self.state.spent;
        let batch = BatchFanout::plan_for_untracked_events(&mut self.state, events, origin);
        *may_batch = batch.is_some();
        let mut batch = batch?;
        if let Some(of) = origin.session {
            // Ending the batch for the cost of its plan would only make the next iteration match its events again.
            let spent_max = DELIVERIES_PER_PART + (self.state.spent - spent_before);
            self.renew_leases(at, of, events, &mut batch, spent_max);
        }
        let count = batch.event_count();
        self.fanout = batch.deliver_to_next_sessions(&mut self.state, at);
        Some(count)
    }

    /// Renews the leases that a batch's progress events name, and ends the batch once `spent` reaches `spent_max`.
    fn renew_leases(
        &mut self,
        at: Moment,
        of: SessionRef,
        events: &VecDeque<(u32, Arc<SessionEvent>)>,
        batch: &mut BatchFanout,
        spent_max: usize,
    ) {
        for (count, (_, event)) in (1..=batch.event_count()).zip(events) {
            if event.is_progress_event() {
                acks::renew_lease(&mut self.state, at, of, event);
            }
            if self.state.spent >= spent_max {
                return batch.truncate(count);
            }
        }
    }
}

/// Emits `event.rejected` in a session, for an event that could not be stored.
pub(super) fn emit_event_rejected(state: &mut OwnerState, at: Moment, of: SessionRef, event: &SessionEvent) {
    let payload = relay_events::event_rejected_payload(event.id(), &not_stored_error());
    routing::queue_relay_event(state, at, of, "event.rejected", Some(event), &payload);
}

/// Finds or opens a part's session. Returns `None` if the part needs no session or its session has ended.
fn find_or_open_session(
    state: &mut OwnerState,
    at: Moment,
    part: &PostPart,
) -> Result<Option<SessionRef>, PostRejection> {
    let refusal = |status, message: &'static str| Err(PostRejection { status, message: message.into() });
    let version = if part.opens { part.events.front().map(|(_, event)| event.version()) } else { None };

    match state.table.find(&part.session, at.now) {
        SessionLookup::Open(session) => Ok(Some(session)),
        // The session ended after the first part, so the remaining events are rejected one by one.
        _ if part.is_further => Ok(None),
        SessionLookup::Foreign => refusal(404, "session_id: no such session"),
        SessionLookup::Ended(SessionEnd::Closed) => refusal(410, CLOSED_BY_CLIENT),
        SessionLookup::Ended(SessionEnd::Left) => match session_to_open(part) {
            Some((wanted, heartbeat)) => lifecycle::open(state, at, &wanted, heartbeat, version).map(Some),
            None => refusal(
                410,
                "session_id: the session timed out; begin the body with a session.opened event to reopen it",
            ),
        },
        SessionLookup::Unknown if part.events.is_empty() && &*part.session.name == LOCAL => Ok(None),
        SessionLookup::Unknown => match session_to_open(part) {
            Some((wanted, heartbeat)) => lifecycle::open(state, at, &wanted, heartbeat, version).map(Some),
            None => refusal(404, "session_id: no such session; begin the body with a session.opened event to open it"),
        },
    }
}

/// Returns the name and heartbeat interval of the session that a part may open.
fn session_to_open(part: &PostPart) -> Option<(SessionName, Option<Duration>)> {
    let is_local = &*part.session.name == LOCAL;
    let opened = if part.opens { part.events.iter().find(|(_, event)| event.kind() == "session.opened") } else { None };
    let Some((_, opened)) = opened else { return is_local.then(|| (part.session.clone(), None)) };
    let Ok(ControlAction::Open(heartbeat)) = ControlAction::from_event(opened) else { return None };
    let named = opened.member(EventMember::TenantId);
    let tenant = match (&part.session.tenant, named) {
        (Some(tenant), Some(named)) if **tenant != *named => return None,
        (Some(tenant), _) => Some(Arc::clone(tenant)),
        (None, _) if is_local => None,
        (None, named) => named.map(Arc::from),
    };
    Some((SessionName { name: Arc::clone(&part.session.name), tenant }, heartbeat))
}

fn session_closed_error() -> SessionProtocolError {
    SessionProtocolError::new(ErrorCode::SessionClosed, "the session is closed")
}

fn not_stored_error() -> SessionProtocolError {
    SessionProtocolError::new(ErrorCode::InternalError, NOT_STORED)
}
