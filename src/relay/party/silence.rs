//! Keeps a silent client from blocking or swallowing commands, without losing its later events (§6.2, §6.5).
//!
//! A publisher that does not read its socket answers no pings, and would not notice a close either. Its connection
//! therefore stays open, and only its claims are suspended until it is active again. The kernel ends the connection if
//! the peer has vanished.

use crate::engine::service::{ConnId, Outbox, Post};
use crate::relay::Relay;
use crate::relay::mail::RelayMail;

impl Relay {
    /// Checks whether a claimant is alive, because another connection competes for its commands.
    pub(in crate::relay) fn probe_claimant(&self, out: &mut dyn Outbox, conn: ConnId) {
        let claimant = self.parties.get(conn).filter(|party| !party.claims.is_empty() || !party.suspended.is_empty());
        if let Some(hello) = claimant.and_then(|party| party.hello.as_ref()) {
            // A client that declares commands has promised to read.
            out.probe_peer(conn, hello.control.as_str().is_some());
        }
    }

    /// Suspends or resumes a client's claims, according to whether it is silent.
    pub(in crate::relay) fn check_silence(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) {
        if !out.out().is_silent(conn) {
            return self.resume_claims(conn);
        }
        if self.parties.get(conn).is_some_and(|party| !party.claims.is_empty()) {
            self.on_client_disconnected(out.out(), conn);
            // A withdrawal must not overtake the event that made the claim.
            self.flush_websocket_events(out);
            self.parties.suspend_claims(conn, &mut self.sent);
            self.send_outgoing(out);
        }
    }

    /// Gives a client its suspended claims back. Like those of a reconnect, they yield to any other claimant.
    #[cold]
    pub(super) fn resume_claims(&mut self, conn: ConnId) {
        let sessions = self.parties.take_suspended(conn);
        if sessions.is_empty() {
            return;
        }
        if let Some(client) = self.parties.get(conn).and_then(|party| party.hello.as_ref()?.client()) {
            self.shared.counts.lapsed_claims.resume(client, (self.core, conn));
        }
        self.restore_claims(conn, sessions);
    }
}
