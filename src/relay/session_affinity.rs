//! Moves a connection that uses one session to the core that owns that session (`AEP_SESSION_AFFINITY`).
//!
//! An event otherwise wakes the publisher's core, the owner, the consumer's core and the publisher's core again. Unless
//! the relay is busy enough to batch events, those wakeups cost more than all other work.
//!
//! A connection moves before its input is handled, and only while no other core knows of it:
//!
//! | Client | Moves before |
//! |---|---|
//! | An SSE stream whose filter names one session | its request |
//! | A WebSocket | its first event, or its first subscription if that names one session |
//! | A WebSocket that gets back the claim on one session | its hello |
//! | An HTTP publisher | the POST that follows its first POST of a single event |
//!
//! The engine limits the moves per session, and refuses any that is unsafe. A cluster moves nothing, because its events
//! pass through the cluster thread anyway.

use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, MovedState, Outbox};
use crate::protocol::core_ownership::SessionHome;
use crate::protocol::moment::unix_millis;
use crate::protocol::principal::Principal;
use crate::protocol::transport_binding::Binding;
use crate::relay::Relay;
use crate::relay::fanout::consumers::SubscriptionSpec;
use crate::relay::websocket::hello::{Hello, WebSocketClient};

/// The relay's state for a WebSocket that is on its way to another core.
struct MovedWebSocketClient {
    client: WebSocketClient,
    principal: Option<Arc<Principal>>,
}

/// Whether this core's connections may move.
#[derive(Debug, Clone, Copy)]
pub(super) struct Affinity {
    core: CoreId,
    is_enabled: bool,
}

impl Affinity {
    pub(super) const fn new(core: CoreId, is_enabled: bool) -> Self {
        Self { core, is_enabled }
    }

    /// Asks the engine to move a connection. If this returns true, the input must be left unhandled.
    #[inline]
    pub(super) fn move_to_owner_core(
        self,
        out: &mut dyn Outbox,
        conn: ConnId,
        home: Option<SessionHome>,
        message: Option<&[u8]>,
    ) -> bool {
        home.filter(|home| self.is_enabled && home.core != self.core)
            .is_some_and(|home| out.move_connection(conn, home.core, home.key, message))
    }
}

impl Relay {
    /// Returns the home of a live subscription that can match only one session.
    pub(super) fn home_core_for_subscription(&self, spec: &SubscriptionSpec) -> Option<SessionHome> {
        let mut names = spec.filter.named_sessions().filter(|_| spec.live && self.affinity.is_enabled)?;
        let first = names.next()?;
        names.all(|name| name == first).then(|| self.shared.owners.owner_and_short_key(&**first))
    }

    /// Returns the home of a reconnecting client that had claimed exactly one session.
    pub(super) fn home_core_for_reconnect(&self, hello: &Hello) -> Option<SessionHome> {
        let tag = hello.client_tag().filter(|_| self.affinity.is_enabled)?;
        Some(self.shared.owners.owner_and_short_key(self.shared.counts.lapsed_claims.sole_claimed_session(tag)?))
    }

    /// Forgets a connection that leaves this core, and returns its state.
    pub(super) fn detach_connection(&mut self, out: &mut dyn Outbox, conn: ConnId) -> MovedState {
        let principal = self.principals.remove(conn);
        self.posted_commands.remove_connection(conn);
        // An HTTP request is checked again on the other core, so it takes nothing along.
        let Some(client) = self.clients.remove_for_migration(conn) else { return Box::new(()) };
        self.fanout.remove_consumer(out, &mut self.sent, conn);
        if let Some(tag) = client.hello.as_ref().and_then(|hello| hello.client_tag()) {
            self.shared.counts.lapsed_claims.record_disconnect(tag, (self.core, conn));
        }
        Box::new(MovedWebSocketClient { client, principal })
    }

    /// Takes over a connection from another core.
    pub(super) fn adopt_connection(&mut self, out: &dyn Outbox, conn: ConnId, state: MovedState) {
        let Ok(moved) = state.downcast::<MovedWebSocketClient>() else { return };
        let MovedWebSocketClient { client, principal } = *moved;
        if let Some(principal) = principal {
            self.principals.insert(conn, principal);
        }
        if client.hello.is_some() {
            self.fanout.add_consumer(conn, Binding::WebSocket);
        }
        // The client's previous connection may have ended in the meantime.
        let lapsed = &self.shared.counts.lapsed_claims;
        let now_ms = unix_millis(out.time_of_day());
        let tag = client.hello.as_ref().and_then(|hello| hello.client_tag());
        let sessions = tag.map(|tag| lapsed.record_connection_migration(tag, (self.core, conn), now_ms));
        self.clients.add_migrated_client(conn, client);
        self.restore_claims(conn, sessions.unwrap_or_default());
    }
}
