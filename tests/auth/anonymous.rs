//! Clients that `[auth.anonymous]` admits without a token.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::settings::run_cli_with_config;
use crate::support::*;

pub const PUBLIC: &str = "[auth.anonymous]\nread = [{ filter = { session = 'public/*' } }]\n";

fn start_relay(settings: &str) -> AuthRelay {
    AuthRelay::start(&format!("{settings}\n{HS256}{PUBLIC}"))
}

fn get_json(server: &AuthRelay, token: &str, target: &str) -> Value {
    let response = server.request_and_read_response(token, &format!("GET {target}"), "");
    assert_eq!(response.status, 200, "{target}: {}", response.text());
    response.json()
}

#[test]
fn an_anonymous_client_reads_only_public_sessions() {
    let server = start_relay("");
    let mut stream = server.open_stream("", &[]);
    let mut ws = server.open_websocket("", "viewer");
    ws.subscribe("all", "");
    let public = [event("public/a", 1).build()];

    server.publish(&[event("private", 1).build(), event("public", 1).build(), agent_event("agent.presence").build()]);
    server.publish(&public);

    stream.expect_events(&public);
    ws.expect_messages(&public);
    assert_eq!(server.replay("", "all"), public);
    let sessions = get_json(&server, "", "/history")["sessions"].take();
    assert_eq!(Vec::from_iter(sessions.as_array().unwrap().iter().map(|entry| &entry["session"])), ["public/a"]);
    assert_eq!(get_json(&server, "", "/history?session=public/a")["last"]["seq"], 1);
    for limit in [0, 10] {
        let [mut private, mut unknown] =
            ["private", "unknown"].map(|name| get_json(&server, "", &format!("/history?session={name}&limit={limit}")));
        for page in [&mut private, &mut unknown] {
            page["session"].take();
        }
        assert_eq!(private, unknown);
    }
    for line in ["GET /events", "HEAD /events", "GET /.well-known/aep", "GET /viewers?session=public/a"] {
        assert_eq!(server.request_status("", line), 200, "{line}");
    }
    assert_eq!(server.request_status("", "GET /viewers?session=private"), 403);
}

#[test]
fn the_ceiling_is_metadata_unless_an_entry_states_another() {
    let read = "[{ filter = { session = 'a' } }, { filter = { session = 'b' }, capture = 'full' }]";
    let server = AuthRelay::start(&format!("{HS256}[auth.anonymous]\nread = {read}"));
    let mut stream = server.open_stream("", &[("capture", "full")]);
    let data = r#"{"call_id":"c","tool":{"name":"shell"},"args":{"line":"secret"}}"#;

    for (session, has_content) in [("a", false), ("b", true)] {
        server.publish(&[event(session, 1).kind("tool.requested").capture("full").data(data).build()]);
        assert_eq!(stream.next_event().contains("secret"), has_content, "{session}");
    }
}

#[test]
fn every_other_request_gets_the_same_response_as_without_the_table() {
    let start = |config: &str| {
        let files = AuthFiles::new();
        let map = files.0.join("cells.map");
        std::fs::write(&map, "/ west\nfar east\n").unwrap();
        let config = format!("sessions = true\ndevices = true\npost-commands = true\n{HS256}{config}");
        AuthRelay::start_with(files, &config, |options| {
            options.env("AEP_CELL", "west").env("AEP_CELL_MAP", map.display());
        })
    };
    let servers = [start(""), start(PUBLIC)];

    for (line, status) in [
        ("GET /healthz", 200),
        ("GET /cells?key=public", 401),
        ("GET /connections", 401),
        ("GET /questions", 401),
        ("GET /metrics", 401),
        ("POST /events", 401),
        ("DELETE /history?session=public/a", 401),
        ("GET /history?erasable=1&prefix=public/", 401),
        ("GET /history?session=public/a&copy=1", 401),
        ("GET /stream?prefix=public/&old_copy=1", 401),
        ("GET /aep/events?session_id=public/a", 401),
        ("POST /aep/events?session_id=public/a", 401),
        ("GET /aep/api/stats", 401),
        ("GET /api/devices", 401),
    ] {
        let [without, with] = servers.each_ref().map(|server| {
            let response = server.request_and_read_response("", line, "");
            (response.status, response.text(), response.header("www-authenticate").map(str::to_owned))
        });
        assert_eq!(with, without, "{line}");
        assert_eq!(with.0, status, "{line}");
    }
    assert_eq!(servers.each_ref().map(|server| server.request_status("", "GET /stream?prefix=public/")), [401, 200]);
    assert_eq!(servers.each_ref().map(|server| server.request_status("", "GET /stream?prefix=far/")), [401, 421]);
}

#[test]
fn an_invalid_token_is_never_treated_as_no_token() {
    let server = start_relay("");
    let expired = format!("Bearer {}", signed_token(json!({"exp": 1})));
    let status = |line: &str, header| server.send_request("", line, header, "").read_response_head().status;

    let headers = ["Bearer wrong", "Bearer", &expired, "forgot-the-scheme", "Token wrong"]
        .map(|value| [("Authorization", value)]);
    for header in &headers {
        for line in ["GET /stream", "GET /socket", "GET /history", "GET /viewers?session=public/a", "GET /events"] {
            assert_eq!(status(line, header), 401, "{line} {header:?}");
        }
    }
    for line in ["GET /stream?access_token=wrong", "GET /stream?access_token=", "HEAD /events?access_token=wrong"] {
        assert_eq!(status(line, &[]), 401, "{line}");
    }
    assert_eq!(status("GET /stream", &[("Authorization", "Basic YTpi")]), 200);
    assert_eq!(server.request_status(&token_with_grants(json!({"publish": true})), "GET /stream"), 403);
}

#[test]
fn another_origins_page_reads_anonymously_but_cannot_use_a_proxys_token() {
    let server = start_relay("");
    let page = [("Origin", "https://other.example"), ("Sec-Fetch-Site", "cross-site"), ("Cookie", "sign-on=1")];
    let reader = token_with_grants(json!({"read": true}));

    for (line, status) in [("GET /stream", 200), ("GET /socket", 101)] {
        assert_eq!(server.send_request("", line, &page, "").read_response_head().status, status);
        server.send_request(&reader, line, &page, "").read_response().expect_error(403, "forbidden-origin");
    }

    let listed = start_relay("origins = 'https://own.example'");
    assert_eq!(listed.send_request("", "GET /socket", &page, "").read_response_head().status, 403);
    assert_eq!(start_relay("hosts = 'other.example'").request_status("", "GET /stream"), 421);
}

#[test]
fn an_anonymous_websocket_cannot_publish_command_claim_or_list() {
    let server = start_relay("");
    let all = token_with_grants(json!({"publish": true, "read": true, "command": true, "inspect": true}));
    let mut agent = server.open_websocket(&all, "agent");
    let published = [event("public/a", 1).build()];
    agent.send_text(&published[0]);
    agent.sync_with_ping();
    let mut viewer = Ws::from_pending_upgrade(server.send_request("", "GET /socket", &[], ""));
    viewer.exchange_hello("both", "forged", r#"{"control":{"accepts":["control.cancel"]}}"#);

    for frame in [
        r#"{"type":"roster"}"#.to_owned(),
        event("public/b", 1).build(),
        command_event("control.cancel", "public/a").build(),
        dismissal_event("public/a", "question").build(),
    ] {
        viewer.send_text(frame);
        viewer.expect_error("unauthorized");
    }

    assert_eq!(fetch_roster(&mut agent), ["public/a"]);
    assert_eq!(server.replay(&all, "all"), published);
    let connections = get_json(&server, &all, "/connections");
    assert_eq!(connections["connections"].as_array().unwrap().len(), 2);
    assert!(!connections.to_string().contains("forged"), "{connections}");
}

#[test]
fn a_reload_adds_widens_narrows_and_removes_anonymous_access() {
    let config = |sessions| format!("{HS256}[auth.anonymous]\nread = [{{ filter = {{ session = {sessions} }} }}]");
    let server = AuthRelay::start(HS256);
    let mut reader = server.open_stream(&token_with_grants(json!({"read": true})), &[]);
    assert_eq!(server.request_status("", "GET /stream"), 401);

    server.reload(&config("'a'"));
    let mut first = server.open_stream("", &[]);
    server.reload(&config("['a', 'b']"));
    let mut second = server.open_stream("", &[]);
    let mut ws = server.open_websocket("", "viewer");

    server.reload(&config("'a'"));
    assert_eq!(second.remaining_messages(), [Message::Comment("token-narrowed".into())]);
    assert_eq!(ws.read_json()["reason"], "token-narrowed");
    ws.expect_close(1008);
    let published = [event("a", 1).build()];
    server.publish(&published);
    first.expect_events(&published);

    server.reload(HS256);
    assert_eq!(first.remaining_messages(), [Message::Comment("token-revoked".into())]);
    assert_eq!(server.request_status("", "GET /stream"), 401);
    reader.expect_events(&published);
}

#[test]
fn adding_the_table_to_an_open_relay_ends_its_unrestricted_streams() {
    let server = AuthRelay::start("");
    server.relay.publish(&[event("private", 1).build()]);
    let mut stream = server.open_stream("", &[]);

    server.reload(PUBLIC);

    assert_eq!(stream.remaining_messages(), [Message::Comment("token-revoked".into())]);
    wait_until("publishing needs a token", || server.request_status("", "POST /events") == 401);
    assert_eq!(server.replay("", "all"), [""; 0]);
    wait_until("the operator is warned", || server.relay.stderr().contains("no client can publish"));
}

#[test]
fn anonymous_clients_get_at_most_half_of_the_connections() {
    let server = start_relay("max-connections = 12\nprincipal-connections = 2");
    let reader = token_with_grants(json!({"read": true}));
    // Each stream names another session, so some of them move to the other core.
    let follow =
        |number| server.open_stream("", &[("filter", &json!({"session": format!("public/{number}")}).to_string())]);
    let mut streams: Vec<_> = (0..4).map(follow).collect();
    let _ws = server.open_websocket("", "viewer");
    let mut idle = server.send_request("", "GET /history", &[], "");
    assert_eq!(idle.read_response().status, 200);

    for line in ["GET /stream", "GET /socket", "GET /history"] {
        let mut refused = server.send_request("", line, &[], "");
        let response = refused.read_response();
        response.expect_error(503, "busy");
        assert!(response.closes_connection() && response.header("retry-after").is_some());
    }
    let notice = server.request_and_read_response("", "GET /stream?cursor=now", "");
    assert!(notice.status == 200 && notice.text().contains("busy"), "an EventSource must retry");
    let _dashboard = server.open_stream(&reader, &[]);

    // A connection that already counts may continue, and stops counting once it presents a token.
    for fields in [&[][..], &[("Authorization", &*format!("Bearer {reader}"))]] {
        idle.send(request_bytes("GET", "/history", fields, b""));
        assert_eq!(idle.read_response().status, 200);
    }
    let _sixth = follow(4);
    assert_eq!(server.request_status("", "GET /stream"), 503);
    streams.pop();
    wait_until("a closed stream frees its place", || server.request_status("", "GET /stream") == 200);
}

#[test]
fn an_anonymous_client_cannot_enter_the_publishers_reserve() {
    let server = start_relay("max-connections = 4");
    let reader = token_with_grants(json!({"read": true}));
    let _readers = [(); 4].map(|()| server.open_stream(&reader, &[]));

    for line in ["GET /socket", "GET /history", "GET /events", "GET /stream"] {
        assert_eq!(server.request_status("", line), 503, "{line}");
    }
    server.publish(&[event("public/a", 1).build()]);
}

#[test]
fn the_api_description_marks_exactly_the_anonymous_operations() {
    let server = AuthRelay::start(HS256);
    let anonymous_operations = || {
        let document = get_json(&server, &token_with_grants(json!({})), "/openapi.json");
        let mut found = Vec::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            let is_anonymous = |operation: &Value| {
                operation["security"].as_array().is_some_and(|any| any.contains(&json!({})))
                    && operation["responses"].get("401").is_some()
            };
            let methods = methods.as_object().unwrap().iter().filter(|(_, operation)| is_anonymous(operation));
            found.extend(methods.filter(|(method, _)| *method != "head").map(|(method, _)| format!("{method} {path}")));
        }
        found.sort();
        found
    };
    assert_eq!(anonymous_operations(), [""; 0]);

    server.reload(&format!("{HS256}{PUBLIC}"));

    let expected = ["/.well-known/aep", "/events", "/history", "/socket", "/stream", "/viewers"];
    wait_until("the description changes", || anonymous_operations() == expected.map(|path| format!("get {path}")));
}

#[test]
fn a_table_that_allows_more_than_reading_named_sessions_stops_the_start() {
    let files = AuthFiles::new();
    for (table, message) in [
        ("", "needs a list"),
        ("read = true", "needs a list"),
        ("read = []", "needs a list"),
        ("read = [{}]", "must name sessions or prefixes"),
        ("read = [{ filter = { session = '*' } }]", "must name sessions or prefixes"),
        ("read = [{ filter = { session = ['a', '*'] } }]", "must name sessions or prefixes"),
        ("read = [{ filter = { sesion = 'public' } }]", "must name sessions or prefixes"),
        ("read = [{ filter = { session = 'a' } }, { filter = { agent = 'a' } }]", "must name sessions or prefixes"),
        ("read = [{ session = 'a' }]", "only the keys filter and capture"),
        ("read = [{ filter = { session = 'a' }, capture = 'all' }]", "capture must be"),
        ("read = [{ filter = { session = 'a' } }]\npublish = true", "unknown key publish"),
        ("read = [{ filter = { session = 'a' } }]\ninspect = true", "unknown key inspect"),
    ] {
        files.write_config(&format!("{HS256}[auth.anonymous]\n{table}"));
        let (status, text) = run_cli_with_config(&files, &["check-config"]);
        assert!(status == 2 && text.contains("auth.anonymous") && text.contains(message), "{table}: {status} {text}");
    }

    for (config, is_warned) in [(PUBLIC.to_owned(), true), (format!("{HS256}{PUBLIC}"), false)] {
        files.write_config(&config);
        let (status, text) = run_cli_with_config(&files, &["check-config"]);
        assert_eq!((status, text.contains("no client can publish")), (0, is_warned), "{text}");
    }
}
