//! Messages on a WebSocket: hello, events, subscriptions, pings, and what is ignored (protocol §6).
//!
//! The log reports oversized and invalid messages, each at most once a minute. A message may have up to 33,554,432
//! fragments of any size.
//!
//! A violation of RFC 6455 gets the close code that the RFC specifies.

use crate::support::*;
use serde_json::{Value, json};

fn hello_message(members: &str) -> String {
    format!(r#"{{"type":"hello",{members}}}"#)
}

/// Sends `first` in place of a valid hello. Expects an error with `code` and close code 1008, and returns the error.
#[track_caller]
fn expect_first_message_refused(relay: &Relay, first: &str, code: &str) -> Value {
    let mut socket = Ws::connect(relay);
    socket.send_text(first);
    let error = socket.read_json();
    assert_eq!((&error["type"], &error["code"]), (&json!("error"), &json!(code)), "{first}: {error}");
    assert!(error["detail"].is_string(), "{error}");
    socket.expect_close(1008);
    error
}

// ── hello ──

#[test]
fn hello_response_matches_the_discovery_document() {
    let relay = Relay::start_default();
    let discovery = relay.get("/events").json();
    let mut instances = Vec::new();
    for first in [
        hello_message(
            r#""versions":["0.1"],"role":"emitter","identity":{"agent":"coder","instance":"i","card":"c"},"capabilities":{}"#,
        ),
        hello_message(r#""versions":["9.9","0.1"],"role":"both","identity":{"agent":"coder"}"#),
        hello_message(r#""versions":["0.1"],"role":"consumer""#),
        hello_message(r#""versions":["0.1"],"role":"consumer","identity":null,"capabilities":null"#),
        hello_message(r#""versions":["0.1"],"role":"consumer","identity":{"agent":null,"instance":null,"card":null}"#),
        hello_message(
            r#""versions":["0.1"],"role":"consumer","identity":{},"capabilities":{"control":{"accepts":7},"x":[[[]]]}"#,
        ),
        hello_message(r#""versions":["0.1"],"role":"consumer","capabilities":"none","unknown":1e400"#),
        format!(" {} ", hello_message("\n\"versions\" : [ \"0.1\" ] , \"role\" : \"consumer\"")),
    ] {
        let mut socket = Ws::connect(&relay);
        socket.send_text(&first);
        let answer = socket.read_json();
        let instance = answer["identity"]["instance"].as_str().expect("an instance").to_owned();
        assert_eq!(
            answer,
            json!({
                "type": "hello", "versions": ["0.1"], "role": "both",
                "identity": {"agent": "aep-relay", "instance": instance},
                "capabilities": discovery["capabilities"],
            }),
            "{first}"
        );
        instances.push(instance);
        socket.sync_with_ping();
    }
    assert!(instances.iter().all(|instance| *instance == instances[0] && !instance.is_empty()), "{instances:?}");
}

#[test]
fn first_message_other_than_hello_is_rejected() {
    let relay = Relay::start_default();
    for first in [
        event("s", 1).build().as_str(),
        r#"{"type":"subscribe","id":"s"}"#,
        r#"{"type":"ping","t":1}"#,
        r#"{"type":"Hello","versions":["0.1"],"role":"consumer"}"#,
        r#"{"type":5}"#,
        "{}",
        "[]",
        "5",
        "{",
        "",
        "no json",
    ] {
        expect_first_message_refused(&relay, first, "hello-required");
    }
    assert_eq!(relay.healthz_counter("sessions"), 0);
}

#[test]
fn hello_without_a_common_version_is_rejected_before_other_checks() {
    let relay = Relay::start_default();
    for versions in [r#"["0.2"]"#, "[]", r#"["1.0","0.10",""]"#, r#"["0.1 "]"#] {
        let error = expect_first_message_refused(
            &relay,
            &hello_message(&format!(r#""versions":{versions},"role":"nobody""#)),
            "version-unsupported",
        );
        assert_eq!(error["versions"], json!(["0.1"]));
    }
    for missing in [
        r#""role":"consumer""#,
        r#""versions":null,"role":"consumer""#,
        r#""versions":"0.1","role":"consumer""#,
        r#""versions":[0.1],"role":"consumer""#,
    ] {
        expect_first_message_refused(&relay, &hello_message(missing), "version-unsupported");
    }
}

#[test]
fn hello_is_accepted_without_a_known_role_or_an_agent() {
    let relay = Relay::start_default();
    for members in [
        r#""role":"observer""#,
        r#""role":"Consumer""#,
        r#""role":null"#,
        r#""role":["consumer"]"#,
        r#""identity":{"agent":"coder"}"#,
        r#""role":"emitter""#,
        r#""role":"both","identity":null"#,
        r#""role":"both","identity":{}"#,
        r#""role":"emitter","identity":{"agent":null}"#,
        r#""role":"emitter","identity":{"agent":5}"#,
        r#""role":"emitter","identity":"coder""#,
    ] {
        let mut socket = Ws::connect(&relay);
        socket.send_text(hello_message(&format!(r#""versions":["0.1"],{members}"#)));
        assert_eq!(socket.read_json()["type"], "hello");
    }
}

#[test]
fn an_oversize_hello_is_refused() {
    let relay = Relay::start_default();
    let padded = |length: usize| {
        let bare = hello_message(r#""versions":["0.1"],"role":"consumer","capabilities":"""#);
        bare.replace(r#""""#, &format!(r#""{}""#, "x".repeat(length - bare.len())))
    };
    let mut socket = Ws::connect(&relay);
    socket.send_text(padded(64 * 1024));
    assert_eq!(socket.read_json()["type"], "hello");
    expect_first_message_refused(&relay, &padded(64 * 1024 + 1), "invalid-hello");
}

#[test]
fn connection_without_a_timely_hello_is_rejected() {
    let relay = Relay::start(|options| {
        options.env("AEP_HELLO_TIME", 1);
    });
    let mut silent = Ws::connect(&relay);
    let mut slow = Ws::connect(&relay);
    slow.send_frame(false, opcode::TEXT, b"{");
    slow.send_frame(true, opcode::PING, b"");
    assert_eq!(slow.expect_frame().opcode, opcode::PONG, "a ping is answered, and buys no time");
    for socket in [&mut silent, &mut slow] {
        socket.expect_error("hello-required");
        socket.expect_close(1008);
    }
    let mut in_time = Ws::connect_with_role(&relay, "consumer", "watcher");
    in_time.subscribe("s", "");
    let mut later = Sse::open(&relay, "/stream");
    silent = Ws::connect(&relay);
    silent.expect_error("hello-required");
    let sent = event("s", 1).build();
    relay.publish(&[&sent]);
    in_time.expect_messages(&[&sent]);
    later.expect_events(&[&sent]);
}

#[test]
fn client_may_pipeline_messages_without_waiting_for_responses() {
    // On one core, a query to an owner can complete immediately. On several, its response arrives later.
    for cores in [1, 2, 4] {
        let relay = Relay::start(|options| {
            options.env("AEP_CORES", cores);
        });
        assert_pipelined_messages_are_handled(&relay);
    }
}

#[track_caller]
fn assert_pipelined_messages_are_handled(relay: &Relay) {
    let sent = event("s", 1).build();
    let mut bytes = upgrade_request(relay, &[]);
    for text in [
        &hello_message(r#""versions":["0.1"],"role":"both","identity":{"agent":"coder"}"#),
        r#"{"type":"subscribe","id":"a"}"#,
        r#"{"type":"subscribe","id":"a"}"#,
        "oops",
        r#"{"type":"ping","t":[1]}"#,
        r#"{"type":"unsubscribe","id":"a"}"#,
        &sent,
        r#"{"type":"roster","id":"r"}"#,
        r#"{"type":"ping","t":2}"#,
    ] {
        bytes.extend(frame_bytes(true, opcode::TEXT, text.as_bytes()));
    }
    let mut http = Http::connect(relay);
    http.send(bytes);
    let mut socket = Ws::from_pending_upgrade(http);
    let types: Vec<String> = (0..8).map(|_| socket.read_json()["type"].as_str().unwrap().to_owned()).collect();
    assert_eq!(types, ["hello", "subscribed", "subscribed", "error", "pong", "unsubscribed", "roster", "pong"]);
}

// ── events ──

#[test]
fn events_pass_byte_for_byte_between_http_and_websocket() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let mut socket = Ws::connect_with_role(&relay, "both", "coder");
    socket.subscribe("s", "");
    for sent in [
        event("s", 1).data(r#"{"n":[1e400,-0,9223372036854775808],"t":"\ud800\u0000\/"}"#).build(),
        event("a\nb", 2).build_with_separators(" : ", " , "),
        agent_event("agent.idle").build(),
        event_without_seq("attention.routed", "s").build(),
        event("s", 3).data(&format!(r#"{{"p":"{}"}}"#, "é".repeat(40_000))).build(),
    ] {
        socket.send_text(&sent);
        assert_eq!(socket.read_text(), sent, "a connection's own events come back to it");
        assert_eq!(stream.next_event(), sent);
        relay.publish(&[&sent]);
        assert_eq!(socket.read_text(), sent);
        assert_eq!(stream.next_event(), sent);
    }
    let broken = event("s", 9);
    socket.send_text(format!("\n {}\r\n", broken.build_with_separators(":\n", "\r\n,\t")));
    assert_eq!(socket.read_text(), broken.build());
    assert_eq!(stream.next_event(), broken.build());
    let padded = event("s", 10).build_with_separators(": ", ", ");
    socket.send_text(format!("  {padded}\t"));
    assert_eq!(socket.read_text(), padded);
}

#[test]
fn every_role_may_publish() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    for (role, seq) in [("consumer", 1), ("emitter", 2), ("both", 3)] {
        let sent = event("s", seq).build();
        Ws::connect_with_role(&relay, role, "coder").send_text(&sent);
        stream.expect_events(&[&sent]);
    }
}

#[test]
fn an_invalid_event_is_answered_and_the_connection_survives() {
    let relay = Relay::start_with_strict_validation();
    let mut socket = Ws::connect_with_role(&relay, "both", "coder");
    socket.subscribe("s", "");
    for invalid in [
        event("s", 1).id("x1").json_field("seq", "-1"),
        event("s", 1).id("x1").without_field("agent"),
        event("s", 1).id("x1").kind("banana.peeled"),
        event("s", 1).id("x1").kind(".").without_field("session"),
        event("s", 1).id("x1").kind("tool.Completed"),
        event("s", 1).id("x1").json_field("data", "null"),
        command_event("control.cancel", "s").id("x1").json_field("seq", "1"),
    ] {
        socket.send_text(invalid.build());
        let error = socket.expect_error("invalid-event");
        assert_eq!(error["cause"], "x1", "{error}");
    }
    for invalid in
        [event("s", 1).without_field("id"), event("s", 1).json_field("id", "7"), event("s", 1).json_field("id", "\"\"")]
    {
        socket.send_text(invalid.build());
        let error = socket.expect_error("invalid-event");
        assert_eq!(error.get("cause"), serde_json::from_str::<serde_json::Value>(&invalid.build()).unwrap().get("id"));
    }
    let repeated = event("s", 1).id("x1").build().replacen('{', r#"{"seq":2,"#, 1);
    socket.send_text(repeated);
    assert_eq!(socket.expect_error("invalid-event")["cause"], "x1");
    for text in [
        "",
        "{",
        "[]",
        "5",
        "null",
        "\"text\"",
        "{} {}",
        "\u{feff}{}",
        "{\"type\":\"tool.x\"",
        "{\"a\":\"\u{1}\"}",
        "{'a':1}",
        "\0",
    ] {
        socket.send_text(text);
        socket.expect_error("invalid-json");
    }
    for deep in ["[".repeat(100_000), format!("{{\"type\":\"tool.x\",\"data\":{}", "{\"x\":".repeat(100_000))] {
        socket.send_text(deep);
        socket.expect_error("invalid-json");
    }
    socket.sync_with_ping();
    assert_eq!(relay.healthz_counter("sessions"), 0);
}

#[test]
fn unknown_frames_are_ignored() {
    let relay = Relay::start_default();
    let mut socket = Ws::connect_with_role(&relay, "both", "coder");
    for ignored in [
        r#"{"type":"unknown"}"#,
        r#"{"type":"unknown-too","id":"x"}"#,
        r#"{"type":""}"#,
        r#"{"type":5}"#,
        r#"{"type":null}"#,
        r#"{"type":["ping"]}"#,
        r#"{"id":"x"}"#,
        "{}",
        r#"{"type":"hello","versions":["7"],"role":"nobody"}"#,
        r#"{"type":"pong","t":1}"#,
        r#"{"type":"closing","reason":"x"}"#,
        r#"{"type":"error","code":"x"}"#,
        r#"{"type":"subscribed","id":"x"}"#,
        r#"{"type":"unsubscribed","id":"x"}"#,
        r#"{"type":"replay-exhausted","sub":"x"}"#,
        r#"{"type":"dropped","count":1}"#,
        r#"{"type":"PING","t":1}"#,
    ] {
        socket.send_text(ignored);
        socket.sync_with_ping();
    }
}

#[test]
fn pong_echoes_any_ping_payload() {
    let relay = Relay::start_default();
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    for t in
        ["1", "\"text \\u00e9\"", "null", "{\"a\":[1,2,{}]}", "12345678901234567890", "1.50", "true", "\"\\ud800\""]
    {
        socket.send_text(format!(r#"{{"type":"ping","t":{t}}}"#));
        assert_eq!(socket.read_text(), format!(r#"{{"type":"pong","t":{t}}}"#));
    }
}

// ── subscriptions ──

#[test]
fn every_subscribe_gets_exactly_one_answer() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_SUBSCRIPTIONS", 3).env("AEP_MAX_FROM", 2);
    });
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    socket.subscribe("a", r#""filter":{"session":"a"},"from":"all","capture":"full","unknown":[1]"#);
    socket.subscribe("b ü \\\"", r#""filter":{"session":"b"},"from":[]"#);
    let three = r#"[{"session":"a","seq":1},{"session":"b","seq":1},{"session":"c","seq":1}]"#;
    for (members, id, code) in [
        (r#""id":"c","filter":[]"#, Some("c"), "invalid-filter"),
        (r#""id":"c","filter":{"seq":1}"#, Some("c"), "invalid-filter"),
        (r#""id":"c","from":"x""#, Some("c"), "invalid-filter"),
        (r#""id":"c","from":{}"#, Some("c"), "invalid-filter"),
        (r#""id":"c","from":5"#, Some("c"), "invalid-filter"),
        (r#""id":"c","from":[{"session":"s","seq":"x"}]"#, Some("c"), "invalid-filter"),
        (r#""id":"c","from":[null]"#, Some("c"), "invalid-filter"),
        (&format!(r#""id":"c","from":{three}"#), Some("c"), "limit-exceeded"),
        (r#""filter":[]"#, None, "invalid-filter"),
    ] {
        socket.send_text(format!(r#"{{"type":"subscribe",{members}}}"#));
        let error = socket.expect_error(code);
        if let Some(id) = id {
            assert_eq!(error["id"], id, "{members}");
        }
        if code == "limit-exceeded" {
            assert!(error["detail"].as_str().unwrap().contains("AEP_MAX_FROM"), "{error}");
        }
    }
    socket.subscribe("c", "");
    socket.send_text(r#"{"type":"subscribe","id":"d"}"#);
    let error = socket.expect_error("limit-exceeded");
    assert_eq!(error["id"], "d");
    assert!(error["detail"].as_str().unwrap().contains("AEP_MAX_SUBSCRIPTIONS"), "{error}");
    assert_eq!(relay.healthz_counter("subscribers"), 3);
    for id in ["c", "c", "never"] {
        socket.send_text(json!({"type": "unsubscribe", "id": id}).to_string());
        assert_eq!(socket.read_json(), json!({"type": "unsubscribed", "id": id}));
    }
    socket.subscribe("c", r#""filter":{"session":"c"}"#);
    let sent = ["a", "b", "c"].map(|session| event(session, 1).build());
    for line in &sent {
        relay.publish(&[line]);
        socket.expect_messages(&[line]);
    }
}

#[test]
fn emitter_can_subscribe() {
    let relay = Relay::start_default();
    let mut socket = Ws::connect_with_role(&relay, "emitter", "coder");
    socket.subscribe("s", "");
    let sent = event("s", 1).build();
    socket.send_text(&sent);
    socket.expect_messages(&[sent]);
}

#[test]
fn replay_comes_after_subscribed_and_before_live_events() {
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER", 3);
    });
    let mut events: Vec<String> = (1..=5).map(|seq| event("s", seq).build()).collect();
    relay.publish(&events);
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    socket.subscribe("gap", r#""from":[{"session":"s","epoch":0,"seq":1}]"#);
    assert_eq!(
        socket.read_json(),
        json!({"type": "replay-exhausted", "sub": "gap", "session": "s", "earliest": {"epoch": 0, "seq": 3}})
    );
    socket.expect_messages(&events[2..]);
    socket.sync_with_ping();

    let mut other = Ws::connect_with_role(&relay, "consumer", "watcher");
    other.subscribe("no-gap", r#""from":[{"session":"s","seq":2}]"#);
    other.expect_messages(&events[2..]);
    let mut all = Ws::connect_with_role(&relay, "consumer", "watcher");
    all.subscribe("all", r#""from":"all""#);
    all.expect_messages(&events[2..]);
    let mut none = Ws::connect_with_role(&relay, "consumer", "watcher");
    none.subscribe("live", r#""from":[]"#);
    none.sync_with_ping();

    events.push(event("s", 6).build());
    relay.publish(&events[5..]);
    for socket in [&mut socket, &mut other, &mut all, &mut none] {
        socket.expect_messages(&events[5..]);
    }
}

#[test]
fn unsubscribe_stops_delivery() {
    let relay = Relay::start_default();
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    socket.subscribe("a", r#""filter":{"agent":"one"}"#);
    socket.subscribe("b", r#""filter":{"agent":"two"}"#);
    socket.send_text(r#"{"type":"unsubscribe","id":"a"}"#);
    assert_eq!(socket.read_json(), json!({"type": "unsubscribed", "id": "a"}));
    let sent = [event("s", 1).agent("one").build(), event("s", 2).agent("two").build()];
    relay.publish(&sent);
    socket.expect_messages(&sent[1..]);
    socket.sync_with_ping();
}

#[test]
fn an_event_for_several_subscriptions_comes_once_at_the_highest_ceiling() {
    let relay = Relay::start_default();
    let full = event("s", 1).kind("run.started").capture("full").data(r#"{"prompt":"x","k":1}"#);
    let metadata = full.clone().capture("metadata").data(r#"{"k":1}"#).build();
    let none = full.clone().capture("none").without_field("data").build();
    for (ceilings, expected) in [
        (&["none"][..], &none),
        (&["none", "metadata"], &metadata),
        (&["metadata", "none"], &metadata),
        (&["none", "redacted", "metadata"], &metadata),
        (&["metadata", "full", "none"], &full.build()),
    ] {
        let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
        for (index, ceiling) in ceilings.iter().enumerate() {
            socket.subscribe(&index.to_string(), &format!(r#""filter":{{"session":"s"}},"capture":"{ceiling}""#));
        }
        socket.subscribe("other", r#""filter":{"session":"t"}"#);
        let marker = event("s", 2).build();
        let lowest_marker =
            if ceilings == ["none"] { marker.replace('}', r#","capture":"none"}"#) } else { marker.clone() };
        relay.publish(&[&full.build(), &marker]);
        socket.expect_messages(&[expected, &lowest_marker]);
        socket.sync_with_ping();
    }
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    socket.subscribe("low", r#""capture":"none""#);
    socket.subscribe("open", r#""filter":{"agent":"coder"}"#);
    relay.publish(&[full.build()]);
    socket.expect_messages(&[full.build()]);
    socket.sync_with_ping();
}

#[test]
fn events_delivered_by_another_subscription_are_not_replayed() {
    let relay = Relay::start_default();
    let events: Vec<String> =
        (1..=6).map(|seq| event("s", seq).agent(if seq % 2 == 0 { "even" } else { "odd" }).build()).collect();
    relay.publish(&events[..4]);
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    socket.subscribe("even", r#""filter":{"agent":"even"},"from":"all""#);
    socket.expect_messages(&[&events[1], &events[3]]);
    socket.subscribe("all", r#""from":"all""#);
    socket.expect_messages(&[&events[0], &events[2]]);
    socket.subscribe("again", r#""from":[{"session":"s","seq":0}]"#);
    relay.publish(&events[4..]);
    socket.expect_messages(&events[4..]);
    socket.sync_with_ping();
}

#[test]
fn subscriptions_sent_together_share_one_replay() {
    let relay = Relay::start_default();
    let events: Vec<String> = (1..=300).map(|seq| event("s", seq).build()).collect();
    relay.publish(&events);
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    let asked: Vec<u8> = (0..20)
        .flat_map(|n| {
            let text = format!(r#"{{"type":"subscribe","id":"{n}","from":"all"}}"#);
            frame_bytes(true, opcode::TEXT, text.as_bytes())
        })
        .collect();
    socket.send(asked);
    let mut answers = Vec::new();
    let mut delivered = Vec::new();
    while answers.len() < 20 || delivered.len() < events.len() {
        let text = socket.read_text();
        if text.starts_with(r#"{"type":"subscribed""#) { answers.push(text) } else { delivered.push(text) }
    }
    let expected: Vec<String> = (0..20).map(|n| format!(r#"{{"type":"subscribed","id":"{n}"}}"#)).collect();
    assert_eq!(answers, expected, "answered in order");
    assert_eq!(delivered, events, "each event once, in order");
    socket.sync_with_ping();
}

#[test]
fn unsubscribe_ends_a_replay_in_progress() {
    let relay = Relay::start_default();
    let padding = format!(r#"{{"p":"{}"}}"#, "x".repeat(10_000));
    let events: Vec<String> = (1..=1500).map(|seq| event("s", seq).data(&padding).build()).collect();
    relay.publish(&events);
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    socket.subscribe("s", r#""from":"all""#);
    socket.expect_messages(&events[..1]);
    socket.send_text(r#"{"type":"unsubscribe","id":"s"}"#);
    let mut delivered = 1;
    loop {
        let text = socket.read_text();
        if text == r#"{"type":"unsubscribed","id":"s"}"# {
            break;
        }
        assert!(text == events[delivered], "event {delivered}");
        delivered += 1;
    }
    let later = event("s", 9999).build();
    relay.publish(&[&later]);
    socket.sync_with_ping();
    socket.subscribe("s", r#""filter":{"id":"none"},"from":"all""#);
    socket.sync_with_ping();
}

#[test]
fn close_right_after_a_subscribe_is_answered() {
    let relay = Relay::start_default();
    relay.publish(&(1..=500).map(|seq| event("s", seq).build()).collect::<Vec<_>>());
    for from in ["[]", "\"all\""] {
        let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
        let subscribe = format!(r#"{{"type":"subscribe","id":"s","from":{from}}}"#);
        let close = frame_bytes(true, opcode::CLOSE, &1000_u16.to_be_bytes());
        socket.send([frame_bytes(true, opcode::TEXT, subscribe.as_bytes()), close].concat());
        while socket.expect_frame().opcode != opcode::CLOSE {}
        socket.expect_clean_close();
    }
    wait_until("the subscriptions are forgotten", || relay.healthz_counter("subscribers") == 0);
}

#[test]
fn many_subscriptions_of_one_connection_are_allowed_up_to_the_limit() {
    let relay = Relay::start_default();
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    for first in (0..4096).step_by(256) {
        for n in first..first + 256 {
            socket.send_text(format!(r#"{{"type":"subscribe","id":"{n}","filter":{{"session":"s{n}"}}}}"#));
        }
        for n in first..first + 256 {
            assert_eq!(socket.read_json()["id"], n.to_string());
        }
    }
    socket.send_text(r#"{"type":"subscribe","id":"more"}"#);
    assert_eq!(socket.expect_error("limit-exceeded")["id"], "more");
    let sent = event("s4095", 1).build();
    relay.publish(&[&sent]);
    socket.expect_messages(&[&sent]);
    drop(socket);
    wait_until("all of them are forgotten", || relay.healthz_counter("subscribers") == 0);
}

#[test]
fn subscriptions_are_found_by_id_in_small_and_large_sets() {
    let relay = Relay::start_default();
    let mut socket = Ws::connect_with_role(&relay, "consumer", "watcher");
    let subscribe = |n: usize| format!(r#"{{"type":"subscribe","id":"{n}","filter":{{"session":"s{n}"}}}}"#);
    let unsubscribe = |n: usize| format!(r#"{{"type":"unsubscribe","id":"{n}"}}"#);
    for _round in 0..2 {
        for n in 0..20 {
            socket.send_text(subscribe(n));
            assert_eq!(socket.read_json()["type"], "subscribed");
            for known in [n / 2, n] {
                socket.send_text(subscribe(known));
                assert_eq!(socket.read_json(), json!({"type": "subscribed", "id": known.to_string()}));
            }
        }
        for n in (0..20).rev() {
            socket.send_text(unsubscribe(n));
            let answer = socket.read_json();
            assert_eq!((&answer["type"], &answer["id"]), (&"unsubscribed".into(), &n.to_string().into()));
        }
    }
    relay.publish(&[&event("s3", 1).build()]);
    socket.send_text(r#"{"type":"ping","t":1}"#);
    assert_eq!(socket.read_json()["type"], "pong", "nothing is delivered to a name that was given up");
}
