//! Remembers which client claimed each session that has a question, so that the client gets the claim back whenever it
//! reconnects. Other claims are remembered only for a few minutes (`relay/lapsed_claims.rs`).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use crate::base::mutex::lock;

/// A client's key and a session's name.
type ClientSession = (Arc<str>, Arc<str>);

/// The claims on the waiting sessions of all owners.
#[derive(Debug, Clone, Default)]
pub(crate) struct WaitingClaims(Arc<Mutex<BTreeSet<ClientSession>>>);

impl WaitingClaims {
    /// Returns the waiting sessions of the client with this key.
    pub(crate) fn sessions_of(&self, client: &str) -> Vec<Arc<str>> {
        let claims = lock(&self.0);
        if claims.is_empty() {
            return Vec::new();
        }
        let own = claims.range((client.into(), "".into())..).take_while(|(other, _)| **other == *client);
        own.map(|(_, session)| Arc::clone(session)).collect()
    }

    pub(super) fn add(&self, client: &str, session: &Arc<str>) -> WaitingClaim {
        let entry = (Arc::from(client), Arc::clone(session));
        lock(&self.0).insert(entry.clone());
        WaitingClaim { claims: self.clone(), entry }
    }
}

/// An entry of [`WaitingClaims`], which is removed when this value is dropped.
#[derive(Debug)]
pub(super) struct WaitingClaim {
    claims: WaitingClaims,
    entry: ClientSession,
}

impl WaitingClaim {
    pub(super) fn client(&self) -> &Arc<str> {
        &self.entry.0
    }
}

impl Drop for WaitingClaim {
    fn drop(&mut self) {
        lock(&self.claims.0).remove(&self.entry);
    }
}
