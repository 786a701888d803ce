//! Compares `GET /questions` with the pending requests of the SDK's `StateProjection`.
//!
//! The Python SDK's `StateProjection` differs from the relay: it keeps the sessions of different sources apart, and
//! closes a question exactly when a later `attention.resolved` or `attention.timeout` names it in `subject`.

use serde_json::Value;

use super::{python_with_sdk, script_command};
use crate::support::tool::Program;
use crate::support::{EventBuilder, Relay, event, require};

/// Returns the sorted ids of the requests that the SDK holds pending after each event.
fn sdk_pending_after_each_event(relay: &Relay, events: &[String]) -> Vec<Vec<String>> {
    let lines =
        Program::start(script_command(&python_with_sdk(), relay, "projection.py").env("EVENTS", events.join("\n")))
            .read_remaining_lines();
    assert_eq!(lines.len(), events.len());
    lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the sorted ids of the relay's open questions.
fn open_question_ids(relay: &Relay) -> Vec<String> {
    let page = relay.get("/questions").json();
    let items = page["questions"].as_array().unwrap();
    let mut ids = Vec::from_iter(items.iter().map(|item| item["event"]["id"].as_str().unwrap().to_owned()));
    ids.sort();
    ids
}

#[test]
#[ignore = "needs Python"]
fn the_sdks_fixture_gives_the_same_questions_except_after_an_answer_or_the_end_of_a_session() {
    let fixture = require::reference_relay_directory().join("../projection/events.jsonl");
    let lines = Vec::from_iter(std::fs::read_to_string(fixture).unwrap().lines().map(str::to_owned));
    let relay = Relay::start_default();
    // The relay has closed these requests by a rule that the SDK lacks.
    let mut closed_early = Vec::new();
    let mut agreed = 0;
    for (line, mut pending) in lines.iter().zip(sdk_pending_after_each_event(&relay, &lines)) {
        let event: Value = serde_json::from_str(line).unwrap();
        let before = relay.get("/questions").json()["questions"].take();
        let requests = before.as_array().unwrap().iter().map(|item| &item["event"]);
        let is_closed_early = |request: &&Value| match event["type"].as_str().unwrap() {
            "attention.answered" => request["id"] == event["subject"],
            "session.ended" => request["session"] == event["session"],
            _ => false,
        };
        closed_early.extend(requests.filter(is_closed_early).map(|request| request["id"].as_str().unwrap().to_owned()));
        // A command cannot be posted, and the SDK ignores it.
        if event["type"] != "control.pause" {
            relay.publish(&[line]);
        }
        pending.retain(|id| !closed_early.contains(id));
        assert_eq!(open_question_ids(&relay), pending, "after {line}");
        agreed += pending.len();
    }
    assert_eq!((agreed, closed_early.len()), (4, 2), "the fixture has open questions and both differences");
}

fn request_event(id: &str, seq: u64) -> EventBuilder {
    event("s", seq).kind("attention.requested").id(id).data(r#"{"kind":"permission"}"#)
}

/// Returns an event that follows the request `q` and names it in `subject`.
fn event_naming_request(kind: &str) -> EventBuilder {
    event("s", 1).kind(kind).string_field("subject", "q")
}

/// Checks what the SDK and a new relay hold after the same events.
#[track_caller]
fn expect_open_questions(rule: &str, events: &[EventBuilder], in_sdk: &[&str], in_relay: &[&str]) {
    let relay = Relay::start_default();
    let lines = Vec::from_iter(events.iter().map(EventBuilder::build));
    lines.chunks(1).for_each(|line| relay.publish(line));
    assert_eq!(sdk_pending_after_each_event(&relay, &lines).pop().unwrap(), in_sdk, "the SDK: {rule}");
    assert_eq!(open_question_ids(&relay), in_relay, "the relay: {rule}");
}

#[test]
#[ignore = "needs Python"]
fn the_sdk_and_the_relay_list_the_same_open_questions_under_their_common_rules() {
    let asked = request_event("q", 0);
    for kind in ["attention.resolved", "attention.timeout"] {
        expect_open_questions(
            "it closes only its subject",
            &[asked.clone(), event_naming_request(kind), request_event("r", 2)],
            &["r"],
            &["r"],
        );
        expect_open_questions(
            "a repeated request stays closed",
            &[asked.clone(), event_naming_request(kind), asked.clone()],
            &[],
            &[],
        );
    }
    let unrelated = [
        asked.clone(),
        asked.clone(),
        event_naming_request("attention.resolved").string_field("session", "other"),
        event_naming_request("tool.completed"),
        event("s", 2).kind("run.finished").string_field("run", "other"),
    ];
    expect_open_questions("other events leave it open", &unrelated, &["q"], &["q"]);
}

#[test]
#[ignore = "needs Python"]
fn some_events_close_a_question_in_the_relay_but_not_in_the_sdk() {
    let asked = request_event("q", 0).string_field("run", "r");
    let end_of_run = |kind| event("s", 1).kind(kind).string_field("run", "r");
    for (rule, closing) in [
        ("an answer", event_naming_request("attention.answered")),
        ("a name in cause", event("s", 1).kind("attention.resolved").string_field("cause", "q")),
        ("an event of another source", event_naming_request("attention.resolved").source("urn:test:other")),
        ("a finished run", end_of_run("run.finished")),
        ("a failed run", end_of_run("run.failed")),
        ("a cancelled run", end_of_run("run.cancelled")),
        ("the end of the session", event("s", 1).kind("session.ended")),
        ("a higher epoch", event("s", 0).kind("progress.step").epoch(1)),
    ] {
        expect_open_questions(rule, &[asked.clone(), closing], &["q"], &[]);
    }
    expect_open_questions(
        "an end that arrives first",
        &[event_naming_request("attention.resolved"), asked.clone()],
        &["q"],
        &[],
    );
    expect_open_questions(
        "a deadline",
        &[asked.data(r#"{"kind":"input","expires_at":"2020-01-01T00:00:00Z"}"#)],
        &["q"],
        &[],
    );
}

#[test]
#[ignore = "needs Python"]
fn some_questions_are_listed_by_the_relay_but_not_by_the_sdk() {
    let asked = request_event("q", 0);
    let terminal = r#"{"respond_via":["oob"]}"#;
    let timeout = event_naming_request("attention.timeout").agent("claude-code");
    for moving in [timeout.clone(), event_naming_request("attention.resolved").data(terminal)] {
        expect_open_questions("it has moved to the terminal", &[asked.clone(), moving], &[], &["q"]);
    }
    let announced = [asked.clone(), timeout, request_event("prompt", 2).data(terminal)];
    expect_open_questions("an announced prompt is the same question", &announced, &["prompt"], &["q"]);
    let reused = [asked.clone(), asked.string_field("session", "other")];
    expect_open_questions("an id is a duplicate only within its session", &reused, &["q"], &["q", "q"]);
}
