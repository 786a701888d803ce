//! Tells a client with several WebSockets from one that has reconnected (§6.5).
//!
//! Both open a new connection with the same identity, while an older one may be silent. A reconnected client waits for
//! its claims, or publishes to the same sessions again. A *sibling* connection claims sessions of its own.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Mutex;

use crate::base::buckets::shrink;
use crate::base::mutex::lock;
use crate::limits::PROBE_TIME;
use crate::relay::lapsed_claims::ClientTag;

/// How long a new connection has for its first event, before it is taken to be waiting for claims.
const FIRST_EVENT_MS: u64 = PROBE_TIME.as_millis() as u64;
/// How long a new connection to another relay counts as open. That relay does not report its end.
const ELSEWHERE_MS: u64 = 3 * FIRST_EVENT_MS;

/// The connections of each client that is connected to this relay, and the claims that they have made by publishing.
#[derive(Debug, Default)]
pub(crate) struct SiblingTable(Mutex<HashMap<Box<str>, ClientConnections>>);

#[derive(Debug, Default)]
struct ClientConnections {
    /// The open connections to this relay, by their serial numbers.
    open: BTreeMap<u64, OpenConnection>,
    /// Those that have made a claim and are not silent.
    live_claimants: BTreeSet<u64>,
    /// The number of claims, on any relay.
    claims: u64,
    /// When the newest connection that has made a claim was opened, and the newest one to another relay. Times make the
    /// result independent of the order in which a cluster reports the two.
    newest_claimant_ms: u64,
    newest_elsewhere_ms: u64,
}

#[derive(Debug)]
struct OpenConnection {
    since_ms: u64,
    /// The client's claims from before this connection, and this connection's own.
    earlier_claims: u64,
    own_claims: u64,
}

impl ClientConnections {
    /// Returns whether the newest connection has made no claim, as one that waits for its claims after a reconnect.
    fn has_waiting_connection(&self, now_ms: u64) -> bool {
        let here = self.open.values().next_back().map(|newest| newest.since_ms);
        let elsewhere = Some(self.newest_elsewhere_ms).filter(|since_ms| now_ms.abs_diff(*since_ms) < ELSEWHERE_MS);
        let without_claim = here.max(elsewhere).filter(|since_ms| *since_ms > self.newest_claimant_ms);
        without_claim.is_some_and(|since_ms| now_ms.abs_diff(since_ms) >= FIRST_EVENT_MS)
    }
}

impl SiblingTable {
    /// Records a new connection. Returns its serial number.
    pub(crate) fn connect(&self, client: &ClientTag) -> u64 {
        let mut clients = lock(&self.0);
        let all = clients.entry(client.key().into()).or_default();
        let serial = all.open.keys().next_back().map_or(0, |newest| newest + 1);
        let connection = OpenConnection { since_ms: client.since_ms(), earlier_claims: all.claims, own_claims: 0 };
        all.open.insert(serial, connection);
        serial
    }

    /// Records a new connection to another relay.
    #[cfg(feature = "cluster")]
    pub(crate) fn connect_elsewhere(&self, client: &ClientTag) {
        if let Some(all) = lock(&self.0).get_mut(client.key()) {
            all.newest_elsewhere_ms = all.newest_elsewhere_ms.max(client.since_ms());
        }
    }

    pub(crate) fn disconnect(&self, client: &ClientTag, serial: u64) {
        let mut clients = lock(&self.0);
        let Some(all) = clients.get_mut(client.key()) else { return };
        all.open.remove(&serial);
        all.live_claimants.remove(&serial);
        if all.open.is_empty() {
            clients.remove(client.key());
            shrink(&mut clients);
        }
    }

    /// Counts a claim. `serial` is `None` for a connection to another relay.
    pub(crate) fn count_claim(&self, client: &ClientTag, serial: Option<u64>) {
        let mut clients = lock(&self.0);
        let Some(all) = clients.get_mut(client.key()) else { return };
        all.claims += 1;
        all.newest_claimant_ms = all.newest_claimant_ms.max(client.since_ms());
        if let Some(connection) = serial.and_then(|serial| all.open.get_mut(&serial)) {
            connection.own_claims += 1;
            all.live_claimants.extend(serial);
        }
    }

    pub(crate) fn set_silent(&self, client: &ClientTag, serial: u64, is_silent: bool) {
        let mut clients = lock(&self.0);
        let Some(all) = clients.get_mut(client.key()) else { return };
        if is_silent {
            all.live_claimants.remove(&serial);
        } else if all.open.get(&serial).is_some_and(|connection| connection.own_claims > 0) {
            all.live_claimants.insert(serial);
        }
    }

    /// Returns whether a connection is one of several that a client uses, each for its own sessions.
    pub(crate) fn has_sibling(&self, client: &ClientTag, serial: u64, now_ms: u64) -> bool {
        let clients = lock(&self.0);
        let Some(all) = clients.get(client.key()) else { return false };
        let Some(own) = all.open.get(&serial).filter(|own| own.own_claims > 0) else { return false };
        let has_newer_live_claimant = all.live_claimants.last().is_some_and(|newest| *newest > serial);
        let others_have_claimed = all.claims > own.earlier_claims + own.own_claims;
        has_newer_live_claimant || (others_have_claimed && !all.has_waiting_connection(now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_connection_has_ten_seconds_to_publish_before_it_counts_as_a_reconnect() {
        let table = SiblingTable::default();
        let [busy, ended, new] = [1000, 2000, 60_000].map(|since_ms| ClientTag::new(None, "a", "i", since_ms));
        let [busy_serial, ended_serial] = [&busy, &ended].map(|client| {
            let serial = table.connect(client);
            table.count_claim(client, Some(serial));
            serial
        });
        table.disconnect(&ended, ended_serial);
        table.connect(&new);
        assert_eq!([69_999, 70_000].map(|now_ms| table.has_sibling(&busy, busy_serial, now_ms)), [true, false]);
    }
}
