//! Commands and the roster across relays.

use serde_json::json;

use crate::nats::{Link, Nats, relay};
use crate::support::routing::roster;
use crate::support::{Relay, Sse, Ws, command, event, wait_until};
use crate::{after, events, replay};

/// Connects the agent of `session`. Each session has its own agent, because a relay passes the claims of a closed
/// connection to a newer connection with the same identity.
fn claim(relay: &Relay, session: &str) -> Ws {
    let name = format!("coder-{session}");
    let mut agent = Ws::hello_with(relay, "both", &name, "{\"control\":{\"accepts\":\n[\"control.cancel\"]}}");
    agent.text(event(session, 0).build());
    agent.sync();
    agent
}

fn cancel() -> String {
    command("control.cancel", "s").build()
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
    let relays = [nats.relay(), relay(&nats.url(), &[("AEP_BUFFER", "1")])];
    let mut agent = claim(&relays[0], "s");
    agent.subscribe("all", "");
    // The replay waits until the relay has read the claim.
    relays.iter().for_each(|relay| assert!(replay(relay, &after(&["s"], 0)).is_empty()));
    let mut observers = relays.each_ref().map(|relay| Sse::open(relay, "/stream"));
    let mut history = Vec::new();
    for (relay, reply) in relays.iter().zip(events("s", 1..3)) {
        let (mut sender, sent) = (Ws::hello(relay, "consumer", "c"), cancel());
        sender.text(&sent);
        agent.expect(&[&sent]);
        agent.text(&reply);
        agent.expect(&[&reply]);
        sender.sync();
        history.extend([sent, reply]);
    }
    observers.iter_mut().for_each(|observer| observer.expect(&history));
    relays.iter().for_each(|relay| assert_eq!(replay(relay, &after(&["s"], 0)), history));
}

#[test]
#[ignore = "needs nats-server"]
fn refusals_consider_every_relay_and_leave_no_history() {
    let nats = Nats::start();
    let (a, b) = (nats.relay(), nats.relay());
    let mut sender = Ws::hello(&b, "consumer", "c");
    sender.text(cancel());
    expect_no_route(&mut sender, "no connected agent");
    let _first = claim(&a, "s");
    sender.text(command("control.pause", "s").build());
    sender.expect_error("unsupported");
    let _second = claim(&b, "s");
    sender.text(cancel());
    sender.expect_error("ambiguous");
    assert!(!replay(&a, "all").concat().contains("control."));
}

#[test]
#[ignore = "needs nats-server"]
fn roster_covers_the_cluster_even_after_the_claims_left_the_stream() {
    let nats = Nats::start();
    let a = nats.relay();
    let (mut ending, closing) = (claim(&a, "one"), claim(&a, "two"));
    wait_until("two more heartbeats are stored", || {
        nats.request("$JS.API.STREAM.INFO.AEP_aep", "")["state"]["last_seq"].as_u64() >= Some(6)
    });
    nats.request("$JS.API.STREAM.PURGE.AEP_aep", r#"{"keep":2}"#);
    let b = nats.relay();
    let mut client = claim(&b, "zero");
    let lone = Relay::plain();
    let mut same = ["one", "two", "zero"].map(|session| claim(&lone, session));
    assert_eq!(roster(&mut client), roster(&mut same[0]));
    ending.text(event("one", 1).kind("session.ended").build());
    ending.sync();
    assert_eq!(roster(&mut client)[0]["session"], json!("two"));
    closing.close();
    wait_until("the claim ends", || roster(&mut client).len() == 1);
    assert_eq!(roster(&mut client), roster(&mut same[0])[2..]);
}

#[test]
#[ignore = "needs nats-server"]
fn paused_relay_never_delivers_a_command_that_was_refused() {
    let nats = Nats::start();
    let (paused, other) = (nats.relay(), nats.relay());
    let (mut stale, mut sender, sent) = (claim(&paused, "s"), Ws::hello(&other, "consumer", "c"), cancel());
    assert_eq!(roster(&mut sender).len(), 1);
    paused.signal("STOP");
    sender.text(&sent);
    expect_no_route(&mut sender, "was not delivered");
    wait_until("the paused relay is declared gone", || other.metric("cluster_members", "") == 1);
    let mut moved = claim(&other, "s");
    sender.text(&sent);
    moved.expect(&[&sent]);
    paused.signal("CONT");
    wait_until("the old connection claims again", || roster(&mut sender).len() == 2);
    stale.sync();
    moved.sync();
}

#[test]
#[ignore = "needs nats-server"]
fn command_held_up_by_a_partition_is_not_delivered_late() {
    let nats = Nats::start();
    let link = Link::to(nats.address());
    let (cut_off, other) = (relay(&link.url(), &[]), nats.relay());
    let (mut agent, mut sender) = (claim(&cut_off, "s"), Ws::hello(&other, "consumer", "c"));
    assert_eq!(roster(&mut sender).len(), 1);
    // The relay reads the offer, but its take is stuck on the way to NATS.
    link.hold(true, false);
    sender.text(cancel());
    expect_no_route(&mut sender, "was not delivered");
    link.release();
    wait_until("the relay has caught up", || roster(&mut agent).len() == 1);
    let next = cancel();
    sender.text(&next);
    agent.expect(&[&next]);
}

#[test]
#[ignore = "needs nats-server"]
fn agent_that_moves_to_another_relay_gets_its_claim_back() {
    let nats = Nats::start();
    let [mut first, second, third] = [nats.relay(), nats.relay(), nats.relay()];
    let mut sender = Ws::hello(&third, "consumer", "c");
    let expect_routed = |sender: &mut Ws, agent: &mut Ws| {
        let sent = cancel();
        sender.text(&sent);
        sender.sync();
        agent.expect(&[sent]);
    };
    // Its relay crashes, and the agent reconnects before the other relays have noticed.
    let _dead = claim(&first, "s");
    first.kill();
    let mut agent = Ws::hello_with(&second, "emitter", "coder-s", r#"{"emits":["second"]}"#);
    wait_until("the claim has moved", || {
        roster(&mut sender).iter().map(|entry| &entry["emits"]).eq([&json!(["second"])])
    });
    expect_routed(&mut sender, &mut agent);
    // It disconnects, and returns later.
    drop(agent);
    wait_until("the claim has ended", || roster(&mut sender).is_empty());
    let mut agent = Ws::hello(&third, "emitter", "coder-s");
    wait_until("the claim is back", || roster(&mut sender).len() == 1);
    expect_routed(&mut sender, &mut agent);
    // The restored claim yields.
    let mut successor = Ws::hello(&second, "emitter", "successor");
    successor.text(event("s", 1).build());
    successor.sync();
    expect_routed(&mut sender, &mut successor);
    agent.sync();
}

#[test]
#[ignore = "needs nats-server"]
fn a_dead_connection_gives_way_to_its_successor_on_another_relay() {
    let nats = Nats::start();
    let (old, new) = (nats.relay(), nats.relay());
    crate::support::silence::expect_dead_claimants_to_give_way(&old, &new);
    assert_eq!([&old, &new].map(|relay| relay.metric("cluster_rejected", "")), [0, 0]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_socket_that_does_not_read_keeps_its_commands_beside_a_sibling_on_another_relay() {
    let nats = Nats::start();
    crate::support::silence::expect_siblings_to_keep_their_claims(&nats.relay(), &nats.relay());
}
