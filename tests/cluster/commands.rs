//! Commands and the roster across relays.

use serde_json::json;

use crate::nats::{Nats, NatsProxy, start_clustered_relay};
use crate::support::command_routing::fetch_roster;
use crate::support::{Relay, Sse, Ws, command_event, event, wait_until};
use crate::{events, replay_events_and_notices, resume_after_param};

/// Connects the agent of `session`. Each session has its own agent, because a relay passes the claims of a closed
/// connection to a newer connection with the same identity.
fn connect_claiming_agent(relay: &Relay, session: &str) -> Ws {
    let name = format!("coder-{session}");
    let mut agent =
        Ws::connect_with_capabilities(relay, "both", &name, "{\"control\":{\"accepts\":\n[\"control.cancel\"]}}");
    agent.send_text(event(session, 0).build());
    agent.sync_with_ping();
    agent
}

fn build_cancel_command() -> String {
    command_event("control.cancel", "s").build()
}

#[track_caller]
fn expect_no_route(sender: &mut Ws, detail: &str) {
    let error = sender.expect_error("no-route").to_string();
    assert!(error.contains(detail), "{error}");
}

#[test]
#[ignore = "needs nats-server"]
fn command_reaches_its_claimant_once_and_precedes_the_reply_everywhere() {
    let nats = Nats::start();
    let relays = [nats.start_relay(), start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")])];
    let mut agent = connect_claiming_agent(&relays[0], "s");
    agent.subscribe("all", "");
    // The replay waits until the relay has read the claim.
    relays
        .iter()
        .for_each(|relay| assert!(replay_events_and_notices(relay, &resume_after_param(&["s"], 0)).is_empty()));
    let mut observers = relays.each_ref().map(|relay| Sse::open(relay, "/stream"));
    let mut history = Vec::new();
    for (relay, reply) in relays.iter().zip(events("s", 1..3)) {
        let mut sender = Ws::connect_with_role(relay, "consumer", "c");
        let sent = build_cancel_command();
        sender.send_text(&sent);
        agent.expect_messages(&[&sent]);
        agent.send_text(&reply);
        agent.expect_messages(&[&reply]);
        sender.sync_with_ping();
        history.extend([sent, reply]);
    }
    observers.iter_mut().for_each(|observer| observer.expect_events(&history));
    relays
        .iter()
        .for_each(|relay| assert_eq!(replay_events_and_notices(relay, &resume_after_param(&["s"], 0)), history));
}

#[test]
#[ignore = "needs nats-server"]
fn command_rejections_consider_claims_on_every_relay_and_are_not_stored() {
    let nats = Nats::start();
    let a = nats.start_relay();
    let b = nats.start_relay();
    let mut sender = Ws::connect_with_role(&b, "consumer", "c");
    sender.send_text(build_cancel_command());
    expect_no_route(&mut sender, "no connected agent");
    let _first = connect_claiming_agent(&a, "s");
    sender.send_text(command_event("control.pause", "s").build());
    sender.expect_error("unsupported");
    let _second = connect_claiming_agent(&b, "s");
    sender.send_text(build_cancel_command());
    sender.expect_error("ambiguous");
    assert!(!replay_events_and_notices(&a, "all").concat().contains("control."));
}

#[test]
#[ignore = "needs nats-server"]
fn roster_covers_the_cluster_even_after_the_claims_left_the_stream() {
    let nats = Nats::start();
    let a = nats.start_relay();
    let mut ending = connect_claiming_agent(&a, "one");
    let closing = connect_claiming_agent(&a, "two");
    wait_until("two more heartbeats are stored", || {
        nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"]["last_seq"].as_u64() >= Some(6)
    });
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", r#"{"keep":2}"#);
    let b = nats.start_relay();
    let mut client = connect_claiming_agent(&b, "zero");
    let lone = Relay::start_default();
    let mut same = ["one", "two", "zero"].map(|session| connect_claiming_agent(&lone, session));
    assert_eq!(fetch_roster(&mut client), fetch_roster(&mut same[0]));
    ending.send_text(event("one", 1).kind("session.ended").build());
    ending.sync_with_ping();
    assert_eq!(fetch_roster(&mut client)[0]["session"], json!("two"));
    closing.close();
    wait_until("the claim ends", || fetch_roster(&mut client).len() == 1);
    assert_eq!(fetch_roster(&mut client), fetch_roster(&mut same[0])[2..]);
}

#[test]
#[ignore = "needs nats-server"]
fn paused_relay_never_delivers_a_command_that_was_refused() {
    let nats = Nats::start();
    let paused = nats.start_relay();
    let other = nats.start_relay();
    let mut stale = connect_claiming_agent(&paused, "s");
    let mut sender = Ws::connect_with_role(&other, "consumer", "c");
    let sent = build_cancel_command();
    assert_eq!(fetch_roster(&mut sender).len(), 1);
    paused.signal("STOP");
    sender.send_text(&sent);
    expect_no_route(&mut sender, "was not delivered");
    wait_until("the paused relay is declared gone", || other.metric_sum("cluster_members", "") == 1);
    let mut moved = connect_claiming_agent(&other, "s");
    sender.send_text(&sent);
    moved.expect_messages(&[&sent]);
    paused.signal("CONT");
    wait_until("the old connection claims again", || fetch_roster(&mut sender).len() == 2);
    stale.sync_with_ping();
    moved.sync_with_ping();
}

#[test]
#[ignore = "needs nats-server"]
fn command_held_up_by_a_partition_is_not_delivered_late() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let cut_off = start_clustered_relay(&link.url(), &[]);
    let other = nats.start_relay();
    let mut agent = connect_claiming_agent(&cut_off, "s");
    let mut sender = Ws::connect_with_role(&other, "consumer", "c");
    assert_eq!(fetch_roster(&mut sender).len(), 1);
    // The relay reads the offer, but its take is stuck on the way to NATS.
    link.hold_traffic(true, false);
    sender.send_text(build_cancel_command());
    expect_no_route(&mut sender, "was not delivered");
    link.release_traffic();
    wait_until("the relay has caught up", || fetch_roster(&mut agent).len() == 1);
    let next = build_cancel_command();
    sender.send_text(&next);
    agent.expect_messages(&[&next]);
}

#[test]
#[ignore = "needs nats-server"]
fn agent_that_moves_to_another_relay_gets_its_claim_back() {
    let nats = Nats::start();
    let [mut first, second, third] = [nats.start_relay(), nats.start_relay(), nats.start_relay()];
    let mut sender = Ws::connect_with_role(&third, "consumer", "c");
    let expect_routed = |sender: &mut Ws, agent: &mut Ws| {
        let sent = build_cancel_command();
        sender.send_text(&sent);
        sender.sync_with_ping();
        agent.expect_messages(&[sent]);
    };
    // Its relay crashes, and the agent reconnects before the other relays have noticed.
    let _dead = connect_claiming_agent(&first, "s");
    first.kill();
    let mut agent = Ws::connect_with_capabilities(&second, "emitter", "coder-s", r#"{"emits":["second"]}"#);
    wait_until("the claim has moved", || {
        fetch_roster(&mut sender).iter().map(|entry| &entry["emits"]).eq([&json!(["second"])])
    });
    expect_routed(&mut sender, &mut agent);
    // It disconnects, and returns later.
    drop(agent);
    wait_until("the claim has ended", || fetch_roster(&mut sender).is_empty());
    let mut agent = Ws::connect_with_role(&third, "emitter", "coder-s");
    wait_until("the claim is back", || fetch_roster(&mut sender).len() == 1);
    expect_routed(&mut sender, &mut agent);
    // The restored claim yields.
    let mut successor = Ws::connect_with_role(&second, "emitter", "successor");
    successor.send_text(event("s", 1).build());
    successor.sync_with_ping();
    expect_routed(&mut sender, &mut successor);
    agent.sync_with_ping();
}

#[test]
#[ignore = "needs nats-server"]
fn a_dead_connection_loses_its_claims_to_its_successor_on_another_relay() {
    let nats = Nats::start();
    let old = nats.start_relay();
    let new = nats.start_relay();
    crate::support::dead_connections::expect_dead_claimants_replaced(&old, &new);
    assert_eq!([&old, &new].map(|relay| relay.metric_sum("cluster_rejected", "")), [0, 0]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_stalled_socket_keeps_its_claims_when_the_same_agent_connects_to_another_relay() {
    let nats = Nats::start();
    crate::support::dead_connections::expect_stalled_sockets_keep_claims(&nats.start_relay(), &nats.start_relay());
}
