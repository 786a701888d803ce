//! Open connections end when a reload replaces `AEP_TOKEN` or the admin token, or turns authentication on.

use std::fs;

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const TOKEN_ONE: &str = "token-file = 'DIR/one'\n";
const TOKEN_TWO: &str = "token-file = 'DIR/two'\n";

#[track_caller]
fn expect_revoked(stream: &mut Http) {
    assert!(String::from_utf8_lossy(&stream.read_to_end()).contains(": token-revoked\n"));
}

/// Opens a stream, and waits until its response has begun.
#[track_caller]
fn open(server: &AuthRelay, token: &str, line: &str) -> Http {
    let mut stream = server.send_request(token, line, &[], "");
    assert_eq!(stream.read_response_head().status, 200, "{line}");
    stream
}

fn open_admin_stream(server: &AuthRelay, token: &str, target: &str) -> Http {
    let mut stream = server.send_admin_request(token, &format!("GET {target}"));
    assert_eq!(stream.read_response_head().status, 200, "{target}");
    if target == "/tail" {
        // The second comment confirms the subscription.
        (0..2).for_each(|_| _ = stream.read_until_inclusive(b": open").unwrap());
    }
    stream
}

#[track_caller]
fn publish(server: &AuthRelay, token: &str, event: &str) {
    wait_until("the token publishes", || server.request_and_read_response(token, "POST /events", event).status == 202);
}

#[test]
fn every_change_of_the_token_ends_every_kind_of_connection_that_relied_on_it() {
    let with_jwts = format!("{TOKEN_ONE}{HS256}");
    for (before, token, after) in [
        (TOKEN_ONE, "secret-one", TOKEN_TWO),
        (&with_jwts, "secret-one", &*format!("{TOKEN_TWO}{HS256}")),
        (&with_jwts, "secret-one", HS256),
        ("", "", TOKEN_ONE),
        ("", "ignored", HS256),
    ] {
        let server = AuthRelay::start(&format!("sessions = true\n{before}"));
        let query = format!("GET /stream?access_token={token}");
        // Only the relay's own subscription for `/tail` is exempt.
        let mut marked = server.send_request(token, "GET /stream", &[("aep-relay-process", "Bearer secret-one")], "");
        assert_eq!(marked.read_response_head().status, 200);
        let mut streams = [
            marked,
            open(&server, token, "GET /stream"),
            open(&server, "", &query),
            open(&server, token, "GET /aep/events?session_id=s"),
        ];
        let mut with_cursor = open(&server, token, "GET /stream?cursor=now");
        let mut agent = server.open_websocket(token, "agent");
        let mut before_hello = Ws::from_pending_upgrade(server.send_request(token, "GET /socket", &[], ""));

        server.reload(&format!("sessions = true\n{after}"));

        streams.iter_mut().for_each(expect_revoked);
        assert!(String::from_utf8_lossy(&with_cursor.read_to_end()).contains("token-revoked"));
        assert_eq!(agent.read_json()["reason"], "token-revoked");
        agent.expect_close(1008);
        before_hello.expect_close(1008);
    }
}

#[test]
fn a_rewritten_token_file_ends_connections_that_moved_and_their_commands_without_a_signal() {
    let server = AuthRelay::start_with(AuthFiles::new(), TOKEN_ONE, |options| {
        _ = options.override_timeout_ms("RENEWAL_POLL", 50)
    });
    let mut clients: Vec<_> = (0..24)
        .map(|index| {
            let session = format!("session-{index}");
            let mut sse = server.open_stream("secret-one", &[("filter", &json!({"session": session}).to_string())]);
            let mut ws = server.open_websocket("secret-one", "agent");
            let events = numbered_events(&session, 1..=1);
            ws.send_text(&events[0]);
            sse.expect_events(&events);
            (sse, ws)
        })
        .collect();
    wait_until("a connection has moved", || server.relay.stderr().contains("connection moved"));

    fs::write(server.files.0.join("one"), "renewed").unwrap();

    for (sse, ws) in &mut clients {
        assert_eq!(sse.remaining_messages(), [Message::Comment("token-revoked".into())]);
        assert_eq!(ws.read_json()["reason"], "token-revoked");
    }
    let mut agent = server.open_websocket("renewed", "agent");
    agent.send_text(event("new", 1).build());
    agent.sync_with_ping();
    let (_, mut former) = clients.remove(0);
    former.send_text(event("new", 0).kind("control.cancel").build());
    former.expect_close(1008);
    assert_eq!(fetch_roster(&mut agent), ["new"], "a command has arrived, or a claim has outlived its token");
}

#[test]
fn a_reload_ends_no_connection_whose_token_is_unchanged() {
    let rest = format!("devices = true\n{HS256}devices = true\n");
    let server = AuthRelay::start(&format!("{TOKEN_ONE}{rest}"));
    let jwt = token_with_grants(json!({"read": true}));
    let [mut shared, mut scoped] = ["secret-one", &jwt].map(|token| server.open_stream(token, &[]));
    let id = "7f0c3a52-6a0e-4d0b-9b53-0c1f6f1d2a11";
    let desktop = json!({"id": id, "type": "desktop", "name": "desk"}).to_string();
    assert_eq!(server.request_and_read_response(&jwt, "POST /api/devices", &desktop).status, 201);
    let mut device =
        Ws::from_pending_upgrade(server.send_request(&jwt, "GET /devices/socket", &[("X-Client-Type", "desktop")], ""));
    device.send_text(json!({"type": "register", "deviceId": id, "relayProtocolVersion": "1.0"}).to_string());
    assert_eq!(device.read_json()["type"], "registered");
    // This connection opens its stream only after the change.
    let mut reused = server.send_request("secret-one", "GET /history", &[], "");
    assert_eq!(reused.read_response().status, 200);
    let events = numbered_events("s", 1..=2);

    fs::write(server.files.0.join("copy"), "secret-one").unwrap();
    server.reload(&format!("token-file = 'DIR/copy'\nbuffer = 77\n{rest}"));
    server.reload(&format!("token-file = 'DIR/missing'\n{rest}"));
    publish(&server, "secret-one", &events[0]);
    shared.expect_events(&events[..1]);

    server.reload(&format!("{TOKEN_TWO}{rest}"));
    assert_eq!(shared.next_comment(), "token-revoked");
    reused.send(request_bytes("GET", "/stream", &[("Authorization", "Bearer secret-two")], b""));
    let mut reused = Sse::from_pending_response(reused).0;
    publish(&server, "secret-two", &events[1]);
    scoped.expect_events(&events);
    reused.expect_events(&events[1..]);
    device.send_text("[]");
    assert_eq!(device.read_json()["code"], "invalidFrame");
}

#[test]
fn an_upload_that_outlives_the_token_is_refused() {
    let server = AuthRelay::start_with(AuthFiles::new(), TOKEN_ONE, |options| _ = options.env("AEP_CORES", 1));
    let mut stream = open(&server, "secret-one", "GET /stream");
    let body = event("s", 1).build();
    let mut http = Http::connect(&server.relay);
    let fields = format!("Content-Type: application/json\r\nContent-Length: {}\r\nExpect: 100-continue", body.len());
    http.send(format!("POST /events HTTP/1.1\r\nHost: r\r\nAuthorization: Bearer secret-one\r\n{fields}\r\n\r\n"));
    assert!(http.read_until_inclusive(b"\r\n\r\n").unwrap().starts_with(b"HTTP/1.1 100"));

    server.reload(TOKEN_TWO);
    expect_revoked(&mut stream);
    http.send(body);

    let response = http.read_response();
    assert_eq!((response.status, response.header("www-authenticate")), (401, Some("Bearer")));
}

#[test]
fn admin_streams_end_with_the_admin_token_and_outlast_the_relays_token() {
    let config = |token| format!("admin = 0\nadmin-token-file = 'DIR/secret'\n{token}");
    let server = AuthRelay::start(&config(""));
    let mut streams = ["/tail", "/live"].map(|target| open_admin_stream(&server, SECRET, target));

    for (setting, token) in [(TOKEN_ONE, "secret-one"), (TOKEN_TWO, "secret-two")] {
        server.reload(&config(setting));
        publish(&server, token, &event(token, 1).build());
        assert!(streams[0].read_until_inclusive(token.as_bytes()).is_some(), "{token}");
    }

    let mut client = server.open_stream("secret-two", &[]);
    fs::write(server.files.0.join("secret"), "renewed").unwrap();
    server.relay.reload();
    streams.iter_mut().for_each(expect_revoked);
    let events = numbered_events("s", 1..=1);
    publish(&server, "secret-two", &events[0]);
    client.expect_events(&events);
}

#[test]
fn without_an_admin_token_admin_streams_end_with_the_relays_token() {
    for (before, token, after) in [("", "", TOKEN_ONE), ("", "", HS256), (TOKEN_ONE, "secret-one", TOKEN_TWO)] {
        let server = AuthRelay::start(&format!("admin = 0\n{before}"));
        let mut streams = ["/tail", "/live"].map(|target| open_admin_stream(&server, token, target));

        server.reload(&format!("admin = 0\n{after}"));

        streams.iter_mut().for_each(expect_revoked);
    }
}
