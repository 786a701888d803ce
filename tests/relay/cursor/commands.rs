//! A command during a catch-up. The cluster's tests run this check too.

use serde_json::Value;

use crate::support::{Relay, Ws, command_event, event};

/// Stalls an agent and an observer on `relay`, which both follow a cursor, while `source` receives a burst and a
/// command. Checks that each gets every event and the command once.
pub(super) fn check_command_during_catch_up(relay: &Relay, source: &Relay) {
    let mut agent =
        Ws::connect_with_small_buffer(relay, "both", "coder", r#"{"control":{"accepts":["control.cancel"]}}"#);
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    let mut observer = Ws::connect_with_small_buffer(relay, "consumer", "dashboard", "{}");
    agent.subscribe("all", r#""cursor":"now""#);
    observer.subscribe("all", r#""cursor":"now""#);
    let padding = "x".repeat(20_000);
    let mut sent = Vec::new();
    let publish = |sent: &mut Vec<String>| {
        let seq = sent.len() as u64 + 1;
        let events = ["s", "t", "u", "v"].map(|session| event(session, seq).string_field("pad", &padding).build());
        source.publish(&events);
        sent.extend(events);
    };
    while relay.metric_sum("replays", "") < 2 {
        assert!(sent.len() < 4000, "the consumers do not fall behind");
        publish(&mut sent);
    }
    (0..10).for_each(|_| publish(&mut sent));
    let mut sender = Ws::connect_with_role(source, "consumer", "controller");
    let cancel = command_event("control.cancel", "s").build();
    sender.send_text(&cancel);
    sender.sync_with_ping();
    sent.push(cancel.clone());
    publish(&mut sent);

    let read = |client: &mut Ws| -> Vec<String> {
        let messages = std::iter::repeat_with(|| client.read_text());
        messages.filter(|message| !message.starts_with(r#"{"type":"cursor""#)).take(sent.len()).collect()
    };
    assert!(group_by_session(read(&mut observer)) == group_by_session(sent.clone()), "the observer's events differ");
    // The agent gets its command at once, ahead of the events that wait.
    let mut received = read(&mut agent);
    received.remove(received.iter().position(|message| *message == cancel).expect("the command arrives"));
    sent.retain(|message| *message != cancel);
    assert!(group_by_session(received) == group_by_session(sent), "the agent's events differ");
}

/// Groups events by session, and keeps their order within each.
fn group_by_session(mut events: Vec<String>) -> Vec<String> {
    events.sort_by_cached_key(|event| event.parse::<Value>().unwrap()["session"].to_string());
    events
}
