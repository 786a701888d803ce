//! Runs the protocol's public conformance data against a relay.
//!
//! Golden events must pass byte for byte over every binding. Invalid envelopes are rejected, but payloads are not
//! validated. Filters and capture ceilings must give the listed results.

use crate::support::*;
use serde_json::{Value, json};

/// Reads a file of the conformance data.
#[track_caller]
fn read_conformance_file(name: &str) -> String {
    require::test_data_text(&format!("aep/{name}"))
}

fn conformance_cases(file: &Value, list: &str) -> Vec<Value> {
    file[list].as_array().expect("a list of cases").clone()
}

fn is_command(event: &str) -> bool {
    let event: Value = serde_json::from_str(event).unwrap();
    let kind = event["type"].as_str().unwrap();
    ["control.attention.respond", "control.cancel", "control.pause", "control.resume"].contains(&kind)
}

fn start_with_token() -> Relay {
    Relay::start(|options| {
        options.env("AEP_VALIDATE", "strict");
        options.token("sesame");
    })
}

/// Connects an agent that accepts every registered command type.
fn connect_agent(relay: &Relay) -> Ws {
    let accepts = r#"["control.attention.respond","control.cancel","control.pause","control.resume"]"#;
    Ws::connect_with_capabilities(relay, "both", "conformance", &format!(r#"{{"control":{{"accepts":{accepts}}}}}"#))
}

fn sorted_lines(mut lines: Vec<String>) -> Vec<String> {
    lines.sort();
    lines
}

#[test]
#[ignore = "needs test data"]
fn golden_events_pass_byte_for_byte() {
    let golden = read_conformance_file("golden.jsonl");
    let lines: Vec<&str> = golden.lines().filter(|line| !line.is_empty()).collect();
    assert!(lines.len() > 50);
    for by_post in [true, false] {
        let relay = start_with_token();
        let mut stream = Sse::open(&relay, "/stream");
        let mut observer = Ws::connect_consumer(&relay, "{}");
        let mut party = connect_agent(&relay);
        let sent: Vec<&str> = lines.iter().copied().filter(|line| !by_post || !is_command(line)).collect();
        for line in &sent {
            if by_post {
                relay.post_event(line).expect_status_and_body(202, r#"{"accepted":1}"#);
            } else {
                party.send_text(line);
            }
        }
        let owned = |lines: &[&str]| sorted_lines(lines.iter().map(|line| (*line).to_owned()).collect());
        assert_eq!(sorted_lines(sent.iter().map(|_| stream.next_event()).collect()), owned(&sent), "on a stream");
        assert_eq!(sorted_lines(sent.iter().map(|_| observer.read_text()).collect()), owned(&sent), "on a WebSocket");
        let commands: Vec<&str> = sent.iter().copied().filter(|line| is_command(line)).collect();
        for command in commands {
            assert_eq!(party.read_text(), command, "the claimant gets the command");
        }
        party.sync_with_ping();
        let kept: Vec<&str> = sent.iter().copied().filter(|line| !line.contains(r#""type":"agent."#)).collect();
        let replayed: Vec<String> = Sse::replay(&relay, &[]).iter().map(|message| message.data().to_owned()).collect();
        assert_eq!(
            sorted_lines(replayed),
            sorted_lines([preloaded_history::preloaded_events(), owned(&kept)].concat()),
            "in a replay"
        );
    }
}

#[test]
#[ignore = "needs test data"]
fn golden_events_pass_as_one_batch() {
    let golden = read_conformance_file("golden.jsonl");
    let relay = Relay::start_with_strict_validation();
    let lines: Vec<&str> = golden.lines().filter(|line| !line.is_empty() && !is_command(line)).collect();
    relay.publish(&lines);
    relay.post_ndjson(&golden).expect_error(403, "control-requires-duplex");
}

#[test]
#[ignore = "needs test data"]
fn invalid_envelopes_are_rejected_and_payloads_are_not_validated() {
    let text = read_conformance_file("invalid.json");
    let relay = Relay::start_with_strict_validation();
    let mut socket = Ws::connect_with_role(&relay, "both", "conformance");
    for case in conformance_cases(&serde_json::from_str(&text).unwrap(), "cases") {
        let (Some(rule), false) = (case["rule"].as_str(), case["event"].is_null()) else { continue };
        let event = case["event"].to_string();
        let of_the_envelope =
            ["AEP-0001", "AEP-0004 §2.2", "AEP-0002 §3"].iter().any(|prefix| rule.starts_with(prefix));
        let response = relay.post_event(&event);
        if of_the_envelope {
            assert_eq!(response.status, 400, "{}", case["name"]);
            response.expect_error(400, "invalid-event");
            // A `type` without a dot makes it a frame on a WebSocket, and an unknown frame is ignored.
            if case["event"]["type"].as_str().is_some_and(|kind| kind.contains('.')) {
                socket.send_text(&event);
                socket.expect_error("invalid-event");
            }
        } else {
            assert_eq!(response.status, 202, "{}: {response:?}", case["name"]);
        }
    }
}

/// Adds the required envelope attributes that a test case omits.
fn with_required_attributes(event: &Value) -> String {
    let kind = event["type"].as_str().unwrap();
    let mut builder = agent_event(kind);
    if !kind.starts_with("agent.") {
        builder = builder.string_field("session", "s0").json_field("seq", "0");
    }
    for (name, value) in event.as_object().unwrap() {
        builder = builder.json_field(name, &value.to_string());
    }
    builder.build()
}

#[test]
#[ignore = "needs test data"]
fn filters_match_as_in_the_conformance_cases() {
    let text = read_conformance_file("attr-match.json");
    let file: Value = serde_json::from_str(&text).unwrap();
    for case in conformance_cases(&file, "match") {
        let relay = Relay::start_with_strict_validation();
        let filter = case["filter"].to_string();
        let mut socket = Ws::connect_with_role(&relay, "consumer", "conformance");
        socket.subscribe("case", &format!(r#""filter":{filter}"#));
        socket.subscribe("marker", r#""filter":{"id":"marker"}"#);
        let event = with_required_attributes(&case["event"]);
        let session: Value = serde_json::from_str(&event).unwrap();
        let session = session["session"].as_str().unwrap_or("elsewhere").to_owned();
        relay.publish(&[&event]);
        let marker = crate::support::event(&session, 9).id("marker").build();
        if case["match"] == true {
            assert_eq!(socket.read_text(), event, "{}", case["name"]);
        }
        relay.publish(&[&marker]);
        assert_eq!(socket.read_text(), marker, "{}", case["name"]);
    }
    let relay = Relay::start_with_strict_validation();
    for case in conformance_cases(&file, "invalid") {
        let target = path_with_query("/stream", &[("filter", &case["filter"].to_string())]);
        relay.get(&target).expect_error(400, "invalid-filter");
    }
}

#[test]
#[ignore = "needs test data"]
fn events_are_lowered_as_in_the_conformance_cases() {
    let text = read_conformance_file("downlevel.json");
    for case in conformance_cases(&serde_json::from_str(&text).unwrap(), "cases") {
        let relay = start_with_token();
        let event = case["event"].to_string();
        let id = &case["event"]["id"];
        let ceiling = case["ceiling"].as_str().unwrap();
        let filter = json!({ "id": id }).to_string();
        let mut stream = Sse::subscribe(&relay, &[("filter", &filter), ("capture", ceiling)]);
        if is_command(&event) {
            let mut party = connect_agent(&relay);
            party.send_text(crate::support::event(case["event"]["session"].as_str().unwrap(), 0).build());
            party.send_text(&event);
            assert_eq!(party.read_text(), event);
        } else {
            relay.post_event(&event).expect_status_and_body(202, r#"{"accepted":1}"#);
        }
        let delivered: Value = serde_json::from_str(&stream.next_event()).unwrap();
        let mut expected = case["event"].clone();
        expected["capture"] = case["expect_capture"].clone();
        expected["data"] = case["expect_data"].clone();
        if expected["data"].is_null() {
            expected.as_object_mut().unwrap().remove("data");
        }
        assert_eq!(delivered, expected, "{}", case["name"]);
    }
}

/// Builds JSON that has `leaf` at `path` (such as `a.b` or `a[].b`), and a sibling `kept` at every level.
fn nested_json_for_path(path: &str, leaf: Option<&str>) -> String {
    let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
    match (first.strip_suffix("[]"), rest) {
        (Some(name), Some(rest)) => format!(r#"{{"kept":1,"{name}":[{},{0}]}}"#, nested_json_for_path(rest, leaf)),
        (None, Some(rest)) => format!(r#"{{"kept":1,"{first}":{}}}"#, nested_json_for_path(rest, leaf)),
        (_, None) => {
            leaf.map_or_else(|| r#"{"kept":1}"#.to_owned(), |leaf| format!(r#"{{"kept":1,"{first}":{leaf}}}"#))
        }
    }
}

#[test]
#[ignore = "needs test data"]
fn metadata_ceiling_removes_every_annotated_field() {
    let text = read_conformance_file("capture-levels.json");
    let file: Value = serde_json::from_str(&text).unwrap();
    let relay = start_with_token();
    let mut party = connect_agent(&relay);
    party.send_text(event("s", 1).build());
    let filter = r#"{"subject":"lowered"}"#;
    let mut stream = Sse::subscribe(&relay, &[("filter", filter), ("capture", "metadata")]);
    let mut checked = 0;
    for (kind, fields) in file["types"].as_object().unwrap() {
        for path in fields.as_object().unwrap().keys() {
            for leaf in ["\"secret\"", "{\"deep\":[\"secret\"]}", "0"] {
                let base = agent_event(kind).string_field("subject", "lowered");
                let base = match kind {
                    kind if kind.starts_with("agent.") => base,
                    kind if is_command(&base.build()) || kind == "attention.routed" => {
                        base.string_field("session", "s")
                    }
                    _ => base.string_field("session", "s").json_field("seq", "2"),
                };
                let sent = base.clone().capture("redacted").data(&nested_json_for_path(path, Some(leaf))).build();
                party.send_text(&sent);
                if is_command(&sent) {
                    assert_eq!(party.read_text(), sent);
                }
                let expected = base.capture("metadata").data(&nested_json_for_path(path, None)).build();
                assert_eq!(stream.next_event(), expected, "{kind} {path}");
                checked += 1;
            }
        }
    }
    assert!(checked > 60, "{checked} fields");
}
