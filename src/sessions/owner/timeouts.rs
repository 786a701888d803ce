//! Session timeouts and subscription expiry (protocol §2, §4).
//!
//! A session that times out becomes dormant if it has tracked subscriptions and `AEP_SUBSCRIPTION_EXPIRY` is not 0.
//! Otherwise it ends. A dormant session loses its streams and best-effort subscriptions, but keeps collecting events
//! until a client reopens it or it expires.
//!
//! A session with a stream and a subscription is never idle, so the stream of a vanished client ends by TCP timeout.

use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use super::attempts::worker_leases;
use super::lifecycle::{self, SessionEnding};
use super::matching::SubscriptionRef;
use super::session_table::SessionEnd;
use super::session_table::session::{Dormancy, FetchedEvents};
use super::state::OwnerState;
use super::{SessionOwner, routing};
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::mail::{Outbound, SessionRef, StreamOrder};
use crate::sessions::pending::worker_tracking::Departure;
use crate::sessions::relay_events;

fn make_dormant(state: &mut OwnerState, at: Moment, of: SessionRef) {
    let streams = state.table.get(of).map(|session| session.streams.streams_sorted_by_worker()).unwrap_or_default();
    for (stream, _) in streams {
        state.table.queue_stream_instruction(of, stream, StreamOrder::End);
        worker_leases::detach_stream(state, at, of, stream, Departure::Orderly, Duration::ZERO);
    }
    let Some(session) = state.table.get_mut(of) else { return };
    session.missed = Vec::new();
    if !session.fetched.is_coming {
        session.fetched = FetchedEvents::default();
    }
    let dormancy = Dormancy {
        since_ms: unix_millis(at.time).saturating_sub(at.now.0.saturating_sub(session.last_client.0)),
        expires_at: session.last_client.after(state.shared.limits.subscription_expiry),
    };
    let untracked = session.subscriptions.iter().filter(|(_, one)| !one.mode.is_tracked());
    for number in untracked.map(|(number, _)| *number).collect::<Vec<_>>() {
        state.subscribers.remove(&state.table, SubscriptionRef { session: of, number });
        lifecycle::drop_subscription(state, of, number);
    }
    state.table.make_dormant(of, dormancy);
    lifecycle::save_session(state, of);
}

impl SessionOwner {
    /// Times a session out or expires it, if that is due.
    pub(super) fn check_timeouts(&mut self, at: Moment, sent: &mut Outbound, of: SessionRef) {
        let Some(session) = self.state.table.get(of) else { return };
        if session.expires_at().is_some_and(|deadline| deadline.is_due(at.now)) {
            return self.expire_session(at, of, "no client connected within AEP_SUBSCRIPTION_EXPIRY");
        }
        let is_tracked = session.subscriptions.values().any(|one| one.mode.is_tracked() && !one.is_over);
        let Some(last) = lifecycle::final_event_if_timed_out(&mut self.state, at, of).map(Arc::new) else { return };
        if !is_tracked || self.state.shared.limits.subscription_expiry.is_zero() {
            return self.endings.push_back(SessionEnding::of_session(&mut self.state, at, of, SessionEnd::Left, last));
        }
        self.state.announcer.enqueue(of, last, true);
        self.route_queued_relay_events(at, sent);
        self.stalled.remove(&of);
        make_dormant(&mut self.state, at, of);
        while let Some(oldest) = self.state.table.oldest_dormant_over_limit() {
            self.expire_session(
                at,
                oldest,
                "timed-out sessions hold more subscriptions than AEP_SESSION_MAX_DORMANT allows",
            );
        }
    }

    /// Ends a session permanently, with a warning and a `subscription.expired` for each subscription. Its pending
    /// deliveries become dead letters.
    pub(crate) fn expire_session(&mut self, at: Moment, of: SessionRef, why: &str) {
        let state = &mut self.state;
        let Some(session) = state.table.get(of) else { return };
        let name = Arc::clone(&session.name);
        let mut notices = Vec::new();
        for (number, subscription) in session.subscriptions.iter().filter(|(_, one)| !one.is_over) {
            let id = &subscription.id;
            let pending = session.deliveries.count(*number);
            warn!(
                "subscription {id} of session {name:?} expired: {why}; {pending} pending deliveries become dead letters"
            );
            state.metrics.session_subscriptions_expired.increment();
            notices.push(relay_events::subscription_expired_payload(id));
        }
        for payload in notices {
            routing::queue_relay_event(state, at, of, "subscription.expired", None, &payload);
        }
        let error = SessionProtocolError::new(ErrorCode::SessionError, "subscription expired");
        let last =
            state.announcer.event("session.closed", &name, None, &relay_events::session_error(&name, &error), at.time);
        self.endings
            .push_back(SessionEnding::of_session(state, at, of, SessionEnd::Left, Arc::new(last)).with_error(&error));
    }
}
