//! What a `read` grant that is limited to `metadata` reveals.

#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../relay/compression/gzip.rs"]
mod gzip;

use serde_json::{Value, json};

use crate::cursors::client::{CursorMessage, CursorStream, expected_replay};
use crate::fixture::*;
use crate::session_prefix::{MAIN_TOKEN, get_page, start_relay};
use crate::support::*;
use gzip::GzipStream;

const CONTENT: &str = r#"{"trigger":"user","prompt":"private"}"#;
const METADATA: &str = r#"{"trigger":"user"}"#;
const FROM_SEQ_0: &str = r#"[{"session":"a/1","seq":0}]"#;
/// The labels within a `metadata` ceiling. `None` stands for an event without a label.
const LOW_LABELS: [Option<&str>; 3] = [Some("metadata"), Some("none"), None];

/// Types, each with a payload and what a `metadata` grant leaves of it.
const PAYLOADS: [(&str, &str, &str); 12] = [
    ("run.started", CONTENT, METADATA),
    ("tool.requested", r#"{"args":{"a":"private"},"args_redacted":{},"args_digest":"d"}"#, r#"{"args_digest":"d"}"#),
    ("tool.failed", r#"{"error":{"type":"T","message":"private"}}"#, r#"{"error":{"type":"T"}}"#),
    (
        "attention.requested",
        r#"{"kind":"input","prompt":"private","options":[{"id":"1","label":"private"}]}"#,
        r#"{"kind":"input","prompt":"coder requests input","options":[{"id":"1","label":"1"}]}"#,
    ),
    ("message.user.submitted", r#"{"role":"user","text":"private"}"#, r#"{"role":"user"}"#),
    ("message.agent.replied", r#"{"parts":["private"],"chars":7}"#, r#"{"chars":7}"#),
    ("stream.started", r#"{"kind":"message","title":"private"}"#, r#"{"kind":"message"}"#),
    ("stream.delta", r#"{"text":"private","chars":7}"#, r#"{"chars":7}"#),
    ("stream.finished", r#"{"reason":"private"}"#, "{}"),
    ("run.finished", r#"{ "n" : 1.0e5 , "\u0061" : [ ] }"#, r#"{ "n" : 1.0e5 , "\u0061" : [ ] }"#),
    ("x.acme.note.added", r#"{"prompt":"unclassified"}"#, r#"{"prompt":"unclassified"}"#),
    ("tool.completed", r#"{"status":"success","result":"private"}"#, r#"{"status":"success"}"#),
];

fn reader_token(level: &str) -> String {
    token_with_grants(json!({"read": [{"capture": level}]}))
}

fn with_label(event: EventBuilder, label: Option<&str>) -> EventBuilder {
    match label {
        Some(label) => event.capture(label),
        None => event,
    }
}

/// Returns each of [`PAYLOADS`] with each of [`LOW_LABELS`] in the session `a/1`: as published, and as lowered.
fn mislabelled_events() -> (Vec<String>, Vec<String>) {
    let cases = LOW_LABELS.into_iter().flat_map(|label| PAYLOADS.map(|payload| (label, payload)));

    (cases.zip(1..))
        .map(|((label, (kind, published, lowered)), seq)| {
            let event = with_label(event("a/1", seq).kind(kind), label);
            (event.clone().data(published).build(), event.data(lowered).build())
        })
        .unzip()
}

fn parse_all(events: &[String]) -> Vec<Value> {
    events.iter().map(|event| event.parse().unwrap()).collect()
}

/// Opens a stream with cursors. It does not wait for an opening id, which a join with `last-N` lacks.
fn open_cursor_stream(server: &AuthRelay, token: &str, parameters: &[(&str, &str)]) -> CursorStream {
    let mut http = server.send_request(token, &path_with_query("GET /stream", parameters), &[], "");
    assert_eq!(http.read_response_head().status, 200);
    assert_eq!(http.read_chunk().unwrap(), b": open\n\n");
    CursorStream { http, cursor: String::new() }
}

/// One client's live subscriptions, in each framing.
struct LiveReader {
    plain: Sse,
    with_cursor: CursorStream,
    socket: Ws,
}

impl LiveReader {
    fn open(server: &AuthRelay, token: &str, asked: &str) -> Self {
        let mut with_cursor = open_cursor_stream(server, token, &[("cursor", "now"), ("capture", asked)]);
        with_cursor.read_replay();

        let mut socket = server.open_websocket(token, "viewer");
        socket.subscribe("all", &format!(r#""capture":"{asked}""#));
        Self { plain: server.open_stream(token, &[("capture", asked)]), with_cursor, socket }
    }

    #[track_caller]
    fn expect_events(&mut self, events: &[String]) {
        self.plain.expect_events(events);
        self.socket.expect_messages(events);
        assert_eq!(self.with_cursor.read_events(events.len()), expected_replay(&[], events).events);
    }
}

/// Checks that replays, joins and `/history` return exactly `events`, which are all those of the session `a/1`.
#[track_caller]
fn assert_stored_events(server: &AuthRelay, token: &str, query: &[(&str, &str)], events: &[String]) {
    for start in [[("from", "all"), ("live", "0")], [("from", FROM_SEQ_0), ("live", "1")]] {
        server.open_stream(token, &[query, &start].concat()).expect_events(events);
    }

    for start in [[("cursor", "start"), ("filter", "{}")], [("cursor", "last-50"), ("filter", r#"{"session":"a/1"}"#)]]
    {
        let mut stream = open_cursor_stream(server, token, &[query, &start].concat());
        assert_eq!(stream.read_replay().events, expected_replay(&[], events).events);
    }

    let events = parse_all(events);
    let page = get_page(server, token, "/history", &[query, &[("session", "a/1")]].concat());
    assert_eq!(page["events"], json!(events));

    let listed = &get_page(server, token, "/history", query)["sessions"][0];
    assert_eq!([&listed["first"], &listed["latest"]], [&events[0], events.last().unwrap()]);
}

/// Publishes to `server`, and reads from `other`, which is the same relay or another of its cluster.
fn assert_content_is_removed_on_every_route(server: &AuthRelay, other: &AuthRelay) {
    let (published, lowered) = mislabelled_events();
    let of_prefix = token_with_grants(json!({"read": [{"filter": {"session": "a/*"}, "capture": "metadata"}]}));
    let clients = [
        (reader_token("metadata"), "full", &lowered),
        (reader_token("metadata"), "metadata", &lowered),
        (of_prefix, "redacted", &lowered),
        (reader_token("redacted"), "full", &published),
        (reader_token("redacted"), "metadata", &published),
        (reader_token("full"), "metadata", &published),
        (MAIN_TOKEN.to_owned(), "metadata", &published),
    ];

    let mut live = Vec::from_iter(clients.iter().map(|(token, asked, _)| LiveReader::open(other, token, asked)));
    server.publish(&published);

    for ((token, asked, expected), live) in clients.iter().zip(&mut live) {
        live.expect_events(expected);
        assert_stored_events(other, token, &[("capture", asked)], expected);
        assert_stored_events(other, token, &[("capture", asked), ("prefix", "a/")], expected);

        let mut socket = other.open_websocket(token, "viewer");
        socket.subscribe("all", &format!(r#""from":{FROM_SEQ_0},"capture":"{asked}""#));
        socket.expect_messages(expected);
    }
}

#[test]
fn a_metadata_grant_removes_content_whatever_the_label_but_a_requested_ceiling_does_not() {
    // On one core, all clients share the cache of an event's frames.
    let server = AuthRelay::start_with(AuthFiles::new(), HS256, |options| {
        options.token(MAIN_TOKEN).env("AEP_CORES", 1);
    });
    assert_content_is_removed_on_every_route(&server, &server);
}

#[test]
fn a_metadata_grant_removes_content_from_the_stored_history() {
    let files = AuthFiles::new();
    let data = files.0.join("data");
    let start = || start_relay(&[("AEP_HISTORY", "on"), ("AEP_DATA_DIR", data.to_str().unwrap())]);
    let (published, lowered) = mislabelled_events();

    let mut server = start();
    server.publish(&published);
    server.relay.terminate();

    let server = start();
    assert_stored_events(&server, &reader_token("metadata"), &[], &lowered);
    assert_stored_events(&server, &reader_token("redacted"), &[("capture", "metadata")], &published);
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn a_metadata_grant_removes_content_in_a_cluster() {
    let nats = crate::nats::Nats::start();
    // The second relay has too few events in memory, so it reads them from NATS.
    let [server, other] =
        [&[][..], &[("AEP_BUFFER", "2")]].map(|settings| crate::session_prefix::start_in_cluster(&nats, settings));
    assert_content_is_removed_on_every_route(&server, &other);
}

#[test]
fn a_lower_ceiling_never_reveals_what_a_metadata_grant_removes() {
    let server = AuthRelay::start_with(AuthFiles::new(), HS256, |options| _ = options.env("AEP_CORES", 1));
    let sent = event("a/1", 1).capture("none").data(CONTENT);
    let clients = [
        ("none", "full", sent.clone().without_field("data")),
        ("none", "none", sent.clone().without_field("data")),
        ("metadata", "none", sent.clone().data(METADATA)),
        ("redacted", "none", sent.clone()),
    ];

    let live = clients.each_ref().map(|(granted, asked, _)| LiveReader::open(&server, &reader_token(granted), asked));
    server.publish(&[sent.build()]);

    for ((granted, asked, expected), mut live) in clients.iter().zip(live) {
        live.expect_events(&[expected.build()]);
        assert_stored_events(&server, &reader_token(granted), &[("capture", asked)], &[expected.build()]);
    }
}

#[test]
fn the_highest_matching_entry_decides_whether_a_label_is_trusted() {
    let server = AuthRelay::start(HS256);
    let sent = ["open", "shut"].into_iter().zip(1..).map(|(run, seq)| event("a/1", seq).string_field("run", run));
    let sent = Vec::from_iter(sent.map(|event| event.data(CONTENT)));
    let for_open_run = |level| json!({"filter": {"run": "open"}, "capture": level});
    let cases = [
        (json!([{"capture": "metadata"}, for_open_run("redacted")]), [CONTENT, METADATA]),
        (json!([{"capture": "metadata"}, for_open_run("full")]), [CONTENT, METADATA]),
        (json!([{"capture": "metadata"}, for_open_run("none")]), [METADATA; 2]),
        (json!([{"capture": "none"}, {"capture": "metadata"}]), [METADATA; 2]),
        (json!([{"capture": "redacted"}, for_open_run("metadata")]), [CONTENT; 2]),
        // A filter on `capture` selects events, and removes nothing.
        (json!([{"filter": {"capture": "metadata"}}]), [CONTENT; 2]),
        (json!([{"filter": {"capture": "metadata"}, "capture": "metadata"}]), [METADATA; 2]),
    ];

    let mut clients = Vec::new();
    for (entries, payloads) in cases {
        let token = token_with_grants(json!({"read": entries}));
        let expected = Vec::from_iter(sent.iter().zip(payloads).map(|(event, data)| event.clone().data(data).build()));
        for asked in ["full", "metadata"] {
            clients.push((LiveReader::open(&server, &token, asked), token.clone(), asked, expected.clone()));
        }
    }
    server.publish(&Vec::from_iter(sent.iter().map(EventBuilder::build)));

    for (mut live, token, asked, expected) in clients {
        live.expect_events(&expected);
        assert_stored_events(&server, &token, &[("capture", asked)], &expected);
    }
}

#[test]
fn overlapping_subscriptions_get_each_event_once_without_content() {
    let server = AuthRelay::start(HS256);
    let (published, lowered) = mislabelled_events();
    let mut socket = server.open_websocket(&reader_token("metadata"), "viewer");
    for asked in ["none", "full", "metadata"] {
        socket.subscribe(asked, &format!(r#""capture":"{asked}""#));
    }

    server.publish(&published);
    socket.expect_messages(&lowered);
}

#[test]
fn a_metadata_grant_removes_content_from_compressed_streams() {
    let server = start_relay(&[("AEP_COMPRESSION", "on"), ("AEP_CORES", "1")]);
    let (published, lowered) = mislabelled_events();
    let [mut wide, mut limited] = ["full", "metadata"].map(|level| {
        let target = format!("/stream?capture=metadata&access_token={}", reader_token(level));
        GzipStream::open(Http::connect(&server.relay), &target)
    });

    server.publish(&published);
    wide.expect_events(&published);
    limited.expect_events(&lowered);
}

#[test]
fn a_large_event_that_is_lowered_in_steps_loses_its_content() {
    let server = start_relay(&[("AEP_CORES", "1")]);
    let large = "x".repeat(1_200_000);
    let sent = event("a/1", 1).capture("none").data(&json!({"prompt": large, "trigger": "user"}).to_string());
    let honest = event("a/1", 2).capture("none").data(&json!({"trigger": large}).to_string());
    let mut streams = ["metadata", "none", "full"].map(|level| server.open_stream(&reader_token(level), &[]));

    for (published, at_metadata) in [(&sent, sent.clone().data(METADATA)), (&honest, honest.clone())] {
        server.publish(&[published.build()]);
        let expected = [at_metadata, published.clone().without_field("data"), published.clone()];
        streams.iter_mut().zip(expected).for_each(|(stream, event)| assert!(stream.next_event() == event.build()));
    }
}

#[test]
fn a_consumer_that_catches_up_gets_no_content() {
    let server = start_relay(&[("AEP_MAX_BODY", "256KiB")]);
    let token = token_with_grants(json!({"read": [{"filter": {"session": "a/1"}, "capture": "metadata"}]}));
    let mut stream = open_cursor_stream(&server, &token, &[("cursor", "now")]);
    stream.read_replay();

    let padding = "x".repeat(100_000);
    let replays = server.relay.metric_sum("replays", "");
    let mut expected = Vec::new();
    let mut events_behind = 0;
    while events_behind < 5 {
        assert!(expected.len() < 1000, "the consumer does not fall behind");
        let event = event("a/1", expected.len() as u64).string_field("pad", &padding);
        server.publish(&[event.clone().data(CONTENT).build()]);
        expected.push(event.data(METADATA).build());
        events_behind += u64::from(server.relay.metric_sum("replays", "") > replays);
    }

    for expected in expected {
        let event = std::iter::from_fn(|| stream.next_message()).find_map(|message| match message {
            CursorMessage::Event(event) => Some(event),
            _ => None,
        });
        assert!(event == Some(expected));
    }
}

#[test]
fn a_metadata_grant_removes_content_from_questions_and_their_updates() {
    let server = AuthRelay::start(HS256);
    let request = |seq, ways: &str| {
        let data = format!(r#"{{"kind":"permission","prompt":"private","respond_via":["{ways}"]}}"#);
        event("a/1", seq).kind("attention.requested").id(&format!("q{seq}")).data(&data)
    };
    let moved = event("a/1", 2).kind("attention.timeout").string_field("subject", "q1").agent("codex");
    server.publish(&[request(1, "control"), moved, request(3, "oob")].map(|event| event.build()));

    for (granted, prompt) in [("metadata", "coder requests permission"), ("redacted", "private")] {
        let page = get_page(&server, &reader_token(granted), "/questions", &[("capture", "metadata")]);
        let question = &page["questions"][0];
        assert_eq!(question["event"]["data"]["prompt"], prompt, "{page}");
        assert_eq!(question["updates"][1]["data"]["prompt"], prompt, "{page}");
    }
}

#[test]
fn a_command_keeps_its_content_for_its_agent_but_not_for_a_metadata_reader() {
    let server = start_relay(&[("AEP_CORES", "1")]);
    let agent_token = token_with_grants(json!({"publish": true, "read": [{"capture": "metadata"}]}));
    let mut agent = server.open_websocket(&agent_token, "coder");
    agent.send_text(event("a/1", 1).build());
    agent.sync_with_ping();

    // The agent and the reader's WebSocket are members of one delivery class.
    agent.subscribe("all", "");
    let mut reader = LiveReader::open(&server, &reader_token("metadata"), "full");

    let answer = command_event("control.attention.respond", "a/1").string_field("subject", "q");
    let sent = answer.clone().data(r#"{"answer":{"option":"1","text":"private"}}"#).build();
    let mut operator = server.open_websocket(MAIN_TOKEN, "operator");
    operator.send_text(&sent);

    let lowered = answer.data(r#"{"answer":{"option":"1"}}"#).build();
    agent.expect_messages(&[sent]);
    reader.expect_events(std::slice::from_ref(&lowered));
    assert_eq!(server.replay(&reader_token("metadata"), "all").last(), Some(&lowered));
}

#[test]
fn content_outside_a_payload_object_is_removed_only_from_types_with_a_schema() {
    let server = AuthRelay::start(HS256);
    let events = [event("a/1", 1), event("a/1", 2).kind("session.ended"), event("a/1", 3).kind("x.acme.note.added")];
    let invalid = events.clone().map(|event| event.data(r#""private""#).json_field("args", r#"["private"]"#).build());

    server.publish(&invalid);
    let expected = [events[0].build(), events[1].build(), invalid[2].clone()];
    assert_stored_events(&server, &reader_token("metadata"), &[], &expected);
}

#[test]
fn an_event_that_a_relay_has_lowered_passes_a_metadata_grant_unchanged() {
    let [first, second] = [(); 2].map(|()| AuthRelay::start(HS256));
    let events = PAYLOADS.iter().zip(1..).map(|((kind, data, _), seq)| event("a/1", seq).kind(kind).data(data));
    first.publish(&Vec::from_iter(events.map(|event| event.capture("full").build())));

    let lowered = first.replay(&reader_token("metadata"), "all");
    second.publish(&lowered);
    assert_eq!(second.replay(&reader_token("metadata"), "all"), lowered);
}

#[test]
#[ignore = "needs unpublished test data"]
fn a_recorded_metadata_trace_passes_a_metadata_grant_unchanged() {
    let server = AuthRelay::start(HS256);
    let trace = require::test_data_text("traces/metadata.jsonl");
    server.publish(&Vec::from_iter(trace.lines().take(1000).map(str::to_owned)));

    let [mut limited, mut whole] = ["metadata", "full"].map(|level| server.replay(&reader_token(level), "all"));
    limited.sort();
    whole.sort();
    assert!(!whole.is_empty() && limited == whole);
}

#[test]
#[ignore = "needs Python"]
fn a_metadata_grant_hides_what_the_sdk_publishes_with_its_default_label() {
    let server = start_relay(&[]);
    let mut python = std::process::Command::new(require::python_with_modules(&["aep_sdk"]));
    let url = format!("http://{}", server.relay.address());
    let output = python.args(["-c", include_str!("sdk_default_labels.py"), &url, MAIN_TOKEN]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut events = parse_all(&Vec::from_iter(String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned)));
    assert_eq!(parse_all(&server.replay(&reader_token("redacted"), "all")), events);

    for (event, content) in events.iter_mut().zip(["prompt", "args", "result", "text"]) {
        assert_eq!(event["capture"], "metadata");
        event["data"].as_object_mut().unwrap().remove(content).unwrap();
    }
    assert_eq!(parse_all(&server.replay(&reader_token("metadata"), "all")), events);
}
