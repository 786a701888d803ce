//! The session lifecycle: opening, capabilities and ending (protocol §2).
//!
//! An ending session or subscription may have a hundred thousand pending deliveries, so they become dead letters over
//! several iterations. It receives no new events meanwhile.
//!
//! Invariant: a session's first event is `session.ready`, and the last one on its streams is the event that ended it.

use std::sync::Arc;
use std::time::Duration;

use crate::base::time::Deadline;
use crate::engine::service::CoreId;
use crate::store::{Edit, EndedSessionRow};

use super::ledger::LedgerEntry;
use super::ledger::rows::{self, SEQUENCES_RESERVED};
use super::log_lookup::{self, LogRead};
use super::matching::SubscriptionRef;
use super::routing;
use super::session_table::SessionEnd;
use super::session_table::session::{OpenSession, SessionStage};
use super::state::OwnerState;
use super::subscriptions::updates;
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::endpoints::LOCAL;
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::{EnvelopeVersion, SessionEvent};
use crate::sessions::mail::{MailForClients, Outbound, PostRef, PostRejection, SessionName, SessionRef, StreamOrder};
use crate::sessions::relay_events;

/// Opens a new session in the envelope version that its client asks for, or reopens the dormant one of that name and
/// tenant.
///
/// # Errors
/// Too many sessions are open, the name is ambiguous without a tenant, or the default session is given a tenant.
pub(in crate::sessions) fn open(
    state: &mut OwnerState,
    at: Moment,
    wanted: &SessionName,
    heartbeat: Option<Duration>,
    version: Option<EnvelopeVersion>,
) -> Result<SessionRef, PostRejection> {
    if &*wanted.name == LOCAL && wanted.tenant.is_some() {
        return Err(PostRejection {
            status: 404,
            message: "tenant_id: not allowed for the default session \"local\"".into(),
        });
    }

    let dormant = state.table.dormant_sessions_matching(wanted);
    if dormant.len() > 1 {
        let message = "tenant_id: required, because several tenants have a timed-out session of this name".into();
        return Err(PostRejection { status: 400, message });
    }

    if !state.shared.open_session() {
        return Err(PostRejection {
            status: 503,
            message: "AEP_SESSION_MAX_OPEN: too many open sessions; retry later".into(),
        });
    }

    let opened = if let Some(&of) = dormant.first() {
        if let Some(session) = state.table.get_mut(of) {
            session.last_client = at.now;
            session.last_traffic = at.now;
            session.stays_until = Deadline(0);
            session.heartbeat = heartbeat.unwrap_or(session.heartbeat);
        }
        state.table.reopen_dormant_session(of);
        of
    } else {
        let heartbeat = heartbeat.unwrap_or(state.shared.limits.session_heartbeat);
        state.table.insert(OpenSession::new(wanted.clone(), heartbeat, 1, at))
    };

    save_session(state, opened);
    if !version.is_some_and(|version| set_envelope_version(state, at, opened, version)) {
        emit_session_ready(state, at, opened);
    }
    Ok(opened)
}

/// Changes a session's envelope version and emits `session.ready`. Returns false if the version is the same.
pub(super) fn set_envelope_version(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    version: EnvelopeVersion,
) -> bool {
    let Some(session) = state.table.get_mut(of) else { return false };
    session.is_version_chosen = true;
    if session.version == version {
        return false;
    }
    session.version = version;
    session.is_version_unsaved = true;
    save_session(state, of);
    emit_session_ready(state, at, of);
    true
}

pub(crate) fn emit_session_ready(state: &mut OwnerState, at: Moment, of: SessionRef) {
    let Some(payload) = state.table.get(of).map(|session| capabilities(state, session)) else { return };
    routing::queue_relay_event(state, at, of, "session.ready", None, &payload);
}

/// Stores a session's state in the background. While the store fails this is skipped, as the edits would pile up.
pub(super) fn save_session(state: &mut OwnerState, of: SessionRef) {
    let Some(session) = state.table.get_mut(of) else { return };
    if !state.ledger.can_accept_edits() {
        return;
    }

    if session.reserved == 0 {
        session.reserved = session.log.next() + SEQUENCES_RESERVED;
    }
    rows::save_session_and_state_edits(session)
        .into_iter()
        .for_each(|edit| state.ledger.add_edit_retried_until_stored(edit));
    if std::mem::take(&mut session.is_version_unsaved) {
        state.ledger.add_edit_retried_until_stored(Edit::SaveSubscription(rows::envelope_version_row(session)));
    }
}

/// Returns the payload that describes a session's capabilities.
#[must_use]
pub(crate) fn capabilities(state: &OwnerState, session: &OpenSession) -> Vec<u8> {
    relay_events::capabilities_payload(
        session.version,
        &session.name,
        session.heartbeat,
        state.shared.limits.body_bytes_max,
    )
}

/// Changes a session's heartbeat interval and emits `capabilities.changed`, unless the interval is the same.
pub(crate) fn set_heartbeat(
    state: &mut OwnerState,
    at: Moment,
    sent: &mut Outbound,
    of: SessionRef,
    interval: Duration,
) {
    let Some(session) = state.table.get_mut(of).filter(|session| session.heartbeat != interval) else { return };
    session.heartbeat = interval;
    let cores = session.streams.cores();
    sent.extend(cores.iter().map(|core| (core, MailForClients::Heartbeat { session: of, interval }.into())));
    save_session(state, of);
    if let Some(session) = state.table.get(of) {
        let payload = capabilities(state, session);
        routing::queue_relay_event(state, at, of, "capabilities.changed", None, &payload);
    }
}

/// Returns a session's final event if its grace period or idle timeout has expired.
#[must_use]
pub(crate) fn final_event_if_timed_out(state: &mut OwnerState, at: Moment, of: SessionRef) -> Option<SessionEvent> {
    let session = state.table.get(of).filter(|session| !session.has_ended() && session.dormancy.is_none())?;
    let is_due = |deadline: Option<Deadline>| deadline.is_some_and(|deadline| deadline.is_due(at.now));
    let limits = &state.shared.limits;
    let (kind, error) = if is_due(session.reconnect_grace_deadline(limits)) {
        (
            "session.closed",
            SessionProtocolError::new(ErrorCode::SessionClosed, "no client connected within AEP_SESSION_GRACE_TIME"),
        )
    } else if is_due(session.idle_deadline(limits)) {
        (
            "session.error",
            SessionProtocolError::new(ErrorCode::SessionTimeout, "the session was idle for too long; reconnect"),
        )
    } else {
        return None;
    };
    let payload = relay_events::session_error(&session.name, &error);
    Some(state.announcer.event(kind, &session.name, None, &payload, at.time))
}

/// The work of ending some subscriptions, and possibly their session.
#[derive(Debug)]
pub(crate) struct SessionEnding {
    session: SessionRef,
    /// The numbers of the remaining subscriptions. The last one is processed first.
    subscriptions: Vec<u32>,
    /// The JSON error for their dead letters.
    error: Vec<u8>,
    /// The session's final event, if the session ends too.
    last: Option<Arc<SessionEvent>>,
    /// The POST and the event that requested the end. The response waits until all changes are stored.
    asked: Option<(PostRef, u32, Arc<SessionEvent>)>,
    /// The core of the admin request that waits for this ending.
    admin: Option<CoreId>,
}

impl SessionEnding {
    /// Starts ending a session. `last` is its final event.
    #[must_use]
    pub(crate) fn of_session(
        state: &mut OwnerState,
        at: Moment,
        of: SessionRef,
        end: SessionEnd,
        last: Arc<SessionEvent>,
    ) -> Self {
        let open = state.table.get(of).filter(|session| !session.is_local() && session.dormancy.is_none());
        if let Some(session) = open.filter(|session| session.reserved > 0) {
            let name = session.name.to_string();
            let is_closed = end == SessionEnd::Closed;
            let row = EndedSessionRow { name, is_closed, ended_at_ms: unix_millis(at.time) };
            state.ledger.add_edit_retried_until_stored(Edit::SaveEndedSession(row));
        }
        state.table.end(of, end, at.now);
        // This includes subscriptions that are already ending, because the session must outlast them.
        let numbers =
            state.table.get(of).into_iter().flat_map(|session| session.subscriptions.keys().copied()).collect();
        let error = match end {
            SessionEnd::Closed => SessionProtocolError::new(ErrorCode::SessionClosed, "session closed"),
            SessionEnd::Left => SessionProtocolError::new(ErrorCode::SessionError, "consumer disconnected"),
        };
        Self { last: Some(last), ..Self::of_subscriptions(state, of, numbers, &error) }
    }

    /// Starts ending subscriptions. They stop matching at once.
    #[must_use]
    pub(crate) fn of_subscriptions(
        state: &mut OwnerState,
        of: SessionRef,
        numbers: Vec<u32>,
        error: &SessionProtocolError,
    ) -> Self {
        for &number in &numbers {
            state.subscribers.remove(&state.table, SubscriptionRef { session: of, number });
            let Some(session) = state.table.get_mut(of) else { break };
            session.deliveries.stop_queue(number);
            if let Some(ended) = session.subscriptions.get_mut(&number) {
                ended.is_over = true;
            }
        }
        Self { session: of, subscriptions: numbers, error: error.to_json(), last: None, asked: None, admin: None }
    }

    /// Sets the error that the dead letters carry.
    pub(super) fn with_error(self, error: &SessionProtocolError) -> Self {
        Self { error: error.to_json(), ..self }
    }

    /// Makes an admin request on `core` wait for this ending.
    pub(super) fn with_waiting_admin_core(self, core: CoreId) -> Self {
        Self { admin: Some(core), ..self }
    }

    /// Makes the POST that contained `event` wait for this ending.
    pub(crate) fn set_waiting_post(&mut self, post: PostRef, index: u32, event: Arc<SessionEvent>) {
        self.asked = Some((post, index, event));
    }

    /// Turns pending deliveries into dead letters, within the work limit `left`. Returns whether all are done.
    pub(crate) fn dead_letter_pending_deliveries(
        &mut self,
        state: &mut OwnerState,
        at: Moment,
        left: &mut usize,
    ) -> bool {
        let of = self.session;
        while let Some(&number) = self.subscriptions.last() {
            let Some(session) = state.table.get(of) else { return true };
            let Some(key) = session.deliveries.first_pending_key(number) else {
                if state.ledger.has_unstored_ack(of, number) {
                    return false;
                }
                self.subscriptions.pop();
                drop_subscription(state, of, number);
                continue;
            };

            if *left == 0 {
                return false;
            }

            let posted = match log_lookup::read_event(state, at, of, key.sequence) {
                LogRead::Loading => return false,
                LogRead::Available(logged) => {
                    *left = left.saturating_sub(routing::cost(&logged.event));
                    logged.event.json().to_owned()
                }
                LogRead::Missing => {
                    *left -= 1;
                    "null".to_owned()
                }
            };

            let session = state.table.get_mut(of);
            if let Some(pending) = session.and_then(|session| session.deliveries.remove(key)) {
                routing::dead_letter(state, at, of, key, &pending, &self.error, &posted);
            }
        }

        state.table.refresh_session_timer_and_accounting(of);
        !self.must_wait_for_uncommitted_events(state)
    }

    /// Returns whether the session's final event would have to wait behind events that are not stored yet.
    fn must_wait_for_uncommitted_events(&self, state: &OwnerState) -> bool {
        let has_held = state.table.get(self.session).is_some_and(|session| !session.held.is_empty());
        has_held && self.last.is_some() && self.subscriptions.is_empty()
    }

    /// Returns whether progress depends on a database read, a commit or an output grant.
    #[must_use]
    pub(crate) fn is_waiting(&self, state: &OwnerState) -> bool {
        state.table.get(self.session).is_some_and(OpenSession::is_waiting_to_read)
            || self.must_wait_for_uncommitted_events(state)
            || self.subscriptions.last().is_some_and(|number| state.ledger.has_unstored_ack(self.session, *number))
    }

    /// Takes the ledger entry of the request that waits for this. Call it once [`Self::dead_letter_pending_deliveries`] has finished.
    #[must_use]
    pub(crate) fn take_waiting_request_entry(&mut self) -> Option<LedgerEntry> {
        let Some((post, index, event)) = self.asked.take() else {
            return self.admin.take().map(LedgerEntry::Unsubscribed);
        };
        Some(LedgerEntry::Post { post, session: None, stored: vec![(index, event)], failed: Vec::new() })
    }

    /// Takes the session and its final event. Call it once [`Self::dead_letter_pending_deliveries`] has finished.
    #[must_use]
    pub(crate) fn take_final_event(&mut self) -> Option<(SessionRef, Arc<SessionEvent>)> {
        self.last.take().map(|last| (self.session, last))
    }
}

/// Removes a subscription that has no pending deliveries.
pub(super) fn drop_subscription(state: &mut OwnerState, of: SessionRef, number: u32) {
    updates::drop_all_superseded_requests(state, SubscriptionRef { session: of, number });
    let Some(session) = state.table.get_mut(of) else { return };
    session.deliveries.remove_queue(number);
    let gone = session.subscriptions.remove(&number);
    session.subscription_bytes -= gone.map_or(0, |gone| gone.bytes());
    state
        .ledger
        .add_edit_retried_until_stored(Edit::DropSubscription { session: session.incarnation, subscription: number });
}

/// Ends a session's streams and deletes it from the database, after its final event has been routed.
pub(crate) fn close(state: &mut OwnerState, sent: &mut Outbound, of: SessionRef) {
    for (stream, _) in state.table.get(of).map(|session| session.streams.streams_sorted_by_worker()).unwrap_or_default()
    {
        state.table.queue_stream_instruction(of, stream, StreamOrder::TolerateStalls(false));
    }
    state.table.flush(sent);
    let Some(session) = state.table.get_mut(of) else { return };
    session.stage = SessionStage::Over;
    if session.reserved > 0 {
        state.ledger.add_edit_retried_until_stored(Edit::EndSession(session.incarnation));
    }
    sent.extend(session.streams.cores().iter().map(|core| (core, MailForClients::Over { session: of }.into())));
    if is_removable(session) {
        state.table.remove(of);
    }
}

/// Returns whether a session is over and has no streams, so that it can be removed.
#[must_use]
pub(crate) fn is_removable(session: &OpenSession) -> bool {
    session.stage == SessionStage::Over && session.streams.is_empty()
}
