//! Tells a client with several WebSockets from one that has reconnected (§6.5).
//!
//! Both open a new connection with the same identity, while an older one may be silent. A reconnected client waits for
//! its claims, or publishes to the same sessions again. A *sibling* connection claims sessions of its own.

use std::collections::HashMap;
use std::sync::Mutex;

use crate::base::buckets::shrink;
use crate::base::mutex::lock;
use crate::relay::lapsed_claims::ClientTag;

/// Counts the claims that each connected client has made by publishing, on all of its connections and on any relay.
#[derive(Debug, Default)]
pub(crate) struct ClaimCounts(Mutex<HashMap<Box<str>, ClientCounts>>);

#[derive(Debug, Default)]
struct ClientCounts {
    /// The open connections to this relay.
    connections: usize,
    claims: u64,
    /// When the newest connection was opened, and the newest one that has made a claim. Times make the result
    /// independent of the order in which a cluster reports the two.
    newest_ms: u64,
    newest_claimant_ms: u64,
}

impl ClaimCounts {
    /// Records a new connection. Returns the client's count.
    pub(crate) fn connect(&self, client: &ClientTag) -> u64 {
        let mut clients = lock(&self.0);
        let counts = clients.entry(client.key().into()).or_default();
        counts.connections += 1;
        counts.newest_ms = counts.newest_ms.max(client.since_ms());
        counts.claims
    }

    /// Records a new connection to another relay.
    #[cfg(feature = "cluster")]
    pub(crate) fn connect_elsewhere(&self, client: &ClientTag) {
        if let Some(counts) = lock(&self.0).get_mut(client.key()) {
            counts.newest_ms = counts.newest_ms.max(client.since_ms());
        }
    }

    pub(crate) fn disconnect(&self, client: &ClientTag) {
        let mut clients = lock(&self.0);
        let Some(counts) = clients.get_mut(client.key()) else { return };
        counts.connections -= 1;
        if counts.connections == 0 {
            clients.remove(client.key());
            shrink(&mut clients);
        }
    }

    pub(crate) fn increment(&self, client: &ClientTag) {
        if let Some(counts) = lock(&self.0).get_mut(client.key()) {
            counts.claims += 1;
            counts.newest_claimant_ms = counts.newest_claimant_ms.max(client.since_ms());
        }
    }

    /// Returns whether the count exceeds what one connection knows of, and the newest connection is not a successor
    /// that waits for claims.
    pub(crate) fn show_sibling(&self, client: &ClientTag, known_claims: u64) -> bool {
        let clients = lock(&self.0);
        let Some(counts) = clients.get(client.key()) else { return false };
        counts.claims > known_claims && counts.newest_claimant_ms >= counts.newest_ms
    }
}
