//! The table that routes a session's commands to the connections that claim it (protocol §6.2).
//!
//! A claim is stored twice: by connection on the client's core (`websocket/claimed_sessions.rs`), and here by session on the owner.
//! Changes travel in the same batch as the events that cause them, so a claim takes effect before its event reaches any
//! consumer.

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::filter_buckets::shrink_if_sparse;
use crate::engine::service::{ConnId, CoreId};

use crate::relay::mail::claim::Claimant;

#[derive(Debug, Default)]
pub(crate) struct Claims {
    by_session: HashMap<Arc<str>, Vec<Claimant>>,
    /// Restored claims, oldest first. The newest counts, and only while the session has no other claimant.
    restored: HashMap<Arc<str>, Vec<Claimant>>,
}

impl Claims {
    /// Adds a claim, unless the connection already has it.
    pub(crate) fn add(&mut self, session: &Arc<str>, claimant: Claimant) {
        if let Some(claimants) = self.by_session.get_mut(session) {
            if !claimants.contains(&claimant) {
                claimants.push(claimant);
            }
        } else {
            self.by_session.insert(Arc::clone(session), vec![claimant]);
        }
    }

    pub(super) fn restore(&mut self, session: Arc<str>, claimant: Claimant) {
        self.restored.entry(session).or_default().push(claimant);
    }

    pub(crate) fn remove(&mut self, session: &str, at: (CoreId, ConnId)) {
        for table in [&mut self.by_session, &mut self.restored] {
            if let Some(claimants) = table.get_mut(session) {
                claimants.retain(|claimant| claimant.at != at);
                if claimants.is_empty() {
                    table.remove(session);
                    shrink_if_sparse(table);
                }
            }
        }
    }

    /// Returns the claimants of `session`, or else its newest restored claimant.
    #[must_use]
    pub(crate) fn claimants(&self, session: &str) -> &[Claimant] {
        let restored = || self.restored.get(session)?.last().map(std::slice::from_ref);
        self.by_session.get(session).map(Vec::as_slice).or_else(restored).unwrap_or_default()
    }

    #[cfg(test)]
    pub(in crate::relay) fn is_empty(&self) -> bool {
        self.by_session.is_empty() && self.restored.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::service::ConnId;
    use crate::relay::mail::claim::ControlCapabilities;

    fn test_claimant(slot: u32) -> Claimant {
        Claimant { at: (CoreId(0), ConnId { slot, generation: 0 }), control: ControlCapabilities::default() }
    }

    #[test]
    fn claimants_are_distinguished_by_connection() {
        let mut claims = Claims::default();
        claims.add(&"s".into(), test_claimant(1));
        claims.add(&"s".into(), test_claimant(1));
        assert_eq!(claims.claimants("s"), [test_claimant(1)]);
        claims.add(&"s".into(), test_claimant(2));
        assert_eq!(claims.claimants("s"), [test_claimant(1), test_claimant(2)]);
        claims.remove("s", test_claimant(1).at);
        assert_eq!(claims.claimants("s"), [test_claimant(2)]);
        claims.remove("s", test_claimant(2).at);
        assert_eq!(claims.claimants("s"), []);
        assert!(claims.by_session.is_empty());
    }
}
