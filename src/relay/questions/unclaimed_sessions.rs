//! Lists the sessions that have a question but no claimant, by the client that claimed each last. That client gets the
//! claim back whenever it reconnects. Other claims are retained only for a few minutes (`relay/lapsed_claims.rs`).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use crate::base::mutex::lock;

/// A client's key and a session's name.
type ClientSession = (Arc<str>, Arc<str>);

/// News of the claims on a session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionClaim<'a> {
    /// The key of the latest claimant. `None` keeps the one that is known.
    pub(crate) client: Option<&'a str>,
    /// Whether any connection claims the session now.
    pub(crate) is_held: bool,
}

impl<'a> SessionClaim<'a> {
    /// Returns the claim of a client that is not known to be connected.
    pub(crate) fn lapsed(client: &'a str) -> Self {
        Self { client: Some(client), is_held: false }
    }
}

/// The unclaimed waiting sessions of all owners.
#[derive(Debug, Clone, Default)]
pub(crate) struct UnclaimedSessions(Arc<Mutex<BTreeSet<ClientSession>>>);

impl UnclaimedSessions {
    /// Returns the sessions that wait for the client with this key.
    pub(crate) fn sessions_for_client(&self, client: &str) -> Vec<Arc<str>> {
        let all = lock(&self.0);
        let own = all.range((client.into(), "".into())..).take_while(|(other, _)| **other == *client);
        own.map(|(_, session)| Arc::clone(session)).collect()
    }

    pub(super) fn add(&self, client: &Arc<str>, session: &str) -> UnclaimedEntry {
        let entry = (Arc::clone(client), Arc::from(session));
        lock(&self.0).insert(entry.clone());
        UnclaimedEntry { list: self.clone(), entry }
    }
}

/// An entry of [`UnclaimedSessions`], which is removed when this value is dropped.
#[derive(Debug)]
pub(super) struct UnclaimedEntry {
    list: UnclaimedSessions,
    entry: ClientSession,
}

impl Drop for UnclaimedEntry {
    fn drop(&mut self) {
        lock(&self.list.0).remove(&self.entry);
    }
}
