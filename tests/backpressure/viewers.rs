//! A reader whose grants are limited to sessions causes no backpressure. A reader of everything does.

use std::thread;

use serde_json::json;

use crate::cursor_client::{CursorMessage, CursorStream};
use crate::fixture::*;
use crate::lock_out_other_tests;
use crate::support::*;

const BURST_EVENTS: u64 = 9_000;
const ANONYMOUS: &str = "[auth.anonymous]\nread = [{ filter = { session = 'public/*' } }]\n";
const TRUST_ANN: &str = "[[auth.limit]]\nprincipal = 'jwt:ann'\nbackpressure = true\n";
const PUBLIC: &str = r#"{"session":"public/a"}"#;

#[derive(Debug, Clone, Copy)]
enum Binding {
    Stream,
    GzipStream,
    WebSocket,
}

/// Starts a relay whose write queues hold about 1 MiB.
fn start_relay(config: &str) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), &format!("{HS256}{ANONYMOUS}{config}"), |options| {
        options.token("main").env("AEP_LOG", "info").env("AEP_MAX_BODY", "1MiB").env("AEP_COMPRESSION", "on");
    })
}

fn limited_token(session: &str) -> String {
    token_with_grants(json!({"read": [{"filter": {"session": session}}]}))
}

fn events_of_size(session: &str, count: u64, bytes: usize) -> Vec<String> {
    let data = json!({"text": "x".repeat(bytes)}).to_string();
    (1..=count).map(|seq| event(session, seq).capture("metadata").data(&data).build()).collect()
}

fn publish_burst(server: &AuthRelay, events: &[String]) {
    events.chunks(1_000).for_each(|batch| server.relay.publish(batch));
}

/// Returns the iterations in which consumers caused backpressure.
fn congested_turns(server: &AuthRelay) -> u64 {
    server.relay.metric_sum("congested_turns", "")
}

/// Subscribes to `public/a` on a connection with a small receive buffer. An empty token is not sent.
fn open_slow_reader(server: &AuthRelay, token: &str, binding: Binding) -> Http {
    let bearer = format!("Bearer {token}");
    let (target, mut fields) = match binding {
        Binding::Stream => (path_with_query("/stream", &[("filter", PUBLIC)]), Vec::new()),
        Binding::GzipStream => (path_with_query("/stream", &[("filter", PUBLIC)]), vec![("Accept-Encoding", "gzip")]),
        Binding::WebSocket => ("/socket".to_owned(), UPGRADE.to_vec()),
    };
    fields.extend((!token.is_empty()).then_some(("Authorization", &*bearer)));
    let mut http = Http::connect_with_small_buffer(&server.relay);
    http.send(request_bytes("GET", &target, &fields, b""));

    if let Binding::WebSocket = binding {
        let mut ws = Ws::from_pending_upgrade(http);
        ws.exchange_hello("consumer", "viewer", "{}");
        ws.subscribe("s", &format!(r#""filter":{PUBLIC}"#));
        return ws.into_http();
    }
    let head = http.read_response_head();
    assert_eq!((head.status, head.header("content-encoding").is_some()), (200, matches!(binding, Binding::GzipStream)));
    http
}

/// Publishes far more to `public/a` than the readers read, in small and large events, beside another tenant's events.
fn outpace_readers(server: &AuthRelay, readers: &mut [Http]) {
    let mut dashboard = server.open_stream(&limited_token("tenant/*"), &[]);
    let public = [events_of_size("public/a", 200, 4_000), events_of_size("public/a", 1, 900_000)];
    for (public, tenant) in public.iter().zip(events_of_size("tenant/a", 200, 4_000).chunks(100)) {
        server.relay.publish(public);
        readers.iter_mut().for_each(|reader| _ = reader.read_exact(100));
        server.relay.publish(tenant);
        dashboard.expect_events(tenant);
    }
}

#[test]
fn slow_viewers_with_limited_grants_delay_no_publisher() {
    let _machine = lock_out_other_tests();
    let server = start_relay("");
    let mut viewers = Vec::new();
    for token in [limited_token("public/a"), limited_token("public/*"), String::new()] {
        for binding in [Binding::Stream, Binding::GzipStream, Binding::WebSocket] {
            viewers.push(open_slow_reader(&server, &token, binding));
        }
    }

    outpace_readers(&server, &mut viewers);
    wait_until("the uncompressed viewers lag", || server.relay.metric_sum("lagging", "") >= 6);
    assert_eq!(congested_turns(&server), 0);
}

#[test]
fn slow_reader_of_everything_and_slow_trusted_principal_cause_backpressure() {
    let _machine = lock_out_other_tests();
    for (config, token) in [("", token_with_grants(json!({"read": true}))), (TRUST_ANN, limited_token("public/*"))] {
        for binding in [Binding::Stream, Binding::WebSocket] {
            let server = start_relay(config);
            let _reader = open_slow_reader(&server, &token, binding);
            server.relay.publish(&events_of_size("public/a", 1, 900_000));
            wait_until(&format!("{binding:?} with {config:?} causes backpressure"), || congested_turns(&server) > 0);
        }
    }
}

#[test]
fn limited_viewer_with_a_cursor_gets_every_event_of_a_burst() {
    let _machine = lock_out_other_tests();
    let server = start_relay("");
    let token = limited_token("public/*");
    let target = path_with_query("GET /stream", &[("cursor", "now"), ("filter", PUBLIC)]);
    let mut stream = CursorStream::from_pending_response(server.send_request(&token, &target, &[], ""));
    stream.read_replay();
    let mut ws = server.open_websocket(&token, "viewer");
    ws.subscribe("s", &format!(r#""cursor":"now","filter":{PUBLIC}"#));
    while ws.read_json()["live"] != true {}

    // The burst is several times a write queue, and the viewers read only after it.
    let events = events_of_size("public/a", BURST_EVENTS, 250);
    publish_burst(&server, &events);
    assert_eq!(congested_turns(&server), 0);

    let from_stream = std::iter::from_fn(|| stream.next_message()).filter_map(|message| match message {
        CursorMessage::Event(event) => Some(event),
        CursorMessage::Cursor | CursorMessage::Live => None,
        CursorMessage::Notice(..) => panic!("{message:?}"),
    });
    assert!(from_stream.take(events.len()).eq(events.iter().cloned()));
    let from_ws = std::iter::repeat_with(|| ws.read_text()).filter(|text| !text.starts_with(r#"{"type":"cursor""#));
    assert!(from_ws.take(events.len()).eq(events.iter().cloned()));
}

#[test]
fn exporter_without_a_cursor_loses_nothing_if_it_reads_everything_or_is_trusted() {
    let _machine = lock_out_other_tests();
    let events = events_of_size("public/a", BURST_EVENTS, 250);
    for (config, token) in [("", token_with_grants(json!({"read": true}))), (TRUST_ANN, limited_token("public/*"))] {
        let server = start_relay(config);
        let mut exporter = server.open_stream(&token, &[]);
        thread::scope(|scope| {
            scope.spawn(|| publish_burst(&server, &events));
            wait_until("the exporter is behind", || congested_turns(&server) > 0);
            exporter.expect_events(&events);
        });
        assert_eq!(server.relay.metric_sum("dropped", ""), 0);
    }
}
