//! Restores claims after a reconnect, and suspends those of silent clients.
//!
//! # Reconnects
//!
//! A reconnecting client gets its earlier claims back (§6.2). The connection's core adds the claims to the client's
//! list, and notifies each session's owner, or the cluster. There a restored claim counts only while the session has no
//! other claimant.
//!
//! The roster lists both a restored claim and the claim to which it yields. Publishing makes a restored claim regular.
//!
//! # Silent clients
//!
//! A silent client must not block or swallow commands, and must not lose its later events (§6.2, §6.5).
//!
//! A busy agent that does not read its socket answers no pings, and would not notice a close either. Its connection
//! therefore stays open, and only its claims are suspended until it is active again. The kernel ends the connection if
//! the peer has vanished.
//!
//! A connection with a sibling (`relay/sibling_connections.rs`) keeps its claims, which would otherwise be restored to
//! the sibling.
//!
//! A quiet client is pinged first after 15 to 30 seconds, and then every 30 seconds. Suspended claims are restored to
//! the client's newest connection or, if that has closed, to its next one.
//!
//! The relay also pings a *claimant* (a connection with claims) when the same client connects again, when another
//! connection claims its session, and when a command is `ambiguous`. After 10 seconds without a response, its claims
//! are suspended. An agent that changes networks therefore receives commands about 10 seconds after it reconnects, also
//! in a cluster. On Linux, the probed connection is also closed if TCP retransmissions are unanswered.

use std::sync::Arc;
use std::time::Duration;

use crate::engine::service::{ConnId, CoreId, Outbox, Post};
use crate::limits::PROBE_TIME;
use crate::ops::cells::key_of_session;
use crate::protocol::moment::unix_millis;
use crate::relay::Relay;
use crate::relay::cell_access;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::lapsed_claims::{ClaimOffer, ClientTag};
use crate::relay::mail::claim::Claimant;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::{OwnerInput, RelayMail};
use crate::relay::shared::Shared;
use crate::relay::websocket::hello::WebSocketClient;

/// How often a silent claimant checks whether its sibling has fallen silent too.
const SIBLING_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Relay {
    /// Restores the claims of a client that has just sent its hello, and probes its earlier connections.
    pub(in crate::relay) fn on_client_connected(&mut self, out: &dyn Outbox, conn: ConnId) {
        let Some(tag) = self.clients.get(conn).and_then(|client| client.hello.as_ref()?.client_tag()) else { return };
        let now_ms = unix_millis(out.time_of_day());
        let (earlier, mut sessions) =
            self.shared.counts.lapsed_claims.record_connection(tag, (self.core, conn), now_ms);
        self.sent.extend(earlier.map(|(core, conn)| (core, RelayNotice::Probe(conn).into())));
        // An earlier connection has been given these claims, although their owners may not know that yet.
        if earlier.is_none() {
            sessions.extend(self.shared.counts.unclaimed.sessions_for_client(tag.key()));
        }
        self.announce_client_connected(tag);
        self.restore_claims(conn, sessions);
    }

    /// Remembers the claims of a connection that is ending. Call this before `WebSocketClients` withdraws them.
    pub(in crate::relay) fn on_client_disconnected(&mut self, out: &dyn Outbox, conn: ConnId) {
        let Some(client) = self.clients.get(conn) else { return };
        let Some(tag) = client.hello.as_ref().and_then(|hello| hello.client_tag()) else { return };
        self.shared.counts.lapsed_claims.record_disconnect(tag, (self.core, conn));
        // In a cluster, every relay learns of the claims' end from the stream.
        if client.claims.is_empty() || self.store().tracks_claims() {
            return;
        }
        let sessions: Vec<&str> = client.claims.iter_from_serial(0).map(|(_, session)| session).collect();
        self.sent.extend(save_or_offer_lapsed_claims(&self.shared, out, tag, &sessions));
    }

    /// Restores offered claims. If their connection has moved or ended meanwhile, they lapse again.
    pub(in crate::relay) fn on_claim_offer(&mut self, out: &dyn Outbox, offer: ClaimOffer) {
        let ClaimOffer { to: (_, conn), client: tag, sessions } = offer;
        if self.clients.get(conn).is_some() {
            self.restore_claims(conn, sessions);
        } else if !self.store().tracks_claims() {
            let sessions: Vec<&str> = sessions.iter().map(|session| &**session).collect();
            self.sent.extend(save_or_offer_lapsed_claims(&self.shared, out, &tag, &sessions));
        }
    }

    /// Restores those claims that the connection's token and the map of cells still allow.
    pub(in crate::relay) fn restore_claims(&mut self, conn: ConnId, mut sessions: Vec<Arc<str>>) {
        let Some(hello) = self.clients.get(conn).and_then(|client| client.hello.as_ref()) else { return };
        if let Some(principal) = self.principals.get(conn) {
            let grants = &ActivityGrants::for_principal(principal).publish;
            let agent = hello.agent_name();
            sessions.retain(|session| grants.may_reveal_session(session, agent.as_deref()));
        }
        let principal = self.principals.get(conn).map(|principal| &**principal);
        if let Some(cell) = &self.shared.cell {
            sessions.retain(|session| cell_access::check_key(cell, key_of_session(session), principal).is_ok());
        }
        self.clients.restore_claims(conn, &mut sessions);
        self.announce_claims_to_owners(conn, sessions, true);
    }

    /// Tells the sessions' owners, or the cluster, of claims that no event has made.
    fn announce_claims_to_owners(&mut self, conn: ConnId, sessions: Vec<Arc<str>>, restored: bool) {
        let Some(hello) = self.clients.get(conn).and_then(|client| client.hello.as_ref()) else { return };
        if sessions.is_empty() {
            return;
        }

        if self.store().tracks_claims() {
            return self.announce_claims_to_cluster(conn, sessions, restored);
        }
        let claimant = Claimant { at: (self.core, conn), control: hello.control.clone() };
        let request = if restored { OwnerInput::RestoreClaims } else { OwnerInput::ResumeClaims };
        for (owner, sessions) in self.shared.owners.group_by_owner(sessions) {
            let input = request(Box::new(claimant.clone()), sessions);
            self.sent.push_back((owner, RelayMail::Owner(input)));
        }
    }

    /// Checks whether a claimant is alive, because another connection may have replaced it.
    pub(in crate::relay) fn probe_claimant_liveness(&self, out: &mut dyn Outbox, conn: ConnId) {
        if self.clients.get(conn).is_some_and(|client| !client.claims.is_empty() || !client.suspended.is_empty()) {
            out.probe_peer(conn);
        }
    }

    /// Probes a claimant, because another connection has published to one of its sessions.
    pub(in crate::relay) fn probe_claimant_after_rival_publish(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        // A stall of the core delays the probe's result.
        self.clients.mark_claims_contested(conn, out.now().after(2 * PROBE_TIME));
        self.probe_claimant_liveness(out, conn);
    }

    /// Suspends or resumes a client's claims, according to whether it is silent.
    pub(in crate::relay) fn check_client_silence(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) {
        let Some(client) = self.clients.get(conn) else { return };
        let is_silent = out.out().is_silent(conn);
        if let Some(tag) = client.hello.as_ref().and_then(|hello| hello.client_tag()) {
            self.shared.counts.siblings.set_connection_silent(tag, client.serial, is_silent);
        }

        if !is_silent {
            return self.resume_claims(conn);
        }

        if client.claims.is_empty() {
            // A subscriber without a claim is taken for a consumer, which the idle timeout disconnects.
            if client.suspended.is_empty() && !self.fanout.subscriptions().for_connection(conn).is_empty() {
                out.outbox().tolerate_silence(conn, false);
            }
        } else if self.keeps_claims_while_silent(out.out(), client) {
            let recheck_at = out.out().now().after(SIBLING_CHECK_INTERVAL);
            out.outbox().arm(conn, recheck_at);
        } else {
            self.on_client_disconnected(out.out(), conn);
            // A withdrawal must not overtake the event that made the claim.
            self.flush_websocket_events(out);
            self.clients.suspend_claims(conn, &mut self.sent);
            self.send_outgoing_mail(out);
        }
    }

    fn keeps_claims_while_silent(&self, out: &dyn Outbox, client: &WebSocketClient) -> bool {
        let Some(tag) = client.hello.as_ref().and_then(|hello| hello.client_tag()) else { return false };
        let now_ms = unix_millis(out.time_of_day());
        client.contested_until.is_due(out.now())
            && self.shared.counts.siblings.has_sibling_connection(tag, client.serial, now_ms)
    }

    /// Gives a client its suspended claims back, exactly as they were.
    #[cold]
    pub(super) fn resume_claims(&mut self, conn: ConnId) {
        let Some(client) = self.clients.resume_claims(conn) else { return };
        if let Some(tag) = client.hello.as_ref().and_then(|hello| hello.client_tag()) {
            self.shared.counts.lapsed_claims.record_connection_active_again(tag, (self.core, conn));
        }
        let sessions = client.claims.iter_from_serial(0).map(|(_, session)| Arc::from(session));
        let (restored, regular) = sessions.partition(|session: &Arc<str>| client.claims.is_claim_restored(session));
        self.announce_claims_to_owners(conn, restored, true);
        self.announce_claims_to_owners(conn, regular, false);
    }
}

/// Remembers claims that have lost their connection. Returns the message that offers them to a newer one, if any.
fn save_or_offer_lapsed_claims(
    shared: &Shared,
    out: &dyn Outbox,
    tag: &ClientTag,
    sessions: &[&str],
) -> Option<(CoreId, RelayMail)> {
    let offer =
        shared.counts.lapsed_claims.save_claims_or_offer_to_reconnect(tag, sessions, unix_millis(out.time_of_day()))?;
    Some((offer.to.0, RelayNotice::ClaimsLapsed(offer).into()))
}
