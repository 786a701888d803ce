//! Tells a client with several WebSockets from one that has reconnected (§6.5).
//!
//! Both open a new connection with the same identity, while an older one may be silent. A reconnected client waits for
//! its claims, or publishes to the same sessions again. A *sibling* connection claims sessions of its own.
//!
//! A silent connection always loses claims that were only restored. If it has itself published, and another connection
//! of the client has claimed a session since it opened, it keeps its claims, except in two cases:
//!
//! - Another connection publishes to one of its sessions.
//! - The client seems to have reconnected: it has an open connection that is at least 10 seconds old, and newer than
//!   all that have published. A connection on another relay counts only during its first 30 seconds. This case does not
//!   apply while a newer claimant on the silent connection's relay responds.
//!
//! After a reconnect to the same relay, only the latest earlier connection is pinged, so the others can keep their
//! claims for 90 seconds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Mutex;

use crate::base::filter_buckets::shrink_if_sparse;
use crate::base::memory_footprint;
use crate::base::mutex::lock;
use crate::limits::PROBE_TIME;
use crate::relay::lapsed_claims::ClientTag;

/// How long a new connection has for its first event, before it is taken to be waiting for claims.
const FIRST_EVENT_MS: u64 = PROBE_TIME.as_millis() as u64;
/// How long a new connection to another relay counts as open at most. That relay may fail to report its end.
const ELSEWHERE_MS: u64 = 3 * FIRST_EVENT_MS;

/// The connections of each client that is connected to this relay, and the claims that they have made by publishing.
#[derive(Debug, Default)]
pub(crate) struct SiblingTable(Mutex<ConnectionTables>);

/// A client's id and a connection's serial number.
type ConnectionKey = (u64, u64);

/// All clients share the B-trees, because most have one connection and a node has space for eleven.
#[derive(Debug, Default)]
struct ConnectionTables {
    clients: HashMap<Box<str>, ClientConnections>,
    /// The open connections to this relay.
    open: BTreeMap<ConnectionKey, OpenConnection>,
    /// The open connections that have made a claim and are not silent.
    live_claimants: BTreeSet<ConnectionKey>,
    last_serial: u64,
}

#[derive(Debug, Default)]
struct ClientConnections {
    /// The serial number of the client's first connection.
    id: u64,
    /// The number of claims, on any relay.
    claims: u64,
    /// When the newest connection that has made a claim was opened. Times make the result independent of the order in
    /// which a cluster reports connections and claims.
    newest_claimant_ms: u64,
    /// When the oldest and the newest connection to another relay were opened, of those that may be waiting for claims.
    elsewhere_ms: [u64; 2],
}

#[derive(Debug)]
struct OpenConnection {
    since_ms: u64,
    /// The client's claims from before this connection, and this connection's own.
    earlier_claims: u64,
    own_claims: u64,
}

impl ClientConnections {
    /// Returns the range of the client's keys, beginning at `serial`.
    fn key_range_from_serial(&self, serial: u64) -> RangeInclusive<ConnectionKey> {
        (self.id, serial)..=(self.id, u64::MAX)
    }

    /// Returns whether a connection seems to wait for its claims after a reconnect. Such a connection is newer than
    /// every claimant, and has had time for its first event.
    fn has_connection_awaiting_claims(&self, open: &BTreeMap<ConnectionKey, OpenConnection>, now_ms: u64) -> bool {
        let newest_first = open.range(self.key_range_from_serial(0)).rev().map(|(_, connection)| connection.since_ms);
        let here = newest_first.take_while(|since_ms| *since_ms > self.newest_claimant_ms);
        let elsewhere =
            self.elsewhere_ms.into_iter().filter(|since_ms| self.may_await_claims_on_other_relay(*since_ms, now_ms));
        here.chain(elsewhere).any(|since_ms| now_ms.abs_diff(since_ms) >= FIRST_EVENT_MS)
    }

    /// Returns whether a connection to another relay is newer than every claimant, and still counts as open.
    fn may_await_claims_on_other_relay(&self, since_ms: u64, now_ms: u64) -> bool {
        since_ms > self.newest_claimant_ms && now_ms.abs_diff(since_ms) < ELSEWHERE_MS
    }
}

impl SiblingTable {
    /// The memory of a client with one connection.
    pub(crate) const CLIENT_BYTES: usize = ClientTag::KEY_BYTES
        + memory_footprint::table_entry_bytes::<(Box<str>, ClientConnections)>()
        + memory_footprint::collection_item_bytes::<(ConnectionKey, OpenConnection)>()
        + memory_footprint::collection_item_bytes::<ConnectionKey>();

    /// Records a new connection. Returns its serial number.
    pub(crate) fn record_connect(&self, client: &ClientTag) -> u64 {
        let ConnectionTables { clients, open, last_serial, .. } = &mut *lock(&self.0);
        *last_serial += 1;
        let serial = *last_serial;
        let new_client = ClientConnections { id: serial, ..ClientConnections::default() };
        let all = clients.entry(client.key().into()).or_insert(new_client);
        let connection =
            OpenConnection { since_ms: client.connected_at_ms(), earlier_claims: all.claims, own_claims: 0 };
        open.insert((all.id, serial), connection);
        serial
    }

    /// Records a new connection to another relay.
    #[cfg(feature = "cluster")]
    pub(crate) fn record_remote_connect(&self, client: &ClientTag) {
        if let Some(all) = lock(&self.0).clients.get_mut(client.key()) {
            let known = all.elsewhere_ms.into_iter().chain([client.connected_at_ms()]);
            let newest_ms = known.clone().fold(0, u64::max);
            let waiting = known.filter(|since_ms| all.may_await_claims_on_other_relay(*since_ms, newest_ms));
            all.elsewhere_ms = [waiting.fold(newest_ms, u64::min), newest_ms];
        }
    }

    /// Records the end of a connection to another relay.
    #[cfg(feature = "cluster")]
    pub(crate) fn record_remote_disconnect(&self, client: &ClientTag) {
        if let Some(all) = lock(&self.0).clients.get_mut(client.key()) {
            all.elsewhere_ms =
                all.elsewhere_ms.map(|since_ms| if since_ms == client.connected_at_ms() { 0 } else { since_ms });
        }
    }

    pub(crate) fn record_disconnect(&self, client: &ClientTag, serial: u64) {
        let ConnectionTables { clients, open, live_claimants, .. } = &mut *lock(&self.0);
        let Some(all) = clients.get_mut(client.key()) else { return };
        open.remove(&(all.id, serial));
        live_claimants.remove(&(all.id, serial));
        if open.range(all.key_range_from_serial(0)).next().is_none() {
            clients.remove(client.key());
            shrink_if_sparse(clients);
        }
    }

    /// Counts a claim. `serial` is `None` for a connection to another relay.
    pub(crate) fn count_claim(&self, client: &ClientTag, serial: Option<u64>) {
        let ConnectionTables { clients, open, live_claimants, .. } = &mut *lock(&self.0);
        let Some(all) = clients.get_mut(client.key()) else { return };
        all.claims += 1;
        all.newest_claimant_ms = all.newest_claimant_ms.max(client.connected_at_ms());
        if let Some(serial) = serial
            && let Some(connection) = open.get_mut(&(all.id, serial))
        {
            connection.own_claims += 1;
            live_claimants.insert((all.id, serial));
        }
    }

    pub(crate) fn set_connection_silent(&self, client: &ClientTag, serial: u64, is_silent: bool) {
        let ConnectionTables { clients, open, live_claimants, .. } = &mut *lock(&self.0);
        let Some(all) = clients.get_mut(client.key()) else { return };
        if is_silent {
            live_claimants.remove(&(all.id, serial));
        } else if open.get(&(all.id, serial)).is_some_and(|connection| connection.own_claims > 0) {
            live_claimants.insert((all.id, serial));
        }
    }

    /// Returns whether a connection is one of several that a client uses, each for its own sessions.
    pub(crate) fn has_sibling_connection(&self, client: &ClientTag, serial: u64, now_ms: u64) -> bool {
        let ConnectionTables { clients, open, live_claimants, .. } = &*lock(&self.0);
        let Some(all) = clients.get(client.key()) else { return false };
        let Some(own) = open.get(&(all.id, serial)).filter(|own| own.own_claims > 0) else { return false };
        let has_newer_live_claimant = live_claimants.range(all.key_range_from_serial(serial + 1)).next().is_some();
        let others_have_claimed = all.claims > own.earlier_claims + own.own_claims;
        has_newer_live_claimant || (others_have_claimed && !all.has_connection_awaiting_claims(open, now_ms))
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
            let serial = table.record_connect(client);
            table.count_claim(client, Some(serial));
            serial
        });
        table.record_disconnect(&ended, ended_serial);
        table.record_connect(&new);
        assert_eq!(
            [69_999, 70_000].map(|now_ms| table.has_sibling_connection(&busy, busy_serial, now_ms)),
            [true, false]
        );
    }

    #[test]
    fn different_clients_are_not_siblings_and_leave_no_entries() {
        let table = SiblingTable::default();
        let connections = ["one", "two"].map(|instance| {
            let client = ClientTag::new(None, "a", instance, 1000);
            let serial = table.record_connect(&client);
            table.count_claim(&client, Some(serial));
            (client, serial)
        });
        for (client, serial) in connections {
            assert!(!table.has_sibling_connection(&client, serial, 2000));
            table.record_disconnect(&client, serial);
        }
        let tables = lock(&table.0);
        assert_eq!([tables.clients.len(), tables.open.len(), tables.live_claimants.len()], [0; 3]);
    }

    /// Calls `connect` every four seconds, beside a silent claimant whose sibling has ended. Returns after how many
    /// seconds that claimant gives way.
    fn seconds_until_claims_lapse(connect: impl Fn(&SiblingTable, &ClientTag)) -> Option<u64> {
        let table = SiblingTable::default();
        let client = |since_ms| ClientTag::new(None, "a", "i", since_ms);
        let silent = client(1000);
        let serial = table.record_connect(&silent);
        table.count_claim(&silent, Some(serial));
        table.count_claim(&client(2000), None);
        (0..100).step_by(4).find(|seconds| {
            let now_ms = 60_000 + seconds * 1000;
            connect(&table, &client(now_ms));
            !table.has_sibling_connection(&silent, serial, now_ms)
        })
    }

    #[test]
    fn frequent_new_connections_do_not_hide_one_that_waits_for_its_claims() {
        assert_eq!(seconds_until_claims_lapse(|table, client| _ = table.record_connect(client)), Some(12));
        #[cfg(feature = "cluster")]
        assert_eq!(seconds_until_claims_lapse(SiblingTable::record_remote_connect), Some(12));
    }

    #[test]
    #[cfg(feature = "cluster")]
    fn only_a_connection_that_stays_open_on_another_relay_is_a_reconnect() {
        for (first_stays, expected) in [(false, None), (true, Some(12))] {
            let lapse = seconds_until_claims_lapse(|table, client| {
                table.record_remote_connect(client);
                if !first_stays || client.connected_at_ms() > 60_000 {
                    table.record_remote_disconnect(client);
                }
            });
            assert_eq!(lapse, expected);
        }
    }

    #[test]
    fn frequent_new_connections_that_publish_are_not_reconnects() {
        let lapse = seconds_until_claims_lapse(|table, client| {
            let serial = table.record_connect(client);
            table.count_claim(client, Some(serial));
            table.set_connection_silent(client, serial, true);
        });
        assert_eq!(lapse, None);
    }

    #[test]
    #[cfg(feature = "cluster")]
    fn frequent_new_connections_that_publish_to_another_relay_are_not_reconnects() {
        let lapse = seconds_until_claims_lapse(|table, client| {
            table.record_remote_connect(client);
            table.count_claim(client, None);
        });
        assert_eq!(lapse, None);
    }
}
