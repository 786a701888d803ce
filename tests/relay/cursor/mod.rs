//! Cursor subscriptions on SSE and WebSockets, across disconnects, evictions and restarts.

mod capacity;
mod catch_up;
pub mod client;
mod commands;
mod one_session;

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::support::*;
use client::{CursorMessage, CursorStream, expected_replay};

/// Returns the events with these `seq` values for each session.
fn events_for_sessions(sessions: &[&str], seqs: Range<u64>) -> Vec<String> {
    seqs.flat_map(|seq| sessions.iter().map(move |session| event(session, seq).build())).collect()
}

fn start_relay(settings: &[(&str, &str)]) -> Relay {
    Relay::start(|options| {
        options.env("AEP_CORES", 2);
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

/// A snapshot path whose directory is removed with the test.
struct SnapshotFile(PathBuf);

impl SnapshotFile {
    fn new(name: &str) -> Self {
        let directory = crate::support::scratch_directory(&format!("cursor-{name}"));
        Self(directory.join("relay.snapshot"))
    }

    fn start_relay(&self, settings: &[(&str, &str)]) -> Relay {
        start_relay(&[&[("AEP_SNAPSHOT", self.0.to_str().unwrap())], settings].concat())
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.0.parent().unwrap());
    }
}

#[test]
fn a_reconnect_gets_exactly_the_missed_events_of_old_and_new_sessions() {
    let relay = start_relay(&[]);
    relay.publish(&events_for_sessions(&["a", "before"], 0..2));
    let mut stream = CursorStream::open_at_now(&relay, "{}");
    let seen = events_for_sessions(&["a", "b", "c"], 2..6);
    relay.publish(&seen);
    // The connection drops in the middle of a burst.
    let received = stream.read_events(5);
    let later = events_for_sessions(&["a", "b", "c", "new"], 6..11);
    relay.publish(&later);
    let missed: Vec<String> = seen.into_iter().filter(|event| !received.contains(event)).chain(later).collect();
    let mut stream = CursorStream::resume(&relay, "{}", &stream.cursor);
    assert_eq!(stream.read_replay(), expected_replay(&[], &missed));
    assert!(stream.cursor.len() <= 40, "{}", stream.cursor);
    let live = events_for_sessions(&["newer"], 0..1);
    relay.publish(&live);
    assert_eq!(stream.read_events(1), live);
    assert_eq!(CursorStream::resume(&relay, "{}", &stream.cursor).read_replay(), expected_replay(&[], &[]));
}

#[test]
fn cursor_start_replays_each_retained_event_once_and_live_0_ends_with_a_cursor() {
    let relay = start_relay(&[("AEP_BUFFER", "3")]);
    let sent = events_for_sessions(&["a", "b"], 0..5);
    relay.publish(&sent);
    relay.publish(&sent[8..]);
    let mut stream = CursorStream::open(&relay, &[("cursor", "start"), ("live", "0")], &[]);
    assert_eq!(stream.read_replay(), expected_replay(&[], &sent[4..]));
    assert_eq!(stream.next_message(), None);
    let later = events_for_sessions(&["a"], 5..6);
    relay.publish(&later);
    assert_eq!(
        CursorStream::open(&relay, &[("cursor", &stream.cursor)], &[]).read_replay(),
        expected_replay(&[], &later)
    );
}

#[test]
fn invalid_cursors_get_400() {
    let relay = start_relay(&[]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    for query in ["cursor=later", "cursor=now&from=all", &format!("cursor={}", &cursor[..cursor.len() - 2])] {
        relay.get(&format!("/stream?{query}")).expect_error(400, "invalid-from");
    }
    relay.request("GET", "/stream?cursor=now", &[("Last-Event-ID", "a:0:1")], b"").expect_error(400, "invalid-from");
    let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
    for members in [r#""cursor":"later""#, r#""cursor":7"#, r#""cursor":"now","from":"all""#] {
        ws.send_text(format!(r#"{{"type":"subscribe","id":"s",{members}}}"#));
        assert!(ws.expect_error("invalid-filter")["detail"].as_str().unwrap().starts_with("cursor: "));
    }
}

#[test]
fn eviction_is_a_gap_unless_the_filter_excludes_the_session_by_name() {
    // The first setting trims `busy`, and the second evicts it whole.
    for (limit, kept) in [(("AEP_BUFFER", "2"), 2), (("AEP_MAX_SESSIONS", "1"), 0)] {
        let relay = start_relay(&[limit]);
        let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
        let busy = events_for_sessions(&["busy"], 0..5);
        let quiet = events_for_sessions(&["quiet"], 0..2);
        relay.publish(&busy);
        relay.publish(&quiet);
        let retained = [&busy[5 - kept..], &quiet].concat();
        assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&["evicted"], &retained));
        assert_eq!(
            CursorStream::resume(&relay, r#"{"session":"quiet"}"#, &cursor).read_replay(),
            expected_replay(&[], &quiet)
        );
    }
}

#[test]
fn a_session_evicted_so_long_ago_that_it_left_no_trace_is_a_gap() {
    let relay = start_relay(&[("AEP_MAX_SESSIONS", "1"), ("AEP_CORES", "1")]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    relay.publish(&events_for_sessions(&["first"], 0..1));
    for batch in 0..5 {
        relay.publish(&(0..900).map(|index| event(&format!("s{batch}-{index}"), 0).build()).collect::<Vec<_>>());
    }
    assert_eq!(
        CursorStream::resume(&relay, r#"{"session":"first"}"#, &cursor).read_replay(),
        expected_replay(&["evicted"], &[])
    );
}

#[test]
fn heartbeats_move_the_cursor_past_events_that_do_not_match() {
    let relay = start_relay(&[("AEP_BUFFER", "1"), ("AEP_HEARTBEAT", "1")]);
    let filter = r#"{"type":"attention.*"}"#;
    let mut stream = CursorStream::open_at_now(&relay, filter);
    relay.publish(&events_for_sessions(&["a", "b", "c", "d", "e", "f"], 0..3));
    assert_eq!(CursorStream::resume(&relay, filter, &stream.cursor).read_replay().gaps, ["evicted"]);
    wait_until("a heartbeat covers the evicted events", || {
        assert_eq!(stream.next_message(), Some(CursorMessage::Cursor));
        CursorStream::resume(&relay, filter, &stream.cursor).read_replay().gaps.is_empty()
    });
}

#[test]
fn a_cursor_survives_clean_restarts_with_other_core_counts_but_not_a_crash() {
    let snapshot = SnapshotFile::new("restarts");
    let sessions = ["a", "b", "c", "d", "e", "f"];
    let mut relay = snapshot.start_relay(&[("AEP_BUFFER", "4"), ("AEP_CORES", "4")]);
    let mut stream = CursorStream::open_at_now(&relay, "{}");
    // The consumer has seen the events that get evicted.
    relay.publish(&events_for_sessions(&sessions, 0..6));
    stream.read_events(36);
    let mut missed = Vec::new();
    for (seq, cores) in [(6, "1"), (7, "3"), (8, "2")] {
        missed.extend(events_for_sessions(&sessions, seq..seq + 1));
        relay.publish(&missed[missed.len() - sessions.len()..]);
        assert!(relay.terminate().success());
        relay = snapshot.start_relay(&[("AEP_BUFFER", "4"), ("AEP_CORES", cores)]);
        assert_eq!(CursorStream::resume(&relay, "{}", &stream.cursor).read_replay(), expected_replay(&[], &missed));
    }
    assert!(relay.terminate().success());
    relay = snapshot.start_relay(&[("AEP_BUFFER", "1")]);
    let mut last = CursorStream::resume(&relay, "{}", &stream.cursor);
    assert_eq!(
        last.read_replay(),
        expected_replay(&["evicted"], &missed[12..]),
        "the smaller buffer evicts missed events"
    );
    relay.kill();
    relay = snapshot.start_relay(&[]);
    let after_crash = events_for_sessions(&["a"], 9..10);
    relay.publish(&after_crash);
    assert_eq!(
        CursorStream::resume(&relay, "{}", &last.cursor).read_replay(),
        expected_replay(&["unknown-cursor"], &after_crash)
    );
}

#[test]
fn shutdown_ends_a_stream_with_a_closing_event_and_a_cursor_that_resumes() {
    let snapshot = SnapshotFile::new("closing");
    let mut relay = snapshot.start_relay(&[("AEP_BUFFER", "1")]);
    let filter = r#"{"agent":"nobody"}"#;
    let mut stream = CursorStream::open_at_now(&relay, filter);
    relay.publish(&events_for_sessions(&["a", "b", "c", "d", "e", "f"], 0..3));
    relay.signal("TERM");
    let last = std::iter::from_fn(|| stream.next_message()).last();
    let Some(CursorMessage::Notice(name, data)) = last else { panic!("the stream ended with {last:?}") };
    assert_eq!((&*name, &data), ("closing", &json!({"reason": "shutting-down", "retry_ms": data["retry_ms"]})));
    let cursor = stream.cursor;
    drop(stream.http);
    assert!(relay.wait_for_exit().success());
    assert_eq!(
        CursorStream::resume(&snapshot.start_relay(&[]), filter, &cursor).read_replay(),
        expected_replay(&[], &[])
    );
}

#[test]
fn a_version_1_snapshot_opens_and_is_saved_with_cursors() {
    let snapshot = SnapshotFile::new("version-1");
    let sent = events_for_sessions(&["a"], 3..5);
    let content = format!(
        "{{\"aep-relay-snapshot\":1}}\n\
         {{\"session\":\"gone\",\"marks\":{{\"lowest\":\"0:0\",\"highest\":\"0:4\",\"evicted\":\"0:4\"}}}}\n\n\
         {{\"session\":\"a\",\"marks\":{{\"lowest\":\"0:0\",\"highest\":\"0:4\",\"evicted\":\"0:2\"}}}}\n{}\n\n",
        sent.join("\n")
    );
    let crc32 = crc32fast::hash(content.as_bytes());
    fs::write(&snapshot.0, format!("{content}{{\"sessions\":1,\"events\":2,\"crc32\":\"{crc32:08x}\"}}\n")).unwrap();
    let mut relay = snapshot.start_relay(&[]);
    let notice = Sse::replay(&relay, &[("from", r#"[{"session":"gone","seq":1}]"#)]);
    assert_eq!(notice, [Message::Comment("replay-exhausted gone 0:5".into())]);
    let mut stream = CursorStream::open(&relay, &[("cursor", "start"), ("live", "0")], &[]);
    assert_eq!(stream.read_replay(), expected_replay(&[], &sent));
    assert!(relay.terminate().success());
    assert_eq!(
        CursorStream::resume(&snapshot.start_relay(&[]), "{}", &stream.cursor).read_replay(),
        expected_replay(&[], &[])
    );
}

#[track_caller]
fn expect_sse_retry_response(response: &Response, reason: &str) {
    assert_eq!((response.status, response.header("content-type")), (200, Some("text/event-stream; charset=utf-8")));
    let text = response.text();
    let (retry, rest) = text.strip_prefix("retry: ").unwrap().split_once('\n').unwrap();
    assert_eq!(rest, format!("event: closing\ndata: {{\"reason\":\"{reason}\",\"retry_ms\":{retry}}}\n\n"));
}

#[test]
fn a_full_relay_tells_a_cursor_stream_to_retry_with_status_200() {
    let relay = start_relay(&[("AEP_MAX_CONNECTIONS", "1"), ("AEP_CORES", "1")]);
    let _occupant = CursorStream::open_at_now(&relay, "{}");
    expect_sse_retry_response(&relay.get("/stream?cursor=now"), "busy");
    relay.get("/stream").expect_error(503, "busy");
}

#[test]
fn a_draining_relay_tells_a_cursor_stream_to_retry_with_status_200() {
    let relay = start_relay(&[("AEP_DRAIN_TIME", "600")]);
    // A drain closes an idle connection after 100 ms, so the request has begun, and an upload keeps the drain waiting.
    let _upload = Http::begin_upload(&relay, 2);

    let request = request_bytes("GET", "/stream?cursor=now", &[], b"");
    let mut late = Http::connect(&relay);
    late.expect_still_serves_requests();
    late.send(&request[..4]);

    relay.signal("TERM");
    wait_until("the port is closed", || std::net::TcpStream::connect(relay.address()).is_err());
    late.send(&request[4..]);
    expect_sse_retry_response(&late.read_response(), "shutting-down");
}

#[test]
fn every_id_comes_with_data_and_no_message_is_empty() {
    let relay = start_relay(&[("AEP_HEARTBEAT", "1")]);
    let mut http = Http::connect(&relay);
    let parameters = [("cursor", "now"), ("filter", r#"{"session":"s"}"#)];
    http.send(request_bytes("GET", &path_with_query("/stream", &parameters), &[], b""));
    assert_eq!(http.read_response_head().status, 200);
    let mut next = || String::from_utf8(http.read_chunk().unwrap()).unwrap();
    let expect_cursor = |message: &str, end: &str| {
        let cursor = message.strip_prefix("id: ").unwrap().split('\n').next().unwrap().to_owned();
        assert_eq!(message, format!("id: {cursor}\nevent: cursor\ndata: {{\"cursor\":\"{cursor}\"{end}}}\n\n"));
        cursor
    };
    assert_eq!(next(), ": open\n\n");
    let opening = expect_cursor(&next(), "");
    expect_cursor(&next(), r#","live":true"#);
    while next() != ": ping\n" {}
    relay.publish(&events_for_sessions(&["other"], 0..1));
    // The first heartbeat may still repeat the opening cursor.
    wait_until("a heartbeat moves the cursor", || {
        let message = next();
        message != ": ping\n" && expect_cursor(&message, "") != opening
    });
}

#[test]
fn cursor_events_changes_no_stream_and_causes_no_warning() {
    let relay = start_relay(&[("AEP_CORES", "1")]);
    relay.publish(&events_for_sessions(&["s"], 0..2));
    let replay = |query: &str| {
        let mut stream = Sse::open(&relay, &format!("/stream?live=0&{query}"));
        String::from_utf8(std::iter::from_fn(|| stream.read_chunk()).flatten().collect()).unwrap()
    };

    for (start, has_cursors) in [("cursor=start", true), ("from=all", false)] {
        let expected = replay(start);
        assert_eq!(expected.contains("\nevent: cursor\n"), has_cursors, "{expected}");
        for value in ["1", "0", "other"] {
            assert_eq!(replay(&format!("{start}&cursor_events={value}")), expected);
        }
    }

    let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
    ws.send_text(r#"{"type":"subscribe","id":"all","cursor":"now","cursor_events":1}"#);
    assert_eq!(ws.read_json(), json!({"type": "subscribed", "id": "all"}));
}

#[test]
fn a_default_drain_gives_cursor_consumers_different_reconnect_delays() {
    let relay = start_relay(&[]);
    let mut streams: Vec<_> = (0..8).map(|_| CursorStream::open_at_now(&relay, "{}")).collect();
    let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
    ws.subscribe("all", r#""cursor":"now""#);
    let mut plain = Sse::open_with(&relay, "/stream", &[]);
    relay.signal("TERM");
    let mut delays = std::collections::BTreeSet::new();
    for stream in &mut streams {
        let last = String::from_utf8(std::iter::from_fn(|| stream.http.read_chunk()).last().unwrap()).unwrap();
        delays.insert(last.strip_prefix("retry: ").unwrap().split('\n').next().unwrap().parse::<u64>().unwrap());
    }
    let closing = std::iter::repeat_with(|| ws.read_json()).find(|frame| frame["type"] == "closing").unwrap();
    delays.insert(closing["retry_ms"].as_u64().unwrap());
    assert!(delays.len() > 4 && delays.iter().all(|ms| (500..5500).contains(ms)), "{delays:?}");
    assert_eq!(plain.next_comment(), "shutting-down");
}

#[test]
fn a_replay_from_start_is_in_position_order_and_from_a_cursor_in_arrival_order() {
    let relay = start_relay(&[]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let sorted = events_for_sessions(&["s"], 0..3);
    let arrived = [sorted[2].clone(), sorted[0].clone(), sorted[1].clone()];
    relay.publish(&arrived);
    for (start, expected) in [("start", &sorted[..]), (&cursor, &arrived)] {
        let mut stream = CursorStream::open(&relay, &[("cursor", start)], &[]);
        for event in expected {
            assert_eq!(stream.next_message(), Some(CursorMessage::Event(event.clone())));
        }
    }
}

#[test]
fn a_websocket_gets_cursor_and_gap_frames_between_unchanged_events() {
    let relay = start_relay(&[("AEP_BUFFER", "2")]);
    let subscribe = |cursor: &Value| {
        let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
        ws.subscribe("all", &format!(r#""cursor":{cursor}"#));
        let opening = ws.read_json();
        assert_eq!(opening, json!({"type": "cursor", "sub": "all", "cursor": opening["cursor"]}));
        ws
    };
    let expect_live = |ws: &mut Ws| {
        let frame = ws.read_json();
        assert_eq!(frame, json!({"type": "cursor", "sub": "all", "cursor": frame["cursor"], "live": true}));
    };
    let mut ws = subscribe(&json!("now"));
    let sent = events_for_sessions(&["s"], 0..6);
    expect_live(&mut ws);
    relay.publish(&sent[..2]);
    ws.expect_messages(&sent[..2]);
    let frame = ws.read_json();
    assert_eq!(frame, json!({"type": "cursor", "cursor": frame["cursor"]}));
    assert_eq!(relay.metric_sum("deliveries", ""), 2, "a cursor frame is not a delivery");
    relay.publish(&sent[2..4]);
    let mut ws = subscribe(&frame["cursor"]);
    ws.expect_messages(&sent[2..4]);
    expect_live(&mut ws);
    relay.publish(&sent[4..]);
    let mut ws = subscribe(&frame["cursor"]);
    assert_eq!(ws.read_json(), json!({"type": "gap", "sub": "all", "reason": "evicted"}));
    ws.expect_messages(&sent[4..]);
    expect_live(&mut ws);
}

#[test]
fn two_cursor_subscriptions_on_one_websocket_deliver_an_event_once() {
    let relay = start_relay(&[]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let sent = events_for_sessions(&["s"], 0..3);
    relay.publish(&sent[..2]);
    let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
    for (id, replay) in [("one", &sent[..2]), ("two", &[])] {
        ws.subscribe(id, &format!(r#""cursor":"{cursor}""#));
        assert_eq!(ws.read_json()["cursor"], cursor);
        ws.expect_messages(replay);
        assert_eq!(ws.read_json()["live"], true);
    }
    relay.publish(&sent[2..]);
    ws.expect_messages(&sent[2..]);
    assert_eq!(ws.read_json()["type"], "cursor");
    ws.sync_with_ping();
}

#[test]
fn the_capture_ceiling_applies_to_replayed_and_live_events() {
    let relay = start_relay(&[]);
    let secret = |seq| [event("s", seq).capture("full").data(r#"{"text":"secret"}"#).build()];
    relay.publish(&secret(0));
    let mut stream = CursorStream::open(&relay, &[("cursor", "start"), ("capture", "none")], &[]);
    let mut received = stream.read_replay().events;
    relay.publish(&secret(1));
    received.extend(stream.read_events(1));
    assert!(received.len() == 2 && received.iter().all(|event| !event.contains("secret")), "{received:?}");
}

#[test]
fn an_unusable_last_event_id_is_reported_in_an_sse_comment() {
    let relay = start_relay(&[]);
    for id in ["e-17", &CursorStream::open_at_now(&relay, "{}").cursor] {
        let mut stream = Sse::open_with(&relay, "/stream", &[("Last-Event-ID", id)]);
        assert_eq!(stream.next_comment(), "last-event-id-ignored expected SESSION:EPOCH:SEQ");
    }
}
