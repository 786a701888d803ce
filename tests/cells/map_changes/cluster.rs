//! Changes of the map in a cell that is a cluster.

use super::fixture::*;
use crate::nats::Nats;
use crate::support::*;

fn wait_until_ready(cell: &CellRelay) {
    cell.wait_for_log("this relay is up to date with the NATS stream");
}

fn start_member(nats: &Nats, settings: &[(&str, &str)]) -> CellRelay {
    let url = nats.url();
    let cell =
        CellRelay::start("west", &[&[("AEP_CLUSTER_URL", &*url), ("AEP_CLUSTER_BYTES", "4MiB")], settings].concat());
    wait_until_ready(&cell);
    cell
}

#[test]
#[ignore = "needs nats-server"]
fn a_cluster_refuses_maps_that_take_away_a_key_with_events() {
    let nats = Nats::start();
    super::refuses_maps_that_take_away_a_key_with_events(&start_member(&nats, &[]));
}

#[test]
#[ignore = "needs nats-server"]
fn a_cluster_warns_of_unowned_events_until_they_are_abandoned() {
    let nats = Nats::start();
    super::warns_of_unowned_events_until_they_are_abandoned(&start_member(&nats, &[]));
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_that_missed_a_map_refuses_the_next_and_its_peer_warns_of_the_events_that_it_accepts() {
    let nats = Nats::start();
    let (current, mut late) = (start_member(&nats, &[]), start_member(&nats, &[]));
    current.load(ASSIGNED);
    late.publish(&["acme/s"]);
    current.wait_for_unowned_keys(1);

    assert!(late.expect_refusal(ASSIGNED).contains("has already been moved to east, restart this relay"));
    late.restart_with(ASSIGNED);
    late.wait_for_unowned_keys(1);

    // The stream's size limit discards the key.
    let data = format!("{{\"text\":\"{}\"}}", "x".repeat(100_000));
    (0..60).for_each(|seq| current.relay.publish(&[event("filler/s", seq).data(&data).build()]));
    [current, late].iter().for_each(|cell| cell.wait_for_unowned_keys(0));
}

#[test]
#[ignore = "needs nats-server"]
fn without_nats_only_a_map_that_takes_a_key_away_waits() {
    let mut nats = Nats::start();
    let cell = start_member(&nats, &[("TEST_AEP_RENEWAL_POLL_MS", "20")]);
    cell.publish(&["acme/s"]);
    nats.kill();
    cell.wait_for_log("this relay cannot write to NATS");

    for map in [LEAVING, "/ west", LEAVING, ASSIGNED, "/ west\nacme north", "/ west"] {
        cell.load(map);
    }
    assert!(cell.expect_refusal("/ west\nnew east").contains("cannot check whether the map takes away a key"));
    assert_eq!(cell.owner("new"), "west");

    nats.restart();
    wait_until("the map loads by itself", || cell.owner("new") == "east");
}

/// Publishes enough sessions to displace all earlier ones from an index of 4 MiB.
fn fill_index(cell: &CellRelay, name: impl Fn(usize) -> String) {
    let others = Vec::from_iter((0..3000).map(name));
    cell.publish(&Vec::from_iter(others.iter().map(String::as_str)));
    cell.wait_for_log("more sessions than this relay can index");
}

/// Returns the refusal of a map, once the relay has searched the stream far enough.
fn refusal_after_search(cell: &CellRelay, map: &str) -> String {
    wait_until("the search ends", || !cell.expect_refusal(map).contains("still searching"));
    cell.expect_refusal(map)
}

#[test]
#[ignore = "needs nats-server"]
fn a_dropped_key_counts_among_many_keys_and_until_its_last_session_is_erased() {
    let nats = Nats::start();
    let mut cell = start_member(&nats, &[("AEP_CLUSTER_COLD_BYTES", "4MiB"), ("AEP_CLUSTER_BYTES", "16MiB")]);
    fill_index(&cell, |number| format!("key-{number}/s"));
    ["acme/a", "acme/b", "acme/c"].into_iter().for_each(|name| cell.publish(&[name]));
    fill_index(&cell, |number| format!("other/{number}"));

    cell.write_map("/ west\nnew east");
    wait_until("a new key can be listed", || cell.reload().is_ok());
    for session in ["acme/c", "acme/b"] {
        cell.erase_in_one_request(session);
        assert!(refusal_after_search(&cell, ASSIGNED).contains("the key \"acme\""));
    }

    // In a cell that is not the default, the map does not name the key.
    let all_but_acme = String::from_iter((0..3000).map(|number| format!("key-{number} west\n")));
    cell.restart_with(&format!("/ east\nother west\n{all_but_acme}"));
    cell.wait_for_unowned_keys(1);
    cell.wait_for_log("--prefix acme/ --old-copy");
    cell.erase(&["--prefix", "acme/", "--old-copy"]).unwrap();
    cell.wait_for_unowned_keys(0);
}

#[test]
#[ignore = "needs nats-server"]
fn a_key_counts_although_a_full_index_has_dropped_its_sessions() {
    let nats = Nats::start();
    let settings = [("AEP_CLUSTER_COLD_BYTES", "4MiB")];
    let first = start_member(&nats, &settings);
    first.publish(&["acme/s", "acme/t"]);
    fill_index(&first, |number| format!("other/{number}"));

    let second = start_member(&nats, &settings);
    for cell in [&first, &second] {
        cell.load("/ west\nnew east");
        assert!(refusal_after_search(cell, ASSIGNED).contains("the key \"acme\""));
    }
    first.load(LEAVING);
    first.load(ASSIGNED);
    first.wait_for_unowned_keys(1);

    first.erase(&["--prefix", "acme/", "--old-copy"]).unwrap();
    first.wait_for_unowned_keys(0);
    wait_until("the map loads", || second.reload().is_ok());
}
