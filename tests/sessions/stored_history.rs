//! Retries, replays and resumes of events that were evicted from memory but are still stored (protocol §3 to §5).

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::harness::{Server, Stream, StreamMessage, new_event, new_task_event, task_with_retry_policy};

fn start_with_two_event_buffer() -> Server {
    Server::start(|options| {
        options.env("AEP_BUFFER", 2).env("AEP_CORES", 1);
    })
}

fn event_ids(events: &[Value]) -> BTreeSet<String> {
    events.iter().map(|event| event["id"].as_str().unwrap().to_owned()).collect()
}

/// Reads until each of `events` has had a message of type `kind`. `named` extracts the event's id from such a message.
#[track_caller]
fn expect_message_for_each_event(stream: &mut Stream, kind: &str, events: &[Value], named: impl Fn(&Value) -> Value) {
    let mut missing = event_ids(events);
    while !missing.is_empty() {
        let StreamMessage::Event { data, .. } = stream.expect_message() else { continue };
        let received: Value = serde_json::from_str(&data).unwrap();
        if received["type"] == kind {
            missing.remove(named(&received).as_str().unwrap_or_default());
        }
    }
}

#[test]
fn deliveries_complete_after_their_events_are_evicted_from_memory() {
    let server = start_with_two_event_buffer();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": "task.*", "delivery_mode": "at_least_once"}));
    let tasks: Vec<Value> = (0..20)
        .map(|_| task_with_retry_policy(json!({"max_attempts": 2, "ack_timeout_ms": 40, "backoff_ms": 10})))
        .collect();
    server.post_expecting_accepted("s", &tasks);
    // Evict more events while the relay reads from the store.
    for _ in 0..10 {
        server.post_expecting_accepted("s", &[new_event("tool.call.started", json!({}))]);
    }
    expect_message_for_each_event(&mut stream, "event.dead_lettered", &tasks, |received| {
        received["payload"]["original_event_id"].clone()
    });
}

#[test]
fn replay_and_resume_read_the_whole_stored_log() {
    let mut server = start_with_two_event_buffer();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": "task.*", "delivery_mode": "replayable"}));
    let tasks: Vec<Value> = (0..50).map(|_| new_task_event()).collect();
    server.post_expecting_accepted("s", &tasks);
    stream.expect_events(&tasks[..1]);
    let first = tasks[0]["id"].as_str().unwrap();
    let mut resumed = Stream::resume(&server, "s", first);
    for task in &tasks[1..] {
        assert_eq!(resumed.next_event_in_log_order()["id"], task["id"]);
    }

    // A restart leaves a gap in the sequence numbers between recovered events and new ones.
    server.crash_and_restart();
    let mut resumed = Stream::resume(&server, "s", first);
    for task in &tasks[1..] {
        assert_eq!(resumed.next_event_in_log_order()["id"], task["id"]);
    }
    assert_eq!(resumed.next_event_in_log_order()["type"], "session.ready");
    let cursor = server.request("GET", "/aep/api/subscriptions", &[], b"").json();
    assert_eq!(cursor["subscriptions"][0]["pending"], 50);
}
