//! Runs the activity relay and two stub protocols behind one gateway.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::engine::service::{ConnId, CoreId};
use crate::engine::tests::harness::{Client, Outcome, Server, start_with_service, wait_until};
use crate::gateway::tests::stub_protocols::{CallLog, Chat, Notes, RecordingProtocol};
use crate::gateway::{Gateway, GatewayConfig, LiveSettings, Protocols};
use crate::limits::{DeviceLimits, Limits};
use crate::ops::auth::{Access, Token};
use crate::ops::metrics::{Endpoint, Metrics, StatusClass};
use crate::ops::origins::Origins;
use crate::relay::{Relay, Shared};

const TOKEN: &str = "secret";
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
const TEXT: u8 = 0x81;

fn start_three_protocol_server(cores: usize, token: Option<&str>) -> (Server, CallLog) {
    start_three_protocol_server_with(
        cores,
        token,
        Limits { body_time: Duration::from_millis(300), ..Limits::default() },
    )
}

fn start_three_protocol_server_with(cores: usize, token: Option<&str>, limits: Limits) -> (Server, CallLog) {
    let metrics = Metrics::new(cores);
    let shared = Arc::new(Shared::new(limits.clone(), cores, token.is_some()));
    let config = GatewayConfig {
        access: Access::new(token.map(|token| Token::parse(token.as_bytes()).unwrap())),
        origins: Origins::Listed(vec!["https://good.example".into()]),
        hosts: None,
        exposition: Some(metrics.clone()),
        page: true,
        cell: None,
    };
    let gateway = Arc::new(LiveSettings::new(config, limits.clone()));
    let record = CallLog::default();
    let server = start_with_service(cores, limits, &metrics, |core: CoreId| {
        let relay = Relay::new(core, Arc::clone(&shared), metrics.core(usize::from(core.0)));
        let notes = Notes::new(1000);
        let record = |name| (name, Arc::clone(&record));
        let first = record("relay");
        let second = record("notes");
        let third = record("chat");
        let protocols = Protocols::new(
            RecordingProtocol { name: first.0, record: first.1, protocol: relay },
            RecordingProtocol { name: second.0, record: second.1, protocol: notes },
            RecordingProtocol { name: third.0, record: third.1, protocol: Chat::default() },
        );
        Gateway::new(Arc::clone(&gateway), protocols)
    });
    (server, record)
}

fn send_request(client: &mut Client, request: &str, fields: &str, body: &str) {
    let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    client.send(format!("{request} HTTP/1.1\r\nHost: x\r\n{fields}{length}\r\n{body}"));
}

/// Reads a response, and returns its head and body.
fn read_response(client: &mut Client) -> (String, String) {
    let head = client.read_until_inclusive("\r\n\r\n");
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
    let body = client.read_exactly(length.map_or(0, |length| length.parse().unwrap()));
    (head, String::from_utf8(body).unwrap())
}

fn parse_status(head: &str) -> u16 {
    head["HTTP/1.1 ".len()..][..3].parse().unwrap()
}

fn connect_expecting_status(server: &Server, request: &str, fields: &str, wanted: u16) -> Client {
    let mut client = server.connect();
    send_request(&mut client, request, fields, "");
    let head = client.read_until_inclusive("\r\n\r\n");
    assert_eq!(parse_status(&head), wanted, "{request}: {head}");
    client
}

fn event_json(id: &str) -> String {
    format!(
        "{{\"aep\":\"0.1\",\"id\":\"{id}\",\"type\":\"run.started\",\"time\":\"2026-01-01T12:00:00Z\",\
         \"source\":\"aep://laptop/agent/coder\",\"agent\":\"coder\",\"session\":\"s1\",\"seq\":1}}"
    )
}

fn publish(client: &mut Client, id: &str) {
    send_request(client, "POST /events", "Content-Type: application/json\r\n", &event_json(id));
    assert_eq!(read_response(client).1, "{\"accepted\":1}");
}

/// Returns each connection's `(protocol, callback)` pairs, in order.
fn callbacks_by_connection(record: &CallLog) -> HashMap<(CoreId, ConnId), Vec<(&'static str, &'static str)>> {
    let mut calls: HashMap<_, Vec<_>> = HashMap::new();
    for &(protocol, core, conn, call) in record.lock().unwrap().iter() {
        calls.entry((core, conn)).or_default().push((protocol, call));
    }
    calls
}

#[test]
fn each_protocol_gets_callbacks_only_for_its_own_connections() {
    for cores in [1, 2, 4] {
        let (mut server, record) = start_three_protocol_server(cores, None);
        let mut relay: Vec<Client> =
            (0..5).map(|_| connect_expecting_status(&server, "GET /stream", "", 200)).collect();
        let mut notes: Vec<Client> = (0..5).map(|_| connect_expecting_status(&server, "GET /notes", "", 200)).collect();
        let mut chat: Vec<Client> =
            (0..5).map(|_| connect_expecting_status(&server, "GET /chat", UPGRADE, 101)).collect();
        for client in &mut relay {
            assert_eq!(client.read_chunk().as_deref(), Some(": open\n\n"));
        }
        for client in &mut notes {
            assert_eq!(client.read_chunk().as_deref(), Some(": notes\n\n"));
        }
        let mut publisher = server.connect();
        publish(&mut publisher, "e1");
        let mut writer = server.connect();
        send_request(&mut writer, "POST /notes", "", "a note");
        assert_eq!(parse_status(&read_response(&mut writer).0), 202);
        chat[0].send_frame(TEXT, b"hello");
        for client in &mut relay {
            let event = client.read_chunk().unwrap();
            assert!(event.contains("\"id\":\"e1\""), "{event}");
        }
        for client in &mut notes {
            assert_eq!(client.read_chunk().as_deref(), Some("data: a note\n\n"));
        }
        for client in &mut chat {
            assert_eq!(client.read_frame(), (TEXT, b"hello".to_vec()));
        }
        drop((relay, notes, chat, publisher, writer));
        wait_until("all are gone", || record.lock().unwrap().iter().filter(|(.., call)| *call == "gone").count() == 17);
        server.request_stop();
        assert_eq!(server.wait_for_exit(), Outcome::Drained);
        let calls = callbacks_by_connection(&record);
        assert_eq!(calls.len(), 17);
        let mut connections: HashMap<&str, usize> = HashMap::new();
        for (conn, calls) in &calls {
            let (protocol, first) = calls[0];
            *connections.entry(protocol).or_default() += 1;
            assert!(calls.iter().all(|(other, _)| *other == protocol), "{conn:?}: {calls:?}");
            assert_eq!(first, "request");
            let ends: Vec<&str> = calls.iter().rev().take(2).map(|(_, call)| *call).collect();
            assert_eq!(ends, ["gone", "closing"], "{conn:?}: {calls:?}");
        }
        assert_eq!(connections, HashMap::from([("relay", 6), ("notes", 6), ("chat", 5)]), "{cores} cores");
    }
}

#[test]
fn keep_alive_connection_belongs_to_the_protocol_of_its_last_request() {
    let (server, record) = start_three_protocol_server(1, None);
    let mut client = server.connect();
    for (request, body) in [
        ("GET /notes/one", "one"),
        (
            "GET /healthz",
            "{\"ok\":true,\"sessions\":0,\"subscribers\":0,\"connections\":0,\"notes\":0,\"chat\":0,\"uptime_s\":0}",
        ),
        ("GET /notes/later", "later"),
        ("GET /connections", "\"connections\":[]}"),
        ("GET /notes/two", "two"),
        ("GET /nowhere", "{\"error\":\"not-found\",\"detail\":\"no such path\"}"),
        ("GET /connections", "\"connections\":[]}"),
    ] {
        send_request(&mut client, request, "", "");
        let answer = read_response(&mut client).1;
        assert!(answer.ends_with(body), "{request}: {answer}");
    }
    drop(client);
    let gone = |record: &CallLog| record.lock().unwrap().iter().any(|(.., call)| *call == "gone");
    wait_until("it is gone", || gone(&record));
    let calls: Vec<_> = record.lock().unwrap().iter().map(|(protocol, _, _, call)| (*protocol, *call)).collect();
    let expected = [
        ("notes", "request"),
        ("notes", "request"),
        ("relay", "request"),
        ("notes", "request"),
        ("relay", "request"),
        ("relay", "closing"),
        ("relay", "gone"),
    ];
    assert_eq!(calls, expected);
    // After a request to one of the gateway's own routes, the connection belongs to no protocol.
    record.lock().unwrap().clear();
    let mut client = server.connect();
    for request in ["GET /notes/one", "GET /healthz"] {
        send_request(&mut client, request, "", "");
        assert_eq!(parse_status(&read_response(&mut client).0), 200);
    }
    drop(client);
    server.wait_until_metric(
        "it is gone",
        |core| core.connections.value(crate::ops::metrics::ConnectionKind::Http),
        |now| now == 0,
    );
    let calls: Vec<_> = record.lock().unwrap().iter().map(|(protocol, _, _, call)| (*protocol, *call)).collect();
    assert_eq!(calls, [("notes", "request")]);
}

#[test]
fn drain_closes_the_connections_of_all_three_protocols() {
    for cores in [1, 2, 4] {
        let (mut server, _) = start_three_protocol_server(cores, None);
        let mut relay = connect_expecting_status(&server, "GET /stream", "", 200);
        let mut notes = connect_expecting_status(&server, "GET /notes", "", 200);
        let mut chat = connect_expecting_status(&server, "GET /chat", UPGRADE, 101);
        server.request_stop();
        assert!(relay.read_to_end().ends_with(b"0\r\n\r\n"));
        let text = String::from_utf8(notes.read_to_end()).unwrap();
        assert!(text.contains(": no more notes\n\n"), "{text}");
        let (first, payload) = chat.read_frame();
        assert_eq!((first, payload), (0x88, [&4000_u16.to_be_bytes(), b"no more chat".as_slice()].concat()));
        drop((relay, notes, chat));
        assert_eq!(server.wait_for_exit(), Outcome::Drained, "{cores} cores");
    }
}

#[test]
fn engine_rejection_uses_the_protocols_error_format_and_the_requests_cors_headers() {
    let (server, _) = start_three_protocol_server(1, None);
    for (origin, allowed) in [("https://good.example", true), ("", false)] {
        for (path, form, rest, wanted) in [
            ("/notes", "notes: ", "Transfer-Encoding: chunked\r\n\r\n7d0\r\n".to_owned() + &"x".repeat(1001), 413),
            ("/notes", "notes: ", "Content-Length: 5\r\n\r\nhe".to_owned(), 408),
            ("/notes", "notes: ", "Transfer-Encoding: chunked\r\n\r\nzz\r\n".to_owned(), 400),
            ("/events", "{\"error\":\"timeout\"", "Content-Length: 5\r\n\r\nhe".to_owned(), 408),
            ("/notes", "{\"error\":\"expectation-failed\"", "Expect: tea\r\n\r\n".to_owned(), 417),
        ] {
            let mut client = server.connect();
            let origin = if origin.is_empty() { String::new() } else { format!("Origin: {origin}\r\n") };
            let json = "Content-Type: application/json\r\n";
            client.send(format!("POST {path} HTTP/1.1\r\nHost: x\r\n{json}{origin}{rest}"));
            let (head, body) = read_response(&mut client);
            assert_eq!(parse_status(&head), wanted, "{path}: {head}");
            assert!(body.starts_with(form), "{path} {wanted}: {body}");
            assert_eq!(head.contains("access-control-allow-origin: https://good.example\r\n"), allowed, "{head}");
            assert!(head.contains("vary: Origin\r\n"), "{head}");
        }
    }
    // A malformed request has no path to route by, so the error has the default format.
    let mut client = server.connect();
    client.send("POST /notes HTTP/1.1\nHost: x\r\n\r\n");
    assert!(read_response(&mut client).1.starts_with("{\"error\":\"bad-request\""));
}

#[test]
fn each_route_enforces_its_own_access_rule() {
    let bearer = |token: &str| format!("Authorization: Bearer {token}\r\n");
    for (token, request, fields, wanted) in [
        (None, "GET /notes/a%20b", String::new(), 200),
        (None, "DELETE /notes/a", String::new(), 403),
        (None, "DELETE /notes/a", bearer(TOKEN), 403),
        (None, "PUT /notes/a", String::new(), 405),
        (None, "GET /notes/a/b", String::new(), 404),
        (Some(TOKEN), "GET /notes/a", String::new(), 200),
        (Some(TOKEN), "DELETE /notes/a", String::new(), 401),
        (Some(TOKEN), "DELETE /notes/a", bearer("other"), 401),
        (Some(TOKEN), "DELETE /notes/a", bearer(TOKEN), 204),
        (Some(TOKEN), "GET /notes", String::new(), 401),
        (Some(TOKEN), "GET /notes", bearer(TOKEN), 200),
        (Some(TOKEN), "GET /notes?access_token=secret", String::new(), 200),
        (Some(TOKEN), "DELETE /notes/a?access_token=secret", String::new(), 401),
        (Some(TOKEN), "GET /chat", bearer(TOKEN) + UPGRADE, 401),
        (Some(TOKEN), "GET /chat", bearer("mine") + UPGRADE, 101),
        (Some(TOKEN), "GET /chat", UPGRADE.to_owned(), 101),
    ] {
        let (server, _) = start_three_protocol_server(1, token);
        let mut client = server.connect();
        send_request(&mut client, request, &fields, "");
        let (head, body) = read_response(&mut client);
        assert_eq!(parse_status(&head), wanted, "{token:?} {request} {fields}: {head}");
        match wanted {
            200 if request == "GET /notes/a%20b" => assert_eq!(body, "a%20b", "as it came"),
            401 if request.contains("/notes") => {
                assert_eq!(body, "notes: Unauthorized");
                assert!(head.contains("www-authenticate: Bearer\r\n"), "{head}");
            }
            401 => assert_eq!(body, "chat: not mine"),
            403 => assert_eq!(body, "notes: Forbidden"),
            405 => {
                assert_eq!(body, "notes: Method");
                assert!(head.contains("allow: GET, DELETE, OPTIONS\r\n"), "{head}");
            }
            _ => {}
        }
    }
}

#[test]
fn deferred_response_is_counted_like_an_immediate_one() {
    let (server, _) = start_three_protocol_server(1, None);
    let count =
        |endpoint, status| server.metrics.sum(|core| core.requests.value((endpoint, StatusClass::from_status(status))));
    let mut client = server.connect();
    send_request(&mut client, "GET /notes/one", "", "");
    read_response(&mut client);
    send_request(&mut client, "GET /notes/later", "", "");
    read_response(&mut client);
    assert_eq!(count(Endpoint::Other, 200), 2);
    publish(&mut client, "e1");
    assert_eq!(count(Endpoint::Events, 202), 1);
    send_request(&mut client, "GET /connections", "", "");
    read_response(&mut client);
    assert_eq!(count(Endpoint::Connections, 200), 1);
    let _stream = connect_expecting_status(&server, "GET /stream", "", 200);
    assert_eq!(count(Endpoint::Stream, 200), 1);
    send_request(&mut client, "POST /events", "Content-Type: text/plain\r\n", "x");
    read_response(&mut client);
    assert_eq!(count(Endpoint::Events, 415), 1);
}

#[test]
fn health_checks_and_allowed_protocol_input_are_served_during_a_drain() {
    let devices = DeviceLimits { on: true, drain_time: Duration::from_secs(200), ..DeviceLimits::default() };
    let limits = Limits { devices, drain_time: Duration::from_secs(2000), ..Limits::default() };
    let (mut server, _) = start_three_protocol_server_with(1, None, limits);
    // An incomplete upload counts as work in progress, which keeps the port open.
    let mut writer = server.connect();
    writer.send("POST /notes HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n");
    writer.read_until_inclusive("\r\n\r\n");
    server.request_stop();
    let status_of = |path: &str| {
        let mut client = server.connect();
        send_request(&mut client, &format!("GET {path}"), "", "");
        parse_status(&read_response(&mut client).0)
    };
    wait_until("it drains", || status_of("/events") == 503);
    assert_eq!([status_of("/healthz"), status_of("/metrics"), status_of("/notes/a")], [200, 503, 503]);
    let mut chat = connect_expecting_status(&server, "GET /chat", UPGRADE, 101);
    chat.send_frame(TEXT, b"late");
    assert_eq!(chat.read_frame(), (TEXT, b"late".to_vec()));
    writer.send("hello");
    assert_eq!(parse_status(&read_response(&mut writer).0), 202);
    assert_eq!(chat.read_frame().0, 0x88);
    drop((writer, chat));
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
}
