//! Gives a reconnecting client its earlier claims back (§6.2).
//!
//! The connection's core adds the claims to the client's list, and tells each session's owner, or the cluster. There a
//! restored claim counts only while the session has no other claimant.
//!
//! The roster lists both a restored claim and the claim to which it yields. Publishing makes a restored claim regular.

use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::protocol::moment::unix_millis;
use crate::relay::Relay;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::lapsed_claims::{ClaimOffer, ClientTag};
use crate::relay::mail::claim::Claimant;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::{OwnerInput, RelayMail};
use crate::relay::shared::Shared;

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

    /// Restores those claims that the connection's token still allows.
    pub(in crate::relay) fn restore_claims(&mut self, conn: ConnId, mut sessions: Vec<Arc<str>>) {
        let Some(hello) = self.clients.get(conn).and_then(|client| client.hello.as_ref()) else { return };
        if let Some(principal) = self.principals.get(conn) {
            let grants = &ActivityGrants::for_principal(principal).publish;
            let agent = hello.agent_name();
            sessions.retain(|session| grants.may_reveal_session(session, agent.as_deref()));
        }
        self.clients.restore_claims(conn, &mut sessions);
        self.announce_claims_to_owners(conn, sessions, true);
    }

    /// Tells the sessions' owners, or the cluster, of claims that no event has made.
    pub(super) fn announce_claims_to_owners(&mut self, conn: ConnId, sessions: Vec<Arc<str>>, restored: bool) {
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
