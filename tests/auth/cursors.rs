//! Grants hold through cursors, `/history` and gap notices.

#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../relay/cursor/client.rs"]
pub mod client;

use std::collections::HashMap;

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;
use client::{CursorStream, expected_replay};

/// Returns three events of the session and agent `name`.
fn three_events_with_secret(name: &str) -> Vec<String> {
    (1..=3).map(|seq| event(name, seq).agent(name).capture("full").data(r#"{"text":"secret"}"#).build()).collect()
}

fn token_with_read_filter(filter: Value) -> String {
    token_with_grants(json!({"read": [{"filter": filter}]}))
}

fn open_cursor_stream(server: &AuthRelay, token: &str, cursor: &str, filter: &str) -> CursorStream {
    CursorStream::from_pending_response(server.send_request(
        token,
        &path_with_query("GET /stream", &[("cursor", cursor), ("filter", filter)]),
        &[],
        "",
    ))
}

/// Returns a `/history` response without its cursor.
fn fetch_history(server: &AuthRelay, token: &str, query: &str) -> Value {
    let mut page = server.request_and_read_response(token, &format!("GET /history?{query}"), "").json();
    page.as_object_mut().unwrap().remove("cursor").unwrap();
    page
}

#[test]
fn another_clients_cursor_and_history_yield_only_granted_events() {
    let server = AuthRelay::start(HS256);
    let cursor = open_cursor_stream(&server, &token_with_read_filter(json!({})), "now", "{}").cursor;
    let mine = three_events_with_secret("mine");
    server.publish(&[mine.clone(), three_events_with_secret("theirs")].concat());
    for filter in [json!({"session": "mine"}), json!({"agent": "mine"})] {
        let token = token_with_read_filter(filter.clone());
        assert_eq!(open_cursor_stream(&server, &token, &cursor, "{}").read_replay(), expected_replay(&[], &mine));
        let sessions = fetch_history(&server, &token, "")["sessions"].take();
        assert!(sessions[0]["events"] == 3 && !sessions.to_string().contains("theirs"), "{sessions}");
        let nothing = json!({"session": "theirs", "events": [], "next": null, "evicted": false, "last": null});
        assert_eq!(fetch_history(&server, &token, "session=theirs&limit=1"), nothing);
        let lowered = token_with_grants(json!({"read": [{"filter": filter, "capture": "none"}]}));
        let replay = open_cursor_stream(&server, &lowered, &cursor, "{}").read_replay().events.concat();
        for text in [
            replay,
            fetch_history(&server, &lowered, "").to_string(),
            fetch_history(&server, &lowered, "session=mine").to_string(),
        ] {
            assert!(text.contains(r#""seq":3"#) && !text.contains("secret"), "{text}");
        }
    }
}

#[test]
fn a_token_for_one_session_gets_a_short_cursor_that_resumes_with_wider_grants() {
    let server = AuthRelay::start_with(AuthFiles::new(), HS256, |options| _ = options.env("AEP_CORES", 16));
    let token = token_with_read_filter(json!({"session": "mine"}));
    server.publish(&three_events_with_secret("earlier"));
    let cursor = open_cursor_stream(&server, &token, "now", "{}").cursor;
    assert_eq!(cursor.len(), 24);
    let mine = three_events_with_secret("mine");
    let all = [mine.clone(), three_events_with_secret("theirs")].concat();
    server.publish(&all);
    assert_eq!(open_cursor_stream(&server, &token, &cursor, "{}").read_replay(), expected_replay(&[], &mine));
    assert_eq!(
        open_cursor_stream(&server, &token_with_read_filter(json!({})), &cursor, "{}").read_replay(),
        expected_replay(&[], &all)
    );
}

#[test]
fn a_lagging_cursor_consumer_gets_only_granted_events_at_the_granted_capture_level() {
    let server = AuthRelay::start_with(AuthFiles::new(), HS256, |options| {
        _ = options.token("sesame").env("AEP_MAX_BODY", "256KiB")
    });
    let grants = json!([{"filter": {"session": "mine-*"}}, {"filter": {"agent": "peer"}, "capture": "none"}]);
    let token = token_with_grants(json!({"read": grants}));
    let mut stream = open_cursor_stream(&server, &token, "now", "{}");
    let mut ws = server.open_websocket(&token, "dashboard");
    stream.read_replay();
    ws.subscribe("all", r#""cursor":"now""#);
    let padding = "x".repeat(50_000);
    let mut rounds = 0;
    let mut rounds_behind = 0;
    while rounds_behind < 10 {
        assert!(rounds < 1000, "the consumers do not fall behind");
        let build = |name| event(name, rounds).agent(name).capture("full").data(&json!({"text": name}).to_string());
        let padded = ["mine-a", "mine-b"].map(|name| build(name).string_field("pad", &padding));
        server
            .publish(&padded.iter().chain(&["peer", "theirs"].map(build)).map(EventBuilder::build).collect::<Vec<_>>());
        rounds += 1;
        rounds_behind += u64::from(server.relay.metric_sum("replays", "") >= 2);
    }
    let check = |next_event: &mut dyn FnMut() -> Value| {
        let mut next_seq = HashMap::from([("mine-a", 0), ("mine-b", 0), ("peer", 0)]);
        for _ in 0..3 * rounds {
            let event = next_event();
            let session = event["session"].as_str().unwrap();
            let seq = next_seq.get_mut(session).expect("the session is granted");
            assert_eq!(event["seq"], *seq, "{session}");
            assert_eq!(event["data"]["text"] == session, session != "peer", "{session} has the wrong ceiling");
            *seq += 1;
        }
    };
    check(&mut || stream.read_events(1)[0].parse().unwrap());
    check(&mut || std::iter::repeat_with(|| ws.read_json()).find(|message| message["type"] != "cursor").unwrap());
}

#[test]
fn a_gap_notice_does_not_reveal_that_another_clients_session_exists() {
    let server = AuthRelay::start_with(AuthFiles::new(), &format!("buffer = 1\n{HS256}"), |_| {});
    let token = token_with_read_filter(json!({"agent": "mine"}));
    let cursor = open_cursor_stream(&server, &token, "now", "{}").cursor;
    // Every core evicts something.
    let names: Vec<String> = (0..40).map(|index| format!("theirs{index}")).collect();
    server.publish(&names.iter().flat_map(|name| three_events_with_secret(name)).collect::<Vec<_>>());
    let guess =
        |name: &str| open_cursor_stream(&server, &token, &cursor, &json!({"session": name}).to_string()).read_replay();
    assert_eq!(guess("theirs0"), guess("unused"));
    assert_eq!(
        open_cursor_stream(&server, &token_with_read_filter(json!({"session": "mine"})), &cursor, "{}").read_replay(),
        expected_replay(&[], &[])
    );
}

#[test]
fn a_token_limited_by_agent_is_told_that_its_own_session_was_evicted() {
    let server = AuthRelay::start(&format!("max-sessions = 1\nmax-from = 3\n{HS256}"));
    let token = token_with_read_filter(json!({"agent": "mine"}));
    let cursor = open_cursor_stream(&server, &token, "now", "{}").cursor;
    ["mine", "theirs", "last"].iter().for_each(|name| server.publish(&three_events_with_secret(name)));
    let from = r#"[{"session":"theirs","seq":1},{"session":"mine","seq":1},{"session":"unused","seq":1}]"#;
    assert_eq!(server.replay(&token, from), ["replay-exhausted mine 0:4"]);
    assert_eq!(open_cursor_stream(&server, &token, &cursor, "{}").read_replay(), expected_replay(&["evicted"], &[]));
    assert_eq!(
        ["mine", "theirs"].map(|name| fetch_history(&server, &token, &format!("session={name}"))["evicted"] == true),
        [true, false]
    );
}

#[test]
fn a_publish_only_token_reads_only_the_last_position_of_its_own_sessions() {
    let server = AuthRelay::start(HS256);
    server.publish(&[three_events_with_secret("mine"), three_events_with_secret("theirs")].concat());
    for filter in [json!({"session": "mine"}), json!({"agent": "mine"}), json!({"agent": "mine", "type": "run.*"})] {
        let token = token_with_grants(json!({"publish": [filter]}));
        assert_eq!(fetch_history(&server, &token, "session=mine&limit=0")["last"], json!({"epoch": 0, "seq": 3}));
        assert_eq!(fetch_history(&server, &token, "session=theirs&limit=0")["last"], json!(null));
        for line in ["GET /history", "GET /history?limit=0", "GET /history?session=mine"] {
            assert_eq!(server.request_status(&token, line), 403, "{line}");
        }
    }
    assert_eq!(server.request_status("", "GET /history"), 401);
}

#[test]
fn a_cursor_stream_over_the_connection_limit_is_told_to_retry_with_status_200() {
    let server =
        AuthRelay::start_with(AuthFiles::new(), HS256, |options| _ = options.env("AEP_PRINCIPAL_CONNECTIONS", 1));
    let token = token_with_read_filter(json!({}));
    let _occupant = open_cursor_stream(&server, &token, "now", "{}");
    let response = server.request_and_read_response(&token, "GET /stream?cursor=now", "");
    assert!(response.status == 200 && response.text().contains("event: closing\ndata: {\"reason\":\"busy\""));
    assert_eq!(server.request_status(&token, "GET /stream"), 429);
}
