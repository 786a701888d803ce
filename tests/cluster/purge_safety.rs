//! An erasure is refused if a NATS replica could replay its purge as a purge of all sessions.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::erasure::{count_secret_records, erase, expect_refusal, publish_interleaved};
use crate::nats::{Nats, NatsProxy, start_clustered_relay};
use crate::support::{Relay, wait_until};
use crate::{is_ready, replay_events_and_notices};

/// Starts a relay, and publishes the session to erase.
fn start_with_secret(url: &str, replicas: &str) -> Relay {
    let relay = start_clustered_relay(url, &[("AEP_CLUSTER_WAIT", "on"), ("AEP_CLUSTER_REPLICAS", replicas)]);
    wait_until("the relay is ready", || is_ready(&relay));
    publish_interleaved(&relay, 0..3);
    relay
}

/// Replaces a member of the server's greeting. Other lines stay unchanged.
fn edit_greeting(line: &str, member: &str, value: Value) -> String {
    let Some(json) = line.strip_prefix("INFO ") else { return line.to_owned() };
    let mut greeting: Value = serde_json::from_str(json).unwrap();
    greeting[member] = value;
    format!("INFO {greeting}\r\n")
}

fn pretend_old_version(nats: &Nats) -> NatsProxy {
    NatsProxy::editing_lines(nats.address(), |line| edit_greeting(line, "version", json!("2.9.20")))
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_on_three_servers_is_refused_or_spares_other_sessions_through_a_crash() {
    let (mut servers, _routes) = Nats::start_cluster();
    let relay = start_with_secret(&servers[0].url(), "3");

    if servers[0].version() == (2, 9) {
        expect_refusal(&relay, "before 2.9.21");
        assert_eq!(count_secret_records(&servers[0]), 3);
    } else {
        erase(&relay);
        let kept = replay_events_and_notices(&relay, "all");
        assert_eq!(kept.len(), 3);
        drop(relay);
        servers.iter_mut().for_each(Nats::kill);
        servers.iter_mut().for_each(Nats::restart);

        let relay = servers[0].start_ready_relay(&[("AEP_CLUSTER_WAIT", "on")]);
        assert_eq!(replay_events_and_notices(&relay, "all"), kept);
    }
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn an_old_server_erases_until_its_stream_gains_replicas() {
    let (servers, _routes) = Nats::start_cluster();
    let old = pretend_old_version(&servers[0]);
    let relay = start_with_secret(&old.url(), "1");
    erase(&relay);
    publish_interleaved(&relay, 3..6);

    servers[0].grow_to_three_replicas();

    expect_refusal(&relay, "n0 has version 2.9.20");
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn one_old_replica_among_the_configured_servers_prevents_an_erasure() {
    let (servers, _routes) = Nats::start_cluster();
    let old = pretend_old_version(&servers[2]);
    old.refuse_connections();
    let relay = start_with_secret(&[servers[0].url(), servers[1].url(), old.url()].join(","), "3");
    old.resume_accepting();

    expect_refusal(&relay, "n2 has version 2.9.20");
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn an_advertised_replica_prevents_erasures_until_it_is_upgraded() {
    let (servers, _routes) = Nats::start_cluster();
    let version = Arc::new(Mutex::new("2.9.9"));
    let shown = Arc::clone(&version);
    let replica = NatsProxy::editing_lines(servers[1].address(), move |line| {
        edit_greeting(line, "version", json!(*shown.lock().unwrap()))
    });
    let advertised = json!([replica.address.to_string()]);
    let link = NatsProxy::editing_lines(servers[0].address(), move |line| {
        edit_greeting(line, "connect_urls", advertised.clone())
    });
    let relay = start_with_secret(&link.url(), "3");

    expect_refusal(&relay, "n1 has version 2.9.9");

    for upgraded in ["2.9.21", "2.10.0-beta.1", "3.0.0"] {
        *version.lock().unwrap() = upgraded;
        erase(&relay);
        publish_interleaved(&relay, 0..3);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn the_version_of_a_server_that_holds_no_replica_does_not_decide() {
    let (servers, _routes) = Nats::start_cluster();
    let is_hub_old = servers[0].version() == (2, 9);
    let leaf_version = if is_hub_old { "2.12.0" } else { "2.9.10" };
    let leaf = NatsProxy::editing_lines(servers[0].address(), move |line| {
        edit_greeting(&edit_greeting(line, "server_name", json!("leaf")), "version", json!(leaf_version))
    });
    let relay = start_with_secret(&leaf.url(), "3");

    if is_hub_old {
        expect_refusal(&relay, "leader runs NATS 2.9");
    } else {
        erase(&relay);
    }
}
