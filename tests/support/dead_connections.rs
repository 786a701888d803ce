//! Scenarios in which an agent's connection dies or stops reading. They run on one relay and across a cluster.

use serde_json::Value;

use super::command_routing::{expect_refused, expect_routed, fetch_roster};
use super::{Relay, Ws, event, opcode, wait_until};

const CONTROL: &str = r#"{"control":{"accepts":["control.cancel"]}}"#;

fn connect_claimant(relay: &Relay, name: &str, capabilities: &str, session: &str) -> Ws {
    let mut agent = Ws::connect_with_capabilities(relay, "emitter", name, capabilities);
    agent.send_text(event(session, 0).build());
    agent.sync_with_ping();
    agent
}

fn roster_entries(client: &mut Ws, session: &str) -> Vec<Value> {
    fetch_roster(client).into_iter().filter(|entry| entry["session"] == session).collect()
}

/// Returns the agents that claim a session.
fn claiming_agent_names(client: &mut Ws, session: &str) -> Vec<String> {
    roster_entries(client, session).iter().map(|entry| entry["agent"].as_str().unwrap().to_owned()).collect()
}

fn await_only_claimant_with_control(client: &mut Ws, session: &str) {
    let has_moved = || matches!(&roster_entries(client, session)[..], [only] if only["control"].is_object());
    wait_until("the new connection has the claim", has_moved);
}

/// Connects agents to `old`, lets them fall silent, and connects their successors to `new`. Each case has its own
/// session, and all run at once, because a probe takes ten seconds.
pub fn expect_dead_claimants_replaced(old: &Relay, new: &Relay) {
    let mut sender = Ws::connect_with_role(new, "consumer", "page");
    let _dead_waiting = connect_claimant(old, "waiting", "{}", "waiting");
    let _dead_publishing = connect_claimant(old, "first", CONTROL, "publishing");
    let mut busy = connect_claimant(old, "busy", CONTROL, "busy");
    let mut live = connect_claimant(old, "live", CONTROL, "shared");
    let mut dies_later = connect_claimant(old, "early", CONTROL, "overlap");
    assert_eq!(claiming_agent_names(&mut sender, "overlap"), ["early"]);

    let mut rival = connect_claimant(new, "rival", CONTROL, "shared");
    let mut overlapping = connect_claimant(new, "late", CONTROL, "overlap");
    for answering in [&mut live, &mut dies_later] {
        assert_eq!(answering.expect_frame().opcode, opcode::PING);
        answering.send_frame(true, opcode::PONG, b"");
        answering.sync_with_ping();
    }
    expect_refused(&mut sender, "overlap", "ambiguous");
    assert_eq!(overlapping.expect_frame().opcode, opcode::PING);
    overlapping.sync_with_ping();
    let mut waiting = Ws::connect_with_capabilities(new, "emitter", "waiting", CONTROL);
    let mut publishing = connect_claimant(new, "second", CONTROL, "publishing");
    let mut reader = connect_claimant(new, "reader", CONTROL, "busy");

    // Only the new connection of the waiting agent declares commands.
    await_only_claimant_with_control(&mut sender, "waiting");
    expect_routed(&mut sender, "waiting", &mut waiting);
    let successors = [
        ("publishing", "second", &mut publishing),
        ("overlap", "late", &mut overlapping),
        ("busy", "reader", &mut reader),
    ];
    for (session, name, agent) in successors {
        wait_until("only the successor claims the session", || claiming_agent_names(&mut sender, session) == [name]);
        expect_routed(&mut sender, session, agent);
    }
    expect_refused(&mut sender, "shared", "ambiguous");
    [&mut live, &mut rival].into_iter().for_each(Ws::sync_with_ping);

    // The agent that was only busy is still connected. A mere pong gives it its regular claim back.
    busy.send_frame(true, opcode::PONG, b"");
    wait_until("both agents claim the session", || claiming_agent_names(&mut sender, "busy").len() == 2);
    expect_refused(&mut sender, "busy", "ambiguous");
    drop(reader);
    wait_until("the rival has left", || claiming_agent_names(&mut sender, "busy") == ["busy"]);
    expect_routed(&mut sender, "busy", &mut busy);
}

/// Connects clients that have a WebSocket per session to `old` and `new`. Most read nothing until a probe times out.
pub fn expect_stalled_sockets_keep_claims(old: &Relay, new: &Relay) {
    let mut sender = Ws::connect_with_role(new, "consumer", "page");
    let mut claim_and_wait = |relay, name, session| {
        let agent = connect_claimant(relay, name, CONTROL, session);
        wait_until("the session is claimed", || !claiming_agent_names(&mut sender, session).is_empty());
        (session, agent)
    };
    let mut sockets = [
        claim_and_wait(old, "fleet", "first"),
        claim_and_wait(old, "fleet", "second"),
        claim_and_wait(new, "fleet", "third"),
        claim_and_wait(old, "batch", "long"),
        claim_and_wait(old, "pool", "busy"),
    ];
    // A socket that answers its probe shows that a spare connection is no reconnect.
    let (_, mut answering) = claim_and_wait(old, "pool", "answering");
    let _spare = Ws::connect_with_capabilities(old, "emitter", "pool", CONTROL);
    assert_eq!(answering.expect_frame().opcode, opcode::PING);
    answering.sync_with_ping();
    let short = claim_and_wait(new, "batch", "short");
    for relay in [new, old] {
        Ws::connect_with_role(relay, "emitter", "batch").close();
    }
    drop(short);

    // This client loses both of its sockets, and reconnects below. Only the new one declares commands.
    let _lost = ["left", "right"].map(|session| connect_claimant(old, "pair", "{}", session));

    // This client has really reconnected, although it begins with a new session.
    let mut dead = connect_claimant(old, "moved", "{}", "continued");
    dead.send_text(event("waiting", 0).build());
    dead.sync_with_ping();
    let (_, mut successor) = claim_and_wait(new, "moved", "fresh");
    successor.send_text(event("continued", 1).build());
    successor.sync_with_ping();
    wait_until("the session is claimed", || !claiming_agent_names(&mut sender, "right").is_empty());
    let mut waiting = Ws::connect_with_capabilities(new, "emitter", "pair", CONTROL);
    for session in ["left", "right"] {
        await_only_claimant_with_control(&mut sender, session);
        expect_routed(&mut sender, session, &mut waiting);
    }
    for session in ["continued", "waiting"] {
        await_only_claimant_with_control(&mut sender, session);
        expect_routed(&mut sender, session, &mut successor);
    }

    for (session, socket) in &mut sockets {
        expect_routed(&mut sender, session, socket);
    }
}
