//! Session claims, command routing, and the errors that a command's sender receives (protocol §6, §7).

use crate::support::operator_view::await_log_line;
use crate::support::*;
use serde_json::{Value, json};

/// The capabilities that the test agents declare. `control.pause` is not among the accepted commands.
const CAPABILITIES: &str = r#"{"control":{"accepts":["control.cancel","control.attention.respond","x.acme.control.stop"],"note":[1.50]},"emits":["tool.*",{"x":null}]}"#;

fn start_with_token() -> Relay {
    Relay::start(|options| {
        options.token("sesame");
    })
}

/// Connects an agent, and waits until its claim on `session` is in effect.
#[track_caller]
fn connect_claimant(relay: &Relay, role: &str, name: &str, session: &str) -> Ws {
    let mut socket = Ws::connect_with_capabilities(relay, role, name, CAPABILITIES);
    claim_session(relay, &mut socket, session);
    socket
}

#[track_caller]
fn claim_session(relay: &Relay, socket: &mut Ws, session: &str) {
    send_and_await_delivery(relay, socket, &event(session, 1).string_field("session", session).build());
}

/// Sends an event and waits until a consumer receives it, which proves that the session's owner has processed it.
#[track_caller]
fn send_and_await_delivery(relay: &Relay, socket: &mut Ws, text: &str) {
    let id = serde_json::from_str::<Value>(text).unwrap()["id"].clone();
    let mut witness = Sse::subscribe(relay, &[("filter", &json!({ "id": id }).to_string())]);
    socket.send_text(text);
    witness.expect_events(&[text]);
}

/// Sends a command, and asserts that it is rejected with `code`.
#[track_caller]
fn expect_refused(sender: &mut Ws, command: &EventBuilder, code: &str) {
    let text = command.build();
    sender.send_text(&text);
    let error = sender.expect_error(code);
    assert_eq!(error["cause"], serde_json::from_str::<Value>(&text).unwrap()["id"], "{error}");
    assert_eq!(error.as_object().unwrap().len(), 4, "type, cause, code and detail: {error}");
}

#[test]
fn without_a_token_control_is_refused() {
    let relay = Relay::start_default();
    let mut target = connect_claimant(&relay, "emitter", "coder", "s");
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    expect_refused(&mut sender, &command_event("control.cancel", "s"), "unauthorized");
    expect_refused(&mut sender, &command_event("control.cancel", "nobody"), "unauthorized");
    expect_refused(&mut target, &command_event("control.cancel", "s"), "unauthorized");
    sender.send_text(command_event("control.cancel", "s").json_field("seq", "1").build());
    sender.expect_error("invalid-event");
    target.sync_with_ping();
    assert_eq!(Sse::replay(&relay, &[]).len(), 1, "nothing but the claimant's event is in the history");
}

#[test]
fn a_command_reaches_its_claimant_the_observers_and_the_history() {
    let relay = start_with_token();
    let mut stream = Sse::subscribe(&relay, &[("filter", r#"{"session":"s"}"#)]);
    let mut observer = Ws::connect_consumer(&relay, r#"{"type":"control.*"}"#);
    let mut target = connect_claimant(&relay, "both", "coder", "s");
    stream.next_event();
    target.subscribe("one", r#""filter":{"type":"control.*"},"capture":"none""#);
    target.subscribe("two", "");
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    sender.subscribe("mine", r#""filter":{"session":"s"}"#);
    for sent in [
        command_event("control.cancel", "s").capture("full").data(r#"{"reason":"because","scope":"run"}"#),
        command_event("control.attention.respond", "s").data(r#"{"answer":{"text":"é","n":1e400}}"#),
        command_event("x.acme.control.stop", "s"),
    ] {
        // Whitespace must reach the target unchanged.
        let text = sent.build_with_separators(": ", ", ");
        sender.send_text(&text);
        assert_eq!(target.read_text(), text, "one copy, at full level");
        assert_eq!(sender.read_text(), text);
        assert_eq!(stream.next_event(), text);
        if !text.contains("x.acme") {
            assert_eq!(observer.read_text(), text);
        }
    }
    target.sync_with_ping();
    let replayed = Sse::replay(&relay, &[("from", r#"[{"session":"s","seq":1}]"#)]);
    let kinds: Vec<&str> = replayed
        .iter()
        .map(|message| match message {
            Message::Event { id: None, kind, .. } => kind.as_str(),
            other => panic!("a command has no position: {other:?}"),
        })
        .collect();
    assert_eq!(kinds, ["control.cancel", "control.attention.respond", "x.acme.control.stop"]);
}

#[test]
fn a_client_can_send_a_command_to_a_session_that_it_claims() {
    let relay = start_with_token();
    let mut both = connect_claimant(&relay, "both", "coder", "s");
    both.subscribe("all", "");
    let text = command_event("control.cancel", "s").build();
    both.send_text(&text);
    assert_eq!(both.read_text(), text);
    both.sync_with_ping();
}

#[test]
fn without_an_auth_section_commands_are_not_logged() {
    let mut relay = start_with_token();
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    expect_refused(&mut sender, &command_event("control.cancel", "s"), "no-route");
    drop(sender);

    relay.terminate();
    await_log_line(&relay, &["exiting"]);
    assert!(!relay.stderr().contains("command received"));
}

#[test]
fn every_role_may_send_commands() {
    let relay = start_with_token();
    let mut target = connect_claimant(&relay, "emitter", "coder", "s");
    for role in ["consumer", "both", "emitter"] {
        let mut sender = Ws::connect_with_role(&relay, role, "controller");
        let text = command_event("control.cancel", "s").build();
        sender.send_text(&text);
        assert_eq!(target.read_text(), text, "{role}");
        sender.sync_with_ping();
    }
}

#[test]
fn a_session_without_a_live_claimant_has_no_route() {
    let relay = start_with_token();
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let cancel = || command_event("control.cancel", "s");
    expect_refused(&mut sender, &cancel(), "no-route");

    relay.publish(&[event("s", 1).build()]);
    expect_refused(&mut sender, &cancel(), "no-route"); // POST claims nothing
    let mut consumer = Ws::connect_with_role(&relay, "consumer", "watcher");
    send_and_await_delivery(&relay, &mut consumer, &event("s", 2).build());
    expect_refused(&mut sender, &cancel(), "no-route"); // a consumer claims nothing
    let mut emitter = Ws::connect_with_capabilities(&relay, "emitter", "coder", CAPABILITIES);
    send_and_await_delivery(&relay, &mut emitter, &event_without_seq("attention.routed", "s").build());
    send_and_await_delivery(&relay, &mut emitter, &agent_event("agent.presence").build());
    send_and_await_delivery(&relay, &mut emitter, &event("s", 3).kind("session.ended").build());
    send_and_await_delivery(&relay, &mut emitter, &event("other", 3).build());
    emitter.send_text(event("s", 3).json_field("severity", "null").build());
    emitter.expect_error("invalid-event");
    expect_refused(&mut sender, &cancel(), "no-route"); // nor does any of these
    send_and_await_delivery(&relay, &mut emitter, &event("s", 4).build());
    let text = cancel().build();
    sender.send_text(&text);
    emitter.expect_messages(&[&text]);
    let history = Sse::replay(&relay, &[("filter", r#"{"type":"control.*"}"#)]);
    assert_eq!(history.len(), 1, "what had no route is in no history");
}

#[test]
fn duplicate_event_also_claims_its_session() {
    let relay = start_with_token();
    let text = event("s", 1).build();
    relay.publish(&[&text]);
    let mut emitter = Ws::connect_with_capabilities(&relay, "emitter", "coder", CAPABILITIES);
    send_and_await_delivery(&relay, &mut emitter, &text);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let cancel = command_event("control.cancel", "s").build();
    sender.send_text(&cancel);
    emitter.expect_messages(&[&cancel]);
}

#[test]
fn a_claim_ends_with_its_session_or_its_connection() {
    let relay = start_with_token();
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let mut target = connect_claimant(&relay, "emitter", "coder", "s");
    relay.publish(&[event("s", 7).kind("session.ended").build()]);
    let cancel = command_event("control.cancel", "s").build();
    sender.send_text(&cancel);
    target.expect_messages(&[&cancel]); // POST ends no claim
    let mut other = Ws::connect_with_capabilities(&relay, "emitter", "other", CAPABILITIES);
    send_and_await_delivery(&relay, &mut other, &event("s", 8).kind("session.ended").build());
    sender.send_text(&cancel);
    target.expect_messages(&[&cancel]); // nor does another connection
    send_and_await_delivery(&relay, &mut target, &event("s", 9).kind("session.ended").build());
    expect_refused(&mut sender, &command_event("control.cancel", "s"), "no-route");
    claim_session(&relay, &mut target, "s");
    sender.send_text(&cancel);
    target.expect_messages(&[&cancel]); // a new event claims the session again
    target.close();
    wait_until("the claim ends with its connection", || {
        sender.send_text(command_event("control.cancel", "s").build());
        sender.read_json()["code"] == "no-route"
    });
}

#[test]
fn a_command_to_a_session_with_two_claimants_is_ambiguous_until_one_disconnects() {
    let relay = start_with_token();
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let mut first = connect_claimant(&relay, "emitter", "coder", "s");
    let mut second = connect_claimant(&relay, "emitter", "coder", "s"); // the same identity, but a second claimant
    expect_refused(&mut sender, &command_event("control.cancel", "s"), "ambiguous");
    expect_refused(&mut sender, &command_event("control.pause", "s"), "ambiguous"); // wins over `unsupported`
    for socket in [&mut first, &mut second] {
        socket.sync_with_ping();
    }
    send_and_await_delivery(&relay, &mut second, &event("s", 2).kind("session.ended").build());
    let cancel = command_event("control.cancel", "s").build();
    sender.send_text(&cancel);
    first.expect_messages(&[&cancel]);
    second.sync_with_ping();
    first.close();
    claim_session(&relay, &mut second, "s");
    let mut answered = Vec::new();
    wait_until("the first claim ends with its connection", || {
        let cancel = command_event("control.cancel", "s");
        sender.send_text(cancel.build());
        // The command is rejected while both claims exist. If the pong arrives first, it was accepted.
        sender.send_text(r#"{"type":"ping","t":1}"#);
        let answer = sender.read_json();
        if answer["code"] == "ambiguous" {
            sender.read_json();
            return false;
        }
        assert_eq!(answer["type"], "pong", "{answer}");
        answered.push(cancel.build());
        true
    });
    second.expect_messages(&answered);
}

#[test]
fn command_that_the_claimant_does_not_accept_is_unsupported() {
    let relay = start_with_token();
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let mut target = connect_claimant(&relay, "emitter", "coder", "s");
    for kind in ["control.pause", "control.resume", "x.acme.control.start", "x.acme.control.stop.now"] {
        expect_refused(&mut sender, &command_event(kind, "s"), "unsupported");
    }
    target.sync_with_ping();
    for (name, capabilities) in [
        ("empty", r#"{"control":{"accepts":[]}}"#),
        ("object", r#"{"control":{"accepts":{"control.cancel":true}}}"#),
        ("glob", r#"{"control":{"accepts":["control.*"]}}"#),
    ] {
        let mut target = Ws::connect_with_capabilities(&relay, "emitter", "coder", capabilities);
        claim_session(&relay, &mut target, name);
        expect_refused(&mut sender, &command_event("control.cancel", name), "unsupported");
        target.sync_with_ping();
    }
    assert!(Sse::replay(&relay, &[("filter", r#"{"type":["control.*","x.*"]}"#)]).is_empty());
}

#[test]
fn a_malformed_command_gets_the_invalid_event_error() {
    let relay = start_with_token();
    let mut target = connect_claimant(&relay, "emitter", "coder", "s");
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    for invalid in [
        command_event("control.cancel", "s").json_field("seq", "1"),
        command_event("control.cancel", "s").without_field("session"),
        command_event("control.cancel", "s").without_field("agent"),
        command_event("control.cancel", "s")
            .json_field("data", &format!("{{\"a\":{}1{}}}", "[1,".repeat(3), "]".repeat(3)))
            .string_field("time", ""),
    ] {
        expect_refused(&mut sender, &invalid, "invalid-event");
    }
    let deep = format!(r#"{{"args":{}0{}}}"#, "[".repeat(100_000), "]".repeat(100_000));
    sender.send_text(command_event("control.cancel", "s").data(&deep).build());
    sender.expect_error("invalid-json");
    target.sync_with_ping();
}

#[test]
fn retried_command_is_forwarded_again_but_stored_once() {
    let relay = start_with_token();
    let mut stream = Sse::subscribe(&relay, &[("filter", r#"{"type":"control.*"}"#)]);
    let mut target = connect_claimant(&relay, "emitter", "coder", "s");
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let cancel = command_event("control.cancel", "s").build();
    for _ in 0..3 {
        sender.send_text(&cancel);
        target.expect_messages(&[&cancel]);
        stream.expect_events(&[&cancel]);
    }
    assert_eq!(Sse::replay(&relay, &[("filter", r#"{"type":"control.*"}"#)]).len(), 1);
}

#[test]
fn command_is_always_delivered_before_its_response() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_CORES", 4);
    });
    let mut observers: Vec<Ws> =
        (0..6).map(|_| Ws::connect_consumer(&relay, r#"{"type":["control.cancel","control.accepted"]}"#)).collect();
    let mut streams: Vec<Sse> =
        (0..6).map(|_| Sse::subscribe(&relay, &[("filter", r#"{"type":"control.*"}"#)])).collect();
    let mut senders: Vec<Ws> = (0..4).map(|_| Ws::connect_with_role(&relay, "consumer", "controller")).collect();
    for round in 0..40 {
        let session = format!("s{round}");
        let mut target = connect_claimant(&relay, "both", "coder", &session);
        let cancel = command_event("control.cancel", &session).build();
        senders[round % 4].send_text(&cancel);
        assert_eq!(target.read_text(), cancel);
        let accepted = event(&session, 2).kind("control.accepted").build();
        target.send_text(&accepted);
        for observer in &mut observers {
            observer.expect_messages(&[&cancel, &accepted]);
        }
        for stream in &mut streams {
            stream.expect_events(&[&cancel, &accepted]);
        }
        let history = Sse::replay(&relay, &[("from", &json!([{"session": session, "seq": 1}]).to_string())]);
        assert_eq!(history.iter().map(Message::data).collect::<Vec<_>>(), [cancel, accepted]);
    }
}

#[test]
fn late_duplicate_and_unsolicited_command_responses_are_ordinary_events() {
    let relay = start_with_token();
    let mut target = connect_claimant(&relay, "both", "coder", "s");
    target.subscribe("s", "");
    for (index, kind) in ["control.accepted", "control.rejected", "control.accepted"].into_iter().enumerate() {
        let answer = event("s", 10 + index as u64).kind(kind).string_field("cause", "never asked").build();
        target.send_text(&answer);
        target.send_text(&answer);
        target.expect_messages(&[&answer, &answer]);
    }
    target.sync_with_ping();
}

#[test]
fn oldest_claim_is_dropped_above_the_claim_limit() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_CLAIMS", 2);
    });
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let mut target = connect_claimant(&relay, "emitter", "coder", "a");
    claim_session(&relay, &mut target, "b");
    claim_session(&relay, &mut target, "c");
    wait_until("the oldest claim lapses", || {
        let cancel = command_event("control.cancel", "a").build();
        sender.send_text(&cancel);
        sender.send_text(r#"{"type":"ping","t":1}"#);
        let answer = sender.read_json();
        if answer["type"] == "pong" {
            target.expect_messages(&[&cancel]);
            return false;
        }
        sender.read_json();
        answer["code"] == "no-route"
    });
    for session in ["b", "c"] {
        let cancel = command_event("control.cancel", session).build();
        sender.send_text(&cancel);
        target.expect_messages(&[&cancel]);
    }
}

#[test]
fn claims_survive_session_eviction() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_SESSIONS", 1);
    });
    let mut target = connect_claimant(&relay, "emitter", "coder", "s");
    relay.publish(&[event("other", 1).build()]);
    assert_eq!(relay.healthz_counter("sessions"), 1);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let cancel = command_event("control.cancel", "s").build();
    sender.send_text(&cancel);
    target.expect_messages(&[&cancel]);
}

// ── the roster and the connections ──

/// Returns the roster's entries, sorted by their JSON text.
#[track_caller]
fn fetch_roster(socket: &mut Ws) -> Vec<Value> {
    socket.send_text(r#"{"type":"roster","id":"r 1"}"#);
    let answer = socket.read_json();
    assert_eq!((&answer["type"], &answer["id"]), (&json!("roster"), &json!("r 1")), "{answer}");
    let mut entries = answer["entries"].as_array().expect("entries").clone();
    entries.sort_by_key(Value::to_string);
    entries
}

#[test]
fn roster_lists_every_claim_with_the_details_from_its_hello() {
    let relay = start_with_token();
    let mut asker = Ws::connect_with_role(&relay, "consumer", "watcher");
    assert_eq!(fetch_roster(&mut asker), [] as [Value; 0]);
    let mut coder = connect_claimant(&relay, "emitter", "coder", "b");
    claim_session(&relay, &mut coder, "a");
    let mut bare = Ws::connect(&relay);
    bare.send_text(r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"bare"}}"#);
    bare.read_json();
    claim_session(&relay, &mut bare, "a");
    let control =
        json!({"accepts": ["control.cancel", "control.attention.respond", "x.acme.control.stop"], "note": [1.50]});
    let entry = |session| json!({"session": session, "agent": "coder", "instance": "coder-1", "control": control, "emits": ["tool.*", {"x": null}]});
    let mut expected = vec![entry("a"), entry("b"), json!({"session": "a", "agent": "bare"})];
    expected.sort_by_key(Value::to_string);
    assert_eq!(fetch_roster(&mut asker), expected);
    assert_eq!(fetch_roster(&mut bare), expected, "a connection of both roles may ask");
    asker.send_text(r#"{"type":"roster","id":"verbatim"}"#);
    let text = asker.read_text();
    assert!(text.contains(r#""note":[1.50]"#) && text.contains(r#"["tool.*",{"x":null}]"#), "{text}");

    coder.send_text(r#"{"type":"roster","id":"mine"}"#);
    assert_eq!(coder.expect_error("unauthorized")["id"], "mine");
    for request in [r#"{"type":"roster"}"#, r#"{"type":"roster","id":5}"#, r#"{"type":"roster","id":null}"#] {
        asker.send_text(request);
        assert_eq!(asker.read_json().get("id"), serde_json::from_str::<Value>(request).unwrap().get("id"));
    }
    coder.close();
    wait_until("the claims end with their connection", || fetch_roster(&mut asker).len() == 1);
}

#[test]
fn connections_endpoint_lists_live_websocket_clients() {
    let relay = start_with_token();
    assert_eq!(relay.get("/connections").json()["connections"], json!([]));
    let _stream = Sse::open(&relay, "/stream");
    let mut coder = connect_claimant(&relay, "emitter", "coder", "b");
    claim_session(&relay, &mut coder, "a");
    let mut watcher = Ws::connect(&relay);
    watcher.send_text(r#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#);
    watcher.read_json();
    watcher.subscribe("one", "");
    watcher.subscribe("two", "");
    let mut listed = relay.get("/connections").json()["connections"].as_array().unwrap().clone();
    listed.sort_by_key(|party| party["role"].to_string());
    let [second, first] = &mut listed[..] else { panic!("two parties: {listed:?}") };
    for party in [&mut *first, &mut *second] {
        let since = party.as_object_mut().unwrap().remove("since").expect("since");
        let since = since.as_str().unwrap();
        assert!(since.starts_with("20") && since.contains('T') && since.ends_with('Z'), "RFC 3339: {since}");
        if let Some(sessions) = party["sessions"].as_array_mut() {
            sessions.sort_by_key(Value::to_string);
        }
    }
    assert_eq!(
        *first,
        json!({"role": "emitter", "agent": "coder", "instance": "coder-1", "sessions": ["a", "b"], "subscriptions": 0,
            "identity": {"agent": "coder", "instance": "coder-1"},
            "accepts": ["control.cancel", "control.attention.respond", "x.acme.control.stop"]})
    );
    assert_eq!(
        *second,
        json!({"role": "consumer", "sessions": [], "subscriptions": 2, "identity": null, "accepts": null})
    );
    coder.close();
    watcher.close();
    wait_until("both are gone", || relay.get("/connections").json()["connections"] == json!([]));
}
