//! Remembers the claims of disconnected clients, so that a client that reconnects gets them back (§6.2).
//!
//! An agent that waits for an answer has nothing to publish, so it would never claim its session again. One table
//! serves all cores, because the client may reconnect on any of them. A core locks it only when a client that names its
//! `agent` and `instance` connects or disconnects. The cluster thread also locks it for each claim of such a client.
//! Times are wall-clock milliseconds, since entries pass between processes through the snapshot and the cluster's
//! stream.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::base::aged_map::AgedMap;
use crate::base::filter_buckets::shrink_if_sparse;
use crate::base::memory_footprint;
use crate::engine::service::{ConnId, CoreId};

/// How long the claims of a disconnected client are retained.
const KEEP_MS: u64 = 5 * 60 * 1000;
/// Maximum bytes for one client. Above this limit, its oldest claims are forgotten.
const CLIENT_BYTES_MAX: usize = 256 << 10;
/// Maximum bytes for all clients. Above this limit, the clients that disconnected first are forgotten.
const BYTES_MAX: usize = 4 << 20;
/// The length of a client's key, before its Base64 encoding.
const DIGEST_BYTES: usize = 18;

/// Identifies a client across its connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientTag {
    /// A digest of the principal, `agent` and `instance`.
    key: Box<str>,
    /// When this connection was opened.
    since_ms: u64,
}

impl ClientTag {
    /// The memory of one copy of the key.
    pub(crate) const KEY_BYTES: usize = memory_footprint::allocation_bytes(DIGEST_BYTES / 3 * 4);
    /// The memory of a connected client's tag, with its entry in [`LapsedClaims`].
    pub(crate) const CONNECTED_BYTES: usize = memory_footprint::allocation_bytes(size_of::<Self>())
        + memory_footprint::table_entry_bytes::<(Box<str>, (CoreId, ConnId), u64)>()
        + 2 * Self::KEY_BYTES;

    /// Creates the tag of a connection opened at `since_ms`. `principal` is `None` for a client with full access.
    pub(crate) fn new(principal: Option<&str>, agent: &str, instance: &str, since_ms: u64) -> Self {
        let mut digest = Sha256::new();
        for part in [principal.unwrap_or_default(), agent, instance] {
            digest.update((part.len() as u64).to_le_bytes());
            digest.update(part);
        }
        Self { key: URL_SAFE_NO_PAD.encode(&digest.finalize()[..DIGEST_BYTES]).into(), since_ms }
    }

    pub(crate) const fn connected_at_ms(&self) -> u64 {
        self.since_ms
    }

    pub(crate) fn key(&self) -> &str {
        &self.key
    }
}

/// Sessions to restore to a connection of this process, oldest claim first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClaimOffer {
    pub(crate) to: (CoreId, ConnId),
    pub(crate) client: ClientTag,
    pub(crate) sessions: Vec<Arc<str>>,
}

/// The retained claims of one client, as the snapshot stores them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedClaims {
    key: String,
    until_ms: u64,
    sessions: Vec<String>,
}

/// The claims that wait for their clients to reconnect.
#[derive(Debug, Default)]
pub(crate) struct LapsedClaims(Mutex<ClaimMemory>);

#[derive(Debug, Default)]
struct ClaimMemory {
    /// Each client's newest connection to this process, and when it was opened.
    connected: HashMap<Box<str>, ((CoreId, ConnId), u64)>,
    /// By client key, in the order of disconnection.
    waiting: AgedMap<WaitingClaims>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct WaitingClaims {
    until_ms: u64,
    sessions: AgedMap<()>,
    /// The bytes of `sessions`.
    bytes: usize,
}

const ENTRY_BYTES: usize = AgedMap::<WaitingClaims>::ENTRY_BYTES + 512;

fn claimed_session_footprint(session: &str) -> usize {
    AgedMap::<()>::ENTRY_BYTES + memory_footprint::arc_str_bytes(session.len())
}

impl WaitingClaims {
    fn remove(&mut self, session: &str) {
        if self.sessions.remove(session).is_some() {
            self.bytes -= claimed_session_footprint(session);
        }
    }

    fn session_names(&self) -> impl Iterator<Item = &str> {
        self.sessions.iter_by_age_from(0).map(|(_, name)| name)
    }
}

impl ClaimMemory {
    fn take_client_claims(&mut self, key: &str) -> Option<WaitingClaims> {
        self.waiting.remove(key).inspect(|claims| self.bytes -= ENTRY_BYTES + claims.bytes)
    }

    /// Removes a client's claims, and returns their sessions unless they have expired.
    fn take_unexpired_sessions(&mut self, key: &str, now_ms: u64) -> Vec<Arc<str>> {
        let claims = self.take_client_claims(key).filter(|claims| claims.until_ms > now_ms);
        claims.iter().flat_map(WaitingClaims::session_names).map(Arc::from).collect()
    }

    /// Stores a client's claims as the newest entry, and forgets the oldest entries above the size limit.
    fn store_client_claims(&mut self, key: &str, claims: WaitingClaims) {
        if !claims.sessions.is_empty() {
            self.bytes += ENTRY_BYTES + claims.bytes;
            self.waiting.insert(key.into(), claims);
        }
        while self.bytes > BYTES_MAX && self.remove_oldest_client_if(|_| true) {}
    }

    fn remove_oldest_client_if(&mut self, condition: impl Fn(&WaitingClaims) -> bool) -> bool {
        let oldest = self.waiting.iter_by_age_from(0).next().map(|(_, key)| key);
        let key = oldest.filter(|key| self.waiting.get(key).is_some_and(condition)).map(str::to_owned);
        key.and_then(|key| self.take_client_claims(&key)).is_some()
    }

    fn add_claimed_sessions<'a>(&mut self, key: &str, sessions: impl Iterator<Item = &'a str>, until_ms: u64) {
        let mut claims = self.take_client_claims(key).unwrap_or_default();
        claims.until_ms = claims.until_ms.max(until_ms);
        for session in sessions {
            claims.remove(session);
            claims.bytes += claimed_session_footprint(session);
            claims.sessions.insert(session.into(), ());
            while claims.bytes > CLIENT_BYTES_MAX
                && let Some(oldest) = claims.sessions.pop_oldest()
            {
                claims.bytes -= claimed_session_footprint(&oldest);
            }
        }
        self.store_client_claims(key, claims);
    }
}

impl LapsedClaims {
    /// Records a client's new connection. Returns its previous one if that is still open, and the sessions that the
    /// client claimed before.
    pub(crate) fn record_connection(
        &self,
        client: &ClientTag,
        at: (CoreId, ConnId),
        now_ms: u64,
    ) -> (Option<(CoreId, ConnId)>, Vec<Arc<str>>) {
        let mut memory = self.lock();
        let previous = memory.connected.insert(client.key.clone(), (at, client.since_ms));
        (previous.map(|(at, _)| at), memory.take_unexpired_sessions(&client.key, now_ms))
    }

    /// Records a connection that has moved to `at`, unless the client has a newer one. Returns the sessions whose
    /// claims have lapsed since it left its previous core.
    pub(crate) fn record_connection_migration(
        &self,
        client: &ClientTag,
        at: (CoreId, ConnId),
        now_ms: u64,
    ) -> Vec<Arc<str>> {
        let mut memory = self.lock();
        if memory.connected.get(&client.key).is_some_and(|(_, since_ms)| *since_ms >= client.since_ms) {
            return Vec::new();
        }
        memory.connected.insert(client.key.clone(), (at, client.since_ms));
        memory.take_unexpired_sessions(&client.key, now_ms)
    }

    /// Returns the session that a client has claimed before, if there is exactly one.
    pub(crate) fn sole_claimed_session(&self, client: &ClientTag) -> Option<String> {
        let memory = self.lock();
        let mut names = memory.waiting.get(&client.key)?.session_names();
        let first = names.next()?;
        if names.next().is_some() {
            return None;
        }
        Some(first.to_owned())
    }

    /// Records that a connection whose claims had lapsed is active again, and has taken them back.
    pub(crate) fn record_connection_active_again(&self, client: &ClientTag, at: (CoreId, ConnId)) {
        let mut memory = self.lock();
        memory.connected.entry(client.key.clone()).or_insert((at, client.since_ms));
        memory.take_client_claims(&client.key);
    }

    pub(crate) fn record_disconnect(&self, client: &ClientTag, at: (CoreId, ConnId)) {
        let connected = &mut self.lock().connected;
        if connected.get(&client.key).is_some_and(|(newest, _)| *newest == at) {
            connected.remove(&client.key);
            shrink_if_sparse(connected);
        }
    }

    /// Handles claims that ended with their connection, oldest first. If the client has already reconnected, as it does
    /// when it notices a dead connection before the relay does, returns them as an offer. Otherwise remembers them.
    pub(crate) fn save_claims_or_offer_to_reconnect(
        &self,
        client: &ClientTag,
        sessions: &[&str],
        now_ms: u64,
    ) -> Option<ClaimOffer> {
        // Only the newest claims can be kept, so the work under the lock does not depend on how many there were.
        let mut bytes = 0;
        let kept = sessions.iter().rev().take_while(|session| {
            bytes += claimed_session_footprint(session);
            bytes <= CLIENT_BYTES_MAX
        });
        let sessions = sessions[sessions.len() - kept.count()..].iter().copied();

        let mut memory = self.lock();
        while memory.remove_oldest_client_if(|claims| claims.until_ms <= now_ms) {}
        match memory.connected.get(&client.key) {
            Some(&(to, since_ms)) if since_ms >= client.since_ms => {
                Some(ClaimOffer { to, client: client.clone(), sessions: sessions.map(Arc::from).collect() })
            }
            _ => {
                memory.add_claimed_sessions(&client.key, sessions, now_ms + KEEP_MS);
                None
            }
        }
    }

    /// Forgets a claim that the client has made again, on any relay of the cluster.
    #[cfg(feature = "cluster")]
    pub(crate) fn remove_claim(&self, client: &ClientTag, session: &str) {
        let mut memory = self.lock();
        if let Some(mut claims) = memory.take_client_claims(&client.key) {
            claims.remove(session);
            memory.store_client_claims(&client.key, claims);
        }
    }

    /// Returns all retained claims, for the snapshot.
    pub(crate) fn save(&self) -> Vec<SavedClaims> {
        let memory = self.lock();
        let saved = memory.waiting.iter_by_age_from(0).filter_map(|(_, key)| {
            let claims = memory.waiting.get(key)?;
            let sessions = claims.session_names().map(str::to_owned).collect();
            Some(SavedClaims { key: key.to_owned(), until_ms: claims.until_ms, sessions })
        });
        saved.collect()
    }

    pub(crate) fn load(&self, saved: &[SavedClaims]) {
        let mut memory = self.lock();
        for SavedClaims { key, until_ms, sessions } in saved {
            memory.add_claimed_sessions(key, sessions.iter().map(String::as_str), *until_ms);
        }
    }

    fn lock(&self) -> MutexGuard<'_, ClaimMemory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_connection_in_slot(slot: u32) -> (CoreId, ConnId) {
        (CoreId(0), ConnId { slot, generation: 0 })
    }

    fn test_client_tag(instance: &str, since_ms: u64) -> ClientTag {
        ClientTag::new(None, "coder", instance, since_ms)
    }

    #[test]
    fn claims_loaded_from_a_snapshot_are_restored_once_and_still_expire() {
        let before = LapsedClaims::default();
        for instance in ["early", "late"] {
            assert_eq!(
                before.save_claims_or_offer_to_reconnect(&test_client_tag(instance, 0), &["a", "b"], 1000),
                None
            );
        }
        let after = LapsedClaims::default();
        after.load(&before.save());
        assert_eq!(
            after.record_connection(&test_client_tag("early", 5), test_connection_in_slot(1), 1000 + KEEP_MS - 1).1,
            ["a".into(), "b".into()]
        );
        assert_eq!(after.record_connection(&test_client_tag("early", 6), test_connection_in_slot(2), 2000).1, []);
        assert_eq!(
            after.record_connection(&test_client_tag("late", 5), test_connection_in_slot(3), 1000 + KEEP_MS).1,
            []
        );
        assert_eq!(after.lock().bytes, 0);
    }

    #[test]
    fn lapsed_claims_are_offered_only_to_a_newer_connection_of_the_client() {
        let claims = LapsedClaims::default();
        claims.record_connection(&test_client_tag("i", 50), test_connection_in_slot(1), 50);
        assert_eq!(claims.save_claims_or_offer_to_reconnect(&test_client_tag("i", 60), &["later"], 70), None);
        let offer = ClaimOffer {
            to: test_connection_in_slot(1),
            client: test_client_tag("i", 40),
            sessions: vec!["earlier".into()],
        };
        assert_eq!(claims.save_claims_or_offer_to_reconnect(&test_client_tag("i", 40), &["earlier"], 70), Some(offer));
    }

    #[test]
    fn client_tags_differ_even_if_their_concatenated_parts_are_equal() {
        assert_ne!(ClientTag::new(Some("token:a"), "b", "c", 0), ClientTag::new(Some("token:ab"), "", "c", 0));
        assert_ne!(ClientTag::new(None, "ab", "c", 0), ClientTag::new(None, "a", "bc", 0));
    }

    #[test]
    fn memory_is_bounded_for_one_client_and_for_all() {
        let claims = LapsedClaims::default();
        let names: Vec<String> = (0..100).map(|number| format!("{number:010000}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        for instance in 0..40 {
            claims.save_claims_or_offer_to_reconnect(&test_client_tag(&instance.to_string(), 0), &names, 0);
            assert!(claims.lock().bytes <= BYTES_MAX);
        }
        assert_eq!(claims.record_connection(&test_client_tag("0", 1), test_connection_in_slot(0), 1).1, []);
        let newest = claims.record_connection(&test_client_tag("39", 1), test_connection_in_slot(1), 1).1;
        assert_eq!((newest.len(), &*newest[24]), (25, names[99]));
    }
}
