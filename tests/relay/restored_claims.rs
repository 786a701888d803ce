//! An agent that reconnects while it waits for an answer gets its claims back without publishing (§6.2).

use serde_json::Value;

use crate::support::command_routing::{expect_refused, expect_routed, fetch_roster};
use crate::support::*;

fn start_relay_with_cores(cores: usize) -> Relay {
    Relay::start(|options| {
        options.token("sesame").env("AEP_CORES", cores);
    })
}

fn connect_agent(relay: &Relay, name: &str) -> Ws {
    Ws::connect_with_role(relay, "emitter", name)
}

fn publish_and_sync(agent: &mut Ws, event: &EventBuilder) {
    agent.send_text(event.build());
    agent.sync_with_ping();
}

/// Returns the roster as sorted pairs of agent and session.
fn fetch_claims(client: &mut Ws) -> Vec<(String, String)> {
    let text = |entry: &Value, name: &str| entry[name].as_str().unwrap().to_owned();
    let mut claims: Vec<_> =
        fetch_roster(client).iter().map(|entry| (text(entry, "agent"), text(entry, "session"))).collect();
    claims.sort();
    claims
}

#[track_caller]
fn await_roster(client: &mut Ws, expected: &[(&str, &str)]) {
    let expected: Vec<_> = expected.iter().map(|(agent, session)| (agent.to_string(), session.to_string())).collect();
    wait_until("the roster is as expected", || fetch_claims(client) == expected);
}

#[test]
fn reconnected_agent_receives_commands_for_its_unfinished_sessions() {
    for cores in [1, 4] {
        let relay = start_relay_with_cores(cores);
        let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
        let mut coder = connect_agent(&relay, "coder");
        for session in ["a", "b", "c", "ended"] {
            publish_and_sync(&mut coder, &event(session, 1).kind("attention.requested"));
        }
        publish_and_sync(&mut coder, &event("ended", 2).kind("session.ended"));
        for _ in 0..2 {
            drop(coder);
            await_roster(&mut sender, &[]);
            coder = connect_agent(&relay, "coder");
            await_roster(&mut sender, &[("coder", "a"), ("coder", "b"), ("coder", "c")]);
            ["a", "b", "c"].iter().for_each(|session| expect_routed(&mut sender, session, &mut coder));
            expect_refused(&mut sender, "ended", "no-route");
        }
    }
}

#[test]
fn claims_pass_to_the_new_connection_when_the_old_one_ends_later() {
    let relay = start_relay_with_cores(4);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
    let mut old = connect_agent(&relay, "coder");
    publish_and_sync(&mut old, &event("s", 1));
    let mut new = connect_agent(&relay, "coder");
    publish_and_sync(&mut new, &event("other", 1));
    expect_routed(&mut sender, "s", &mut old);
    drop(old);
    wait_until("the new connection has both claims", || {
        relay.get("/connections").text().contains(r#""sessions":["other","s"]"#)
    });
    await_roster(&mut sender, &[("coder", "other"), ("coder", "s")]);
    expect_routed(&mut sender, "s", &mut new);
}

#[test]
fn a_dead_connection_loses_its_claims_to_its_successor_and_a_live_one_keeps_them() {
    let relay = start_relay_with_cores(4);
    dead_connections::expect_dead_claimants_replaced(&relay, &relay);
}

#[test]
fn another_instance_agent_or_a_consumer_gets_no_claims() {
    let relay = start_relay_with_cores(2);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
    let mut coder = connect_agent(&relay, "coder");
    publish_and_sync(&mut coder, &event("s", 1));
    drop(coder);
    await_roster(&mut sender, &[]);
    let _others = [
        ("emitter", r#"{"agent":"coder","instance":"coder-2"}"#),
        ("emitter", r#"{"agent":"tester","instance":"coder-1"}"#),
        ("emitter", r#"{"agent":"coder"}"#),
        ("consumer", r#"{"agent":"coder","instance":"coder-1"}"#),
    ]
    .map(|(role, identity)| {
        let mut other = Ws::connect(&relay);
        other.send_text(format!(r#"{{"type":"hello","versions":["0.1"],"role":"{role}","identity":{identity}}}"#));
        assert_eq!(other.read_json()["type"], "hello");
        other
    });
    assert_eq!(fetch_claims(&mut sender), []);
    expect_refused(&mut sender, "s", "no-route");
}

#[test]
fn restored_claim_yields_to_another_claimant_until_its_agent_publishes() {
    let relay = start_relay_with_cores(2);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
    publish_and_sync(&mut connect_agent(&relay, "coder"), &event("s", 1));
    await_roster(&mut sender, &[]);
    let mut coder = connect_agent(&relay, "coder");
    let mut successor = connect_agent(&relay, "successor");
    publish_and_sync(&mut successor, &event("s", 2));
    await_roster(&mut sender, &[("coder", "s"), ("successor", "s")]);
    expect_routed(&mut sender, "s", &mut successor);
    publish_and_sync(&mut coder, &event("s", 3));
    expect_refused(&mut sender, "s", "ambiguous");
}

#[test]
fn claims_survive_a_restart_with_a_snapshot_and_another_core_count() {
    let snapshot = crate::support::scratch_path("claims").display().to_string();
    let start = |cores: usize| {
        Relay::start(|options| {
            options.token("sesame").env("AEP_CORES", cores).env("AEP_SNAPSHOT", &snapshot);
        })
    };
    let mut relay = start(2);
    let mut coder = connect_agent(&relay, "coder");
    publish_and_sync(&mut coder, &event("s", 1).kind("attention.requested"));
    assert_eq!(relay.terminate().code(), Some(0));
    let relay = start(3);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
    let mut coder = connect_agent(&relay, "coder");
    await_roster(&mut sender, &[("coder", "s")]);
    expect_routed(&mut sender, "s", &mut coder);
}

#[test]
fn a_stalled_socket_keeps_its_claims_when_the_same_agent_opens_another() {
    let relay = start_relay_with_cores(4);
    dead_connections::expect_stalled_sockets_keep_claims(&relay, &relay);
}
