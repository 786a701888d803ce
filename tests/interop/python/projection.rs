//! Compares `GET /questions` with the pending requests of the SDK's `StateProjection`.

use serde_json::Value;

use super::{interpreter, script};
use crate::support::{EventBuilder, Relay, event, require};
use crate::tool::Program;

/// Returns the sorted ids of the requests that the SDK holds pending after each event.
fn pending_after_each(relay: &Relay, events: &[String]) -> Vec<Vec<String>> {
    let lines = Program::start(script(&interpreter(), relay, "projection.py").env("EVENTS", events.join("\n"))).rest();
    assert_eq!(lines.len(), events.len());
    lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the sorted ids of the relay's open questions.
fn listed(relay: &Relay) -> Vec<String> {
    let page = relay.get("/questions").json();
    let items = page["questions"].as_array().unwrap();
    let mut ids = Vec::from_iter(items.iter().map(|item| item["event"]["id"].as_str().unwrap().to_owned()));
    ids.sort();
    ids
}

#[test]
#[ignore = "needs Python and the reference relay"]
fn the_sdks_fixture_gives_the_same_questions_except_after_an_answer_or_the_end_of_a_session() {
    let fixture = require::reference_relay().join("../projection/events.jsonl");
    let lines = Vec::from_iter(std::fs::read_to_string(fixture).unwrap().lines().map(str::to_owned));
    let relay = Relay::plain();
    // The relay has closed these requests by a rule that the SDK lacks.
    let mut closed_early = Vec::new();
    let mut agreed = 0;
    for (line, mut pending) in lines.iter().zip(pending_after_each(&relay, &lines)) {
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
        assert_eq!(listed(&relay), pending, "after {line}");
        agreed += pending.len();
    }
    assert_eq!((agreed, closed_early.len()), (4, 2), "the fixture has open questions and both differences");
}

fn request(id: &str, seq: u64) -> EventBuilder {
    event("s", seq).kind("attention.requested").id(id).data(r#"{"kind":"permission"}"#)
}

/// Returns an event that follows the request `q` and names it in `subject`.
fn naming(kind: &str) -> EventBuilder {
    event("s", 1).kind(kind).text("subject", "q")
}

/// Checks what the SDK and a new relay hold after the same events.
#[track_caller]
fn expect(rule: &str, events: &[EventBuilder], in_sdk: &[&str], in_relay: &[&str]) {
    let relay = Relay::plain();
    let lines = Vec::from_iter(events.iter().map(EventBuilder::build));
    lines.chunks(1).for_each(|line| relay.publish(line));
    assert_eq!(pending_after_each(&relay, &lines).pop().unwrap(), in_sdk, "the SDK: {rule}");
    assert_eq!(listed(&relay), in_relay, "the relay: {rule}");
}

#[test]
#[ignore = "needs Python"]
fn the_sdk_and_the_relay_agree_on_their_common_rules() {
    let asked = request("q", 0);
    for kind in ["attention.resolved", "attention.timeout"] {
        expect("it closes only its subject", &[asked.clone(), naming(kind), request("r", 2)], &["r"], &["r"]);
        expect("a repeated request stays closed", &[asked.clone(), naming(kind), asked.clone()], &[], &[]);
    }
    let unrelated = [
        asked.clone(),
        asked.clone(),
        naming("attention.resolved").text("session", "other"),
        naming("tool.completed"),
        event("s", 2).kind("run.finished").text("run", "other"),
    ];
    expect("other events leave it open", &unrelated, &["q"], &["q"]);
}

#[test]
#[ignore = "needs Python"]
fn only_the_relay_closes_a_question_by_these_rules() {
    let asked = request("q", 0).text("run", "r");
    let end_of_run = |kind| event("s", 1).kind(kind).text("run", "r");
    for (rule, closing) in [
        ("an answer", naming("attention.answered")),
        ("a name in cause", event("s", 1).kind("attention.resolved").text("cause", "q")),
        ("an event of another source", naming("attention.resolved").source("urn:test:other")),
        ("a finished run", end_of_run("run.finished")),
        ("a failed run", end_of_run("run.failed")),
        ("a cancelled run", end_of_run("run.cancelled")),
        ("the end of the session", event("s", 1).kind("session.ended")),
        ("a higher epoch", event("s", 0).kind("progress.step").epoch(1)),
    ] {
        expect(rule, &[asked.clone(), closing], &["q"], &[]);
    }
    expect("an end that arrives first", &[naming("attention.resolved"), asked.clone()], &["q"], &[]);
    expect("a deadline", &[asked.data(r#"{"kind":"input","expires_at":"2020-01-01T00:00:00Z"}"#)], &["q"], &[]);
}

#[test]
#[ignore = "needs Python"]
fn only_the_relay_lists_a_question_by_these_rules() {
    let asked = request("q", 0);
    let terminal = r#"{"respond_via":["oob"]}"#;
    let timeout = naming("attention.timeout").agent("claude-code");
    for moving in [timeout.clone(), naming("attention.resolved").data(terminal)] {
        expect("it has moved to the terminal", &[asked.clone(), moving], &[], &["q"]);
    }
    let announced = [asked.clone(), timeout, request("prompt", 2).data(terminal)];
    expect("an announced prompt is the same question", &announced, &["prompt"], &["q"]);
    let reused = [asked.clone(), asked.text("session", "other")];
    expect("an id is a duplicate only within its session", &reused, &["q"], &["q", "q"]);
}
