//! Keeps a silent client from blocking or swallowing commands, without losing its later events (§6.2, §6.5).
//!
//! A busy agent that does not read its socket answers no pings, and would not notice a close either. Its connection
//! therefore stays open, and only its claims are suspended until it is active again. The kernel ends the connection if
//! the peer has vanished.
//!
//! A connection with a sibling (`relay/sibling_connections.rs`) keeps its claims, which would otherwise be restored to the sibling.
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

use crate::engine::service::{ConnId, Outbox, Post};
use crate::limits::PROBE_TIME;
use crate::protocol::moment::unix_millis;
use crate::relay::Relay;
use crate::relay::mail::RelayMail;
use crate::relay::websocket::hello::WebSocketClient;

/// How often a silent claimant checks whether its sibling has fallen silent too.
const SIBLING_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Relay {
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
