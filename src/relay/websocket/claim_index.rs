//! Finds the claims on one core that a token's grants name, so that its roster does not visit other users' claims.
//!
//! Invariant: the index has every claim of the core's clients. It also has suspended claims, and those that wait to be
//! withdrawn, so a search looks each one up in its client.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use crate::engine::service::ConnId;
use crate::protocol::conn_map::ConnMap;

use crate::relay::filter::grants::{GrantList, RevealedName};
use crate::relay::websocket::hello::{Hello, WebSocketClient};

const FIRST_CONN: ConnId = ConnId { slot: 0, generation: 0 };

/// Claims, each as its connection's slot and its serial number.
pub(super) type ClaimSelection = BTreeSet<(u32, u64)>;

#[derive(Debug, Default)]
pub(crate) struct ClaimIndex {
    by_session: BTreeSet<(Arc<str>, ConnId)>,
    /// The clients that may claim sessions, by the hash of their agent's name, which can be long.
    by_agent: BTreeSet<(u64, ConnId)>,
}

impl ClaimIndex {
    pub(super) fn add_client(&mut self, conn: ConnId, hello: &Hello) {
        self.by_agent.extend(agent_key(conn, hello));
    }

    pub(super) fn remove_client(&mut self, conn: ConnId, hello: &Hello) {
        if let Some(key) = agent_key(conn, hello) {
            self.by_agent.remove(&key);
        }
    }

    pub(super) fn add_claim(&mut self, conn: ConnId, session: &Arc<str>) {
        self.by_session.insert((Arc::clone(session), conn));
    }

    pub(super) fn remove_claim(&mut self, conn: ConnId, session: Arc<str>) {
        self.by_session.remove(&(session, conn));
    }

    /// Returns a superset of the claims that `grants` reveal. Each name and each match takes one unit from `work_left`.
    /// Returns `None` if the grants reveal every session, or if `work_left` runs out.
    pub(super) fn select(
        &self,
        clients: &ConnMap<WebSocketClient>,
        grants: &GrantList,
        work_left: &mut usize,
    ) -> Option<ClaimSelection> {
        let mut spend = || work_left.checked_sub(1).map(|left| *work_left = left);
        let mut selected = ClaimSelection::new();
        for name in grants.revealed_names()? {
            spend()?;
            match name {
                RevealedName::Session(first) | RevealedName::Prefix(first) => {
                    let following = self.by_session.range((Arc::clone(first), FIRST_CONN)..);
                    for (session, conn) in following.take_while(|(session, _)| name.matches(session)) {
                        spend()?;
                        let serial = clients.get(*conn).and_then(|client| client.claims.serial_of(session));
                        selected.extend(serial.map(|serial| (conn.slot, serial)));
                    }
                }
                RevealedName::Agent(agent) => {
                    let hash = hash_agent(agent);
                    for (_, conn) in self.by_agent.range((hash, FIRST_CONN)..).take_while(|(own, _)| *own == hash) {
                        spend()?;
                        for (serial, _) in clients.get(*conn)?.claims.iter_from_serial(0) {
                            spend()?;
                            selected.insert((conn.slot, serial));
                        }
                    }
                }
            }
        }
        Some(selected)
    }

    #[cfg(test)]
    pub(in crate::relay) fn is_empty(&self) -> bool {
        self.by_session.is_empty() && self.by_agent.is_empty()
    }
}

fn agent_key(conn: ConnId, hello: &Hello) -> Option<(u64, ConnId)> {
    hello.agent_name().filter(|_| hello.role.is_emitter()).map(|agent| (hash_agent(&agent), conn))
}

fn hash_agent(agent: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(agent)
}
