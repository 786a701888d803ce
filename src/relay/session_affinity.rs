//! Moves connections that handle the same events to the same core (`AEP_SESSION_AFFINITY`).
//!
//! An event otherwise wakes the publisher's core, the owner, the consumer's core and the publisher's core again. Unless
//! the relay is busy enough to batch events, those wakeups cost more than all other work.
//!
//! A connection that uses one session moves to that session's owner, but the engine limits the moves per session. Any
//! other consumer joins those with the same filter (`class_placement.rs`), a WebSocket only if its role is `consumer`.
//!
//! A connection moves at most once, before its input is handled, and only while no other core knows of it:
//!
//! | Client | Moves before |
//! |---|---|
//! | A live SSE stream | its request |
//! | A WebSocket | its first event, or its first subscription |
//! | A WebSocket that gets back the claim on one session | its hello |
//! | An HTTP publisher | the POST that follows its first POST of a single event |
//!
//! The engine refuses any move that is unsafe. A cluster moves nothing, because its events pass through the cluster
//! thread anyway.

use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, MovedState, Outbox};
use crate::protocol::conn_map::ConnMap;
use crate::protocol::core_ownership::SessionHome;
use crate::protocol::moment::unix_millis;
use crate::protocol::principal::Principal;
use crate::protocol::transport_binding::Binding;
use crate::relay::Relay;
use crate::relay::cell_connections::CellAdmission;
use crate::relay::class_placement::ClassSlot;
use crate::relay::fanout::consumers::SubscriptionSpec;
use crate::relay::shared::Shared;
use crate::relay::websocket::clients::WebSocketClients;
use crate::relay::websocket::hello::{Hello, WebSocketClient};

/// The relay's state for a connection that is on its way to another core.
struct MovedClient {
    class_slot: Option<ClassSlot>,
    /// `None` for an HTTP request, which is checked again on the other core.
    websocket: Option<MovedWebSocketClient>,
}

struct MovedWebSocketClient {
    client: WebSocketClient,
    principal: Option<Arc<Principal>>,
    admission: Option<CellAdmission>,
}

/// Decides which of this core's connections move, and where to.
#[derive(Debug)]
pub(super) struct Affinity {
    core: CoreId,
    is_enabled: bool,
    /// The consumers that count towards the placement of their class.
    class_slots: ConnMap<ClassSlot>,
}

impl Affinity {
    pub(super) fn new(core: CoreId, is_enabled: bool) -> Self {
        Self { core, is_enabled, class_slots: ConnMap::default() }
    }

    /// Asks the engine to move a connection. If this returns true, the input must be left unhandled.
    #[inline]
    pub(super) fn move_to_owner_core(
        &self,
        out: &mut dyn Outbox,
        conn: ConnId,
        home: Option<SessionHome>,
        message: Option<&[u8]>,
    ) -> bool {
        home.filter(|home| self.is_enabled && home.core != self.core)
            .is_some_and(|home| out.move_connection(conn, home.core, home.key, message))
    }

    /// Moves a connection before its first subscription. If this returns true, the input must be left unhandled.
    pub(super) fn move_subscriber(
        &mut self,
        out: &mut dyn Outbox,
        shared: &Shared,
        clients: &WebSocketClients,
        conn: ConnId,
        spec: &SubscriptionSpec,
        message: Option<&[u8]>,
    ) -> bool {
        let is_placed = self.class_slots.get(conn).is_some();
        if !self.is_enabled || !spec.live || is_placed {
            return false;
        }

        let home = home_core_for_subscription(shared, spec);
        if home.is_some_and(|home| home.core == self.core) {
            return false;
        }

        if self.move_to_owner_core(out, conn, home, message) {
            return true;
        }

        // Emitters stay spread over the cores, which parse their events.
        let hello = clients.get(conn).and_then(|client| client.hello.as_ref());
        if hello.is_some_and(|hello| hello.role.is_emitter()) {
            return false;
        }

        // Reserve a slot in the consumer's class, and move the consumer to that slot's core.
        let slot = shared.counts.class_placement.reserve_slot(&spec.filter, self.core, home.map(|home| home.core));
        let core = slot.core();
        self.class_slots.insert(conn, slot);

        core != self.core && out.move_connection_without_limit(conn, core, message)
    }

    /// Corrects the slot of a consumer that subscribes here because the engine has refused or cancelled its move.
    pub(super) fn count_subscriber_on_this_core(&mut self, conn: ConnId) {
        if let Some(slot) = self.class_slots.get_mut(conn) {
            slot.set_core(self.core);
        }
    }

    /// Returns the home of a reconnecting client that had claimed exactly one session.
    pub(super) fn home_core_for_reconnect(&self, shared: &Shared, hello: &Hello) -> Option<SessionHome> {
        if !self.is_enabled {
            return None;
        }

        let tag = hello.client_tag()?;
        Some(shared.owners.owner_and_short_key(shared.counts.lapsed_claims.sole_claimed_session(tag)?))
    }

    /// Forgets a connection that has closed or leaves this core. Returns its slot in its class.
    pub(super) fn remove_connection(&mut self, conn: ConnId) -> Option<ClassSlot> {
        self.class_slots.remove(conn)
    }
}

/// Returns the home of a subscription that can match only one session.
fn home_core_for_subscription(shared: &Shared, spec: &SubscriptionSpec) -> Option<SessionHome> {
    let mut names = spec.filter.named_sessions()?;
    let first = names.next()?;
    names.all(|name| name == first).then(|| shared.owners.owner_and_short_key(&**first))
}

impl Relay {
    /// Forgets a connection that leaves this core, and returns its state.
    pub(super) fn detach_connection(&mut self, out: &mut dyn Outbox, conn: ConnId) -> MovedState {
        let principal = self.principals.remove(conn);
        let admission = self.cells.remove(conn);
        self.commands.remove_connection(conn);
        let class_slot = self.affinity.remove_connection(conn);
        let Some(client) = self.clients.remove_for_migration(conn) else {
            return Box::new(MovedClient { class_slot, websocket: None });
        };

        self.fanout.remove_consumer(out, &mut self.sent, conn);
        if let Some(tag) = client.hello.as_ref().and_then(|hello| hello.client_tag()) {
            self.shared.counts.lapsed_claims.record_disconnect(tag, (self.core, conn));
        }
        Box::new(MovedClient { class_slot, websocket: Some(MovedWebSocketClient { client, principal, admission }) })
    }

    /// Takes over a connection from another core.
    pub(super) fn adopt_connection(&mut self, out: &dyn Outbox, conn: ConnId, state: MovedState) {
        let Ok(moved) = state.downcast::<MovedClient>() else { return };
        if let Some(slot) = moved.class_slot {
            self.affinity.class_slots.insert(conn, slot);
        }

        let Some(MovedWebSocketClient { client, principal, admission }) = moved.websocket else { return };
        if let Some((admission, cell)) = admission.zip(self.shared.cell.as_ref()) {
            self.cells.add(conn, admission, cell);
        }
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
