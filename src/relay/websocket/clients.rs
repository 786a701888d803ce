//! The table of one core's WebSocket clients, with their hellos and claims (protocol §6).
//!
//! Invariants: a client has either claims or suspended claims, never both. The memory of hellos and claims is charged
//! ([`Shared::update_reserved_bytes`]) until they are removed. A disconnected client's claims are withdrawn from the owners a
//! limited number at a time, after the events that made them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use crate::base::time::Deadline;
use crate::engine::service::ConnId;
use crate::ops::metrics::CoreMetrics;
use crate::protocol::conn_map::ConnMap;

use crate::relay::event::{Event, Scope};
use crate::relay::mail::claim::ClaimChange;
use crate::relay::mail::{OwnerInput, RelayMail, RelayMailQueue};
use crate::relay::shared::Shared;
use crate::relay::websocket::claim_index::ClaimIndex;
use crate::relay::websocket::claimed_sessions::ClaimedSessions;
use crate::relay::websocket::hello::{Hello, WebSocketClient};

#[derive(Debug)]
pub(crate) struct WebSocketClients {
    shared: Arc<Shared>,
    metrics: Arc<CoreMetrics>,
    by_conn: ConnMap<WebSocketClient>,
    claim_index: ClaimIndex,
    /// Disconnected clients whose claims have yet to be withdrawn.
    disconnected: VecDeque<(ConnId, ClaimedSessions)>,
    /// The replies that have begun to wait for this core's WebSocket events, and those that have finished. Each waits
    /// for the events of all clients, so it also shows that the other clients' earlier events are buffered.
    replies_begun: u64,
    replies_finished: u64,
}

impl WebSocketClients {
    #[must_use]
    pub(crate) fn new(shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        let (by_conn, claim_index, disconnected) = Default::default();
        Self { shared, metrics, by_conn, claim_index, disconnected, replies_begun: 0, replies_finished: 0 }
    }

    pub(crate) fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
    }

    pub(crate) fn add(&mut self, conn: ConnId, since: SystemTime) {
        let (claims, suspended) = Default::default();
        let client = WebSocketClient {
            since,
            hello: None,
            claims,
            suspended,
            serial: 0,
            contested_until: Deadline(0),
            awaiting: false,
            published: false,
            replies_before_last_event: 0,
            is_settled: false,
        };
        self.by_conn.insert(conn, client);
    }

    #[must_use]
    pub(crate) fn get(&self, conn: ConnId) -> Option<&WebSocketClient> {
        self.by_conn.get(conn)
    }

    #[must_use]
    pub(crate) fn all(&self) -> &ConnMap<WebSocketClient> {
        &self.by_conn
    }

    #[must_use]
    pub(crate) fn claim_index(&self) -> &ClaimIndex {
        &self.claim_index
    }

    /// Returns whether no claim is waiting to be withdrawn.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.disconnected.is_empty()
    }

    pub(crate) fn set_hello(&mut self, conn: ConnId, hello: Hello) {
        let Some(client) = self.by_conn.get_mut(conn) else { return };
        self.shared.update_reserved_bytes(&self.metrics, 0, hello.footprint());
        self.shared.counts.clients.fetch_add(1, Ordering::Relaxed);
        client.serial = hello.client_tag().map_or(0, |tag| self.shared.counts.siblings.record_connect(tag));
        self.claim_index.add_client(conn, &hello);
        client.hello = Some(Box::new(hello));
    }

    /// Ties a client to this core. Returns whether it could have moved until now, because no other core knew of it.
    #[inline]
    pub(super) fn pin_to_core(&mut self, conn: ConnId) -> bool {
        self.by_conn.get_mut(conn).is_some_and(|client| {
            !std::mem::replace(&mut client.is_settled, true) && client.claims.is_empty() && client.suspended.is_empty()
        })
    }

    /// Removes a client without claims that leaves this core. It still counts as connected.
    pub(in crate::relay) fn remove_for_migration(&mut self, conn: ConnId) -> Option<WebSocketClient> {
        let client = self.by_conn.remove(conn)?;
        if let Some(hello) = &client.hello {
            self.shared.update_reserved_bytes(&self.metrics, hello.footprint(), 0);
            self.claim_index.remove_client(conn, hello);
        }
        Some(client)
    }

    pub(in crate::relay) fn add_migrated_client(&mut self, conn: ConnId, client: WebSocketClient) {
        if let Some(hello) = &client.hello {
            self.shared.update_reserved_bytes(&self.metrics, 0, hello.footprint());
            self.claim_index.add_client(conn, hello);
        }
        self.by_conn.insert(conn, client);
    }

    /// Records that a client has published an event. Returns the claim that the event begins or ends (§6.2).
    pub(crate) fn record_published_event(&mut self, conn: ConnId, event: &Event<'_>) -> Option<ClaimChange> {
        let client = self.by_conn.get_mut(conn)?;
        client.published = true;
        client.replies_before_last_event = self.replies_begun;
        let hello = client.hello.as_ref()?;
        let session = event.session()?;
        let before = client.claims.bytes();
        let begins = if event.kind() == "session.ended" {
            client.claims.unclaim(session).then_some(None)
        } else if hello.role.is_emitter() && event.scope() == Scope::Session {
            client.claims.claim(session).map(|name| Some((name, hello.control.clone())))
        } else {
            None
        };
        self.shared.update_reserved_bytes(&self.metrics, before, client.claims.bytes());
        match &begins {
            Some(Some((name, _))) => self.claim_index.add_claim(conn, name),
            Some(None) => self.claim_index.remove_claim(conn, session.into()),
            None => {}
        }
        if let (Some(Some(_)), Some(tag)) = (&begins, hello.client_tag()) {
            self.shared.counts.siblings.count_claim(tag, Some(client.serial));
        }
        begins.map(|begins| ClaimChange { event: 0, conn, begins })
    }

    /// Restores claims while the limits on claims allow it, and removes the others from `sessions`.
    pub(super) fn restore_claims(&mut self, conn: ConnId, sessions: &mut Vec<Arc<str>>) {
        let may_claim = |client: &&mut WebSocketClient| {
            client.suspended.is_empty() && !self.shared.would_exceed_subscription_limit(0)
        };
        let Some(client) = self.by_conn.get_mut(conn).filter(may_claim) else {
            return sessions.clear();
        };
        let limits = &self.shared.limits;
        let before = client.claims.bytes();
        let max = limits.claims_per_connection_max;
        let bytes_max = limits.connection_subscription_bytes_max();
        sessions.retain(|session| client.claims.restore(session, max, bytes_max));
        sessions.iter().for_each(|session| self.claim_index.add_claim(conn, session));
        self.shared.update_reserved_bytes(&self.metrics, before, client.claims.bytes());
    }

    /// Returns whether the client has published since the last call, and no reply has shown those events to be
    /// buffered. Only then must its pong wait, which costs a stored history an extra commit.
    pub(crate) fn take_unconfirmed_events_flag(&mut self, conn: ConnId) -> bool {
        let Some(client) = self.by_conn.get_mut(conn) else { return false };
        std::mem::take(&mut client.published) && self.replies_finished <= client.replies_before_last_event
    }

    pub(super) fn on_reply_begun(&mut self) {
        self.replies_begun += 1;
    }

    pub(in crate::relay) fn on_reply_finished(&mut self) {
        self.replies_finished += 1;
    }

    /// Removes the client's oldest claim if a per-connection or process-wide limit on claims is exceeded.
    ///
    /// The limits per connection are `AEP_MAX_CLAIMS`, and 16 MiB or `AEP_MAX_BODY` if that is larger. While
    /// `AEP_SUBSCRIPTION_BYTES` is exhausted, the limit is one claim. The newest claim always stays.
    pub(crate) fn pop_excess_claim(&mut self, conn: ConnId) -> Option<Arc<str>> {
        let limits = &self.shared.limits;
        let max = if self.shared.would_exceed_subscription_limit(0) { 1 } else { limits.claims_per_connection_max };
        let client = self.by_conn.get_mut(conn)?;
        let before = client.claims.bytes();
        let session = client.claims.pop_oldest_over_limit(max, limits.connection_subscription_bytes_max())?;
        self.shared.update_reserved_bytes(&self.metrics, before, client.claims.bytes());
        self.claim_index.remove_claim(conn, Arc::clone(&session));
        Some(session)
    }

    /// Marks a client as waiting for a reply. Call this before sending the request, because a request to the same core
    /// may be answered at once.
    pub(crate) fn set_awaiting_reply(&mut self, conn: ConnId) {
        if let Some(client) = self.by_conn.get_mut(conn) {
            client.awaiting = true;
        }
    }

    /// Clears the mark of [`WebSocketClients::set_awaiting_reply`]. Returns whether it was set.
    pub(crate) fn take_awaiting_reply(&mut self, conn: ConnId) -> bool {
        self.by_conn.get_mut(conn).is_some_and(|client| std::mem::take(&mut client.awaiting))
    }

    /// Ends the claims of a client that is being disconnected. It can receive no more commands, although its socket may
    /// still be open.
    pub(crate) fn on_disconnecting(&mut self, conn: ConnId) {
        self.drop_suspended_claims(conn);
        if let Some(client) = self.by_conn.get_mut(conn) {
            let claims = std::mem::take(&mut client.claims);
            self.schedule_claim_withdrawal(conn, claims);
        }
    }

    /// Removes a closed connection and schedules the withdrawal of its claims.
    pub(crate) fn on_closed(&mut self, conn: ConnId) {
        self.drop_suspended_claims(conn);
        let Some(client) = self.by_conn.remove(conn) else { return };
        if let Some(hello) = &client.hello {
            self.shared.counts.clients.fetch_sub(1, Ordering::Relaxed);
            self.claim_index.remove_client(conn, hello);
            if let Some(tag) = hello.client_tag() {
                self.shared.counts.siblings.record_disconnect(tag, client.serial);
            }
            self.shared.update_reserved_bytes(&self.metrics, hello.footprint(), 0);
        }
        self.schedule_claim_withdrawal(conn, client.claims);
    }

    pub(super) fn mark_claims_contested(&mut self, conn: ConnId, until: Deadline) {
        if let Some(client) = self.by_conn.get_mut(conn) {
            client.contested_until = until;
        }
    }

    /// Withdraws a client's claims and keeps their names. Unlike [`Self::withdraw_scheduled_claims`], this withdraws all at once,
    /// because the client's next event may claim one of the sessions again.
    pub(super) fn suspend_claims(&mut self, conn: ConnId, sent: &mut RelayMailQueue) {
        let Some(WebSocketClient { claims, suspended, .. }) = self.by_conn.get_mut(conn) else { return };
        withdraw_claims(&self.shared, conn, claims.iter_from_serial(0).map(|(_, session)| session), sent);
        *suspended = std::mem::take(claims);
    }

    /// Moves a client's suspended claims back. Returns the client if it had any.
    pub(super) fn resume_claims(&mut self, conn: ConnId) -> Option<&WebSocketClient> {
        let client = self.by_conn.get_mut(conn).filter(|client| !client.suspended.is_empty())?;
        client.claims = std::mem::take(&mut client.suspended);
        Some(client)
    }

    fn drop_suspended_claims(&mut self, conn: ConnId) {
        if let Some(client) = self.by_conn.get_mut(conn).filter(|client| !client.suspended.is_empty()) {
            self.shared.update_reserved_bytes(&self.metrics, client.suspended.bytes(), 0);
            while let Some(session) = client.suspended.pop_oldest() {
                self.claim_index.remove_claim(conn, session);
            }
        }
    }

    fn schedule_claim_withdrawal(&mut self, conn: ConnId, claims: ClaimedSessions) {
        if !claims.is_empty() {
            self.disconnected.push_back((conn, claims));
        }
    }

    /// Withdraws a limited number of disconnected clients' claims. Their events must already have been sent to the
    /// owners.
    #[inline(never)]
    pub(crate) fn withdraw_scheduled_claims(&mut self, sent: &mut RelayMailQueue) {
        let mut left = self.shared.budgets.claims_ended;
        while left > 0
            && let Some((conn, claims)) = self.disconnected.front_mut()
        {
            let before = claims.bytes();
            let sessions = std::iter::from_fn(|| claims.pop_oldest()).take(left);
            let sessions = sessions.inspect(|session| self.claim_index.remove_claim(*conn, Arc::clone(session)));
            left -= withdraw_claims(&self.shared, *conn, sessions, sent);
            self.shared.update_reserved_bytes(&self.metrics, before, claims.bytes());
            if claims.is_empty() {
                self.disconnected.pop_front();
            }
        }
    }
}

/// Tells the owners of `sessions` that a connection no longer claims them. Returns the number of sessions.
fn withdraw_claims(
    shared: &Shared,
    conn: ConnId,
    sessions: impl Iterator<Item = impl AsRef<str>>,
    sent: &mut RelayMailQueue,
) -> usize {
    let groups = shared.owners.group_by_owner(sessions.map(|session| Box::<str>::from(session.as_ref())));
    let count = groups.iter().map(|(_, sessions)| sessions.len()).sum();
    sent.extend(
        groups.into_iter().map(|(to, sessions)| (to, RelayMail::Owner(OwnerInput::Unclaim { conn, sessions }))),
    );
    count
}
