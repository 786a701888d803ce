//! Writes this relay's claims to the stream, and applies the claims of all relays as they come back.

use std::sync::atomic::Ordering;

use super::membership::ClaimantUpdates;
use super::{AfterWrite, ClusterNode};
use crate::cluster::ClusterContext;
use crate::cluster::claims::{ClaimHolder, ListedClaim};
use crate::cluster::record::{ClusterNote, ConnKey, RecordTopic};
use crate::cluster::stream_writer::StreamWriter;
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::claim::PROBED_CLAIMANTS_MAX;
use crate::relay::mail::cluster::ClaimDetails;
use crate::relay::mail::notice::RelayNotice;
use crate::wire::json;

/// The bytes that a claim's note may need for its client tag and flags.
const TAG_BYTES: usize = 128;

/// A change to a claim of one of this relay's connections.
#[derive(Clone, Copy)]
pub(super) enum ClaimChange<'a> {
    Begin { details: &'a ClaimDetails, restored: bool },
    End { lapsed: bool },
}

impl ClusterNode {
    pub(super) fn change_claim(&mut self, conn: ConnKey, session: &str, change: ClaimChange<'_>) {
        let holder = (self.context.instance, conn);
        match change {
            ClaimChange::Begin { details, restored } => {
                self.own_claims.add_claim(
                    holder,
                    session,
                    (details.members.as_bytes(), details.client.clone()),
                    restored,
                );
            }
            ClaimChange::End { .. } => drop(self.own_claims.end_claim(holder, session)),
        }
        write_claim(&self.context, &mut self.writer, conn, session, change);
    }

    /// Writes this relay's claims on one session, or on all, again for a relay that does not know them.
    pub(super) fn republish_own_claims(&mut self, only: Option<&str>) {
        let claims = self.own_claims.all_claims().filter(|claim| only.is_none_or(|session| claim.session == session));
        for ListedClaim { conn, session, details, restored } in claims {
            write_claim(&self.context, &mut self.writer, conn, session, ClaimChange::Begin { details, restored });
        }
    }

    pub(super) fn on_claim(
        &mut self,
        holder: ClaimHolder,
        session: &str,
        (members, client): (&[u8], Option<ClientTag>),
        restored: bool,
    ) {
        if let Some(client) = &client {
            self.context.shared.counts.lapsed_claims.remove_claim(client, session);
        }
        if self.view.claims.add_claim(holder, session, (members, client.clone()), restored) {
            self.cores.notify_claim_change(
                session,
                self.view.claims.claiming_client(session).map(ClientTag::key),
                &self.view.claims,
            );
            // This relay's cores count their own claims.
            if let Some(client) = client
                && !restored
                && holder.0 != self.context.instance
            {
                self.context.shared.counts.siblings.count_claim(&client, None);
            }
            let own = self.view.claims.holders_on_relay(self.context.instance, session);
            self.probe_local_claimants(own.filter(|other| *other != holder), Some(session));
        }
    }

    /// Has the first few of these claimants checked for life, if they are connected to this relay. `session` is the
    /// session that may be contested, if that is known.
    pub(super) fn probe_local_claimants(&self, holders: impl Iterator<Item = ClaimHolder>, session: Option<&str>) {
        for holder in holders.filter(|(relay, _)| *relay == self.context.instance).take(PROBED_CLAIMANTS_MAX) {
            let (core, conn) = holder.1.core_and_conn_id();
            let is_contested = self.view.claims.is_contested(holder, session);
            let probe = if is_contested { RelayNotice::Contest } else { RelayNotice::Probe };
            // Any writer of the stream can name a core.
            if usize::from(core.0) < self.context.shared.owners.cores() {
                self.context.send_notice_to_core(core, probe(conn));
            }
        }
    }

    /// Asks the other relays to check the claiming connections of a client that has just connected to this one.
    pub(super) fn probe_remote_claimants(&mut self, client: &ClientTag) {
        let others = self.view.claims.holders_for_client(client).filter(|(relay, _)| *relay != self.context.instance);
        self.request_claimant_probes(others.take(PROBED_CLAIMANTS_MAX).collect(), Some(client.clone()));
    }

    /// Tells the other relays that a connection has closed, if its client has claims there.
    pub(super) fn announce_claimant_disconnect(&mut self, client: ClientTag) {
        if self.view.claims.holders_for_client(&client).any(|(relay, _)| relay != self.context.instance) {
            self.send_claimant_updates(ClaimantUpdates { disconnected: Some(client), ..ClaimantUpdates::default() });
        }
    }

    pub(super) fn request_claimant_probes(&mut self, probe: Vec<ClaimHolder>, connected: Option<ClientTag>) {
        if !probe.is_empty() {
            self.send_claimant_updates(ClaimantUpdates { probe, connected, disconnected: None });
        }
    }

    fn send_claimant_updates(&mut self, updates: ClaimantUpdates) {
        // A heartbeat after this relay's `Gone` would make it a member again.
        if !self.is_leaving && self.context.link.is_available.load(Ordering::Relaxed) {
            self.send_heartbeat_with_claimant_updates(updates);
        }
    }

    pub(super) fn on_unclaim(&mut self, holder: ClaimHolder, session: &str, lapsed: bool) {
        let client = self.view.claims.end_claim(holder, session);
        self.cores.notify_claim_change(session, None, &self.view.claims);
        if lapsed && let Some(client) = client {
            save_claims_or_restore_if_reconnected(&self.context, &client, &[session], self.commands.stream_time_ms());
        }
    }

    /// Ends the claims on a relay that has stopped or fallen silent.
    pub(super) fn on_relay_gone(&mut self, instance: u64) {
        let now_ms = self.commands.stream_time_ms();
        let mut ended = Vec::new();
        self.view.claims.end_relay_claims(instance, |client, sessions| {
            ended.extend(sessions.iter().map(|session| Box::<str>::from(*session)));
            save_claims_or_restore_if_reconnected(&self.context, client, sessions, now_ms);
        });
        for session in ended {
            self.cores.notify_claim_change(&session, None, &self.view.claims);
        }
    }
}

/// Remembers claims for their client's return, or restores them if it has already reconnected to this relay.
fn save_claims_or_restore_if_reconnected(context: &ClusterContext, client: &ClientTag, sessions: &[&str], now_ms: u64) {
    if let Some(offer) = context.shared.counts.lapsed_claims.save_claims_or_offer_to_reconnect(client, sessions, now_ms)
    {
        context.send_notice_to_core(offer.to.0, RelayNotice::ClaimsLapsed(offer));
    }
}

fn write_claim(
    context: &ClusterContext,
    writer: &mut StreamWriter<AfterWrite>,
    conn: ConnKey,
    session: &str,
    change: ClaimChange<'_>,
) {
    // An oversized record would block the session forever. The name alone decides, so that both ends of a claim agree.
    let Some(members_bytes_max) = context.stream.event_bytes_max().checked_sub(json::quoted(session).len() + TAG_BYTES)
    else {
        return;
    };
    let topic = RecordTopic::for_session(session);
    let session = session.to_owned();
    match change {
        ClaimChange::Begin { details, restored } => {
            let note = ClusterNote::Claim { conn, session, client: details.client.clone(), restored };
            writer.queue_note(
                topic,
                &note,
                Some(&details.members).filter(|members| members.len() <= members_bytes_max).cloned(),
            );
        }
        ClaimChange::End { lapsed } => writer.queue_note(topic, &ClusterNote::Unclaim { conn, session, lapsed }, None),
    }
}
