//! The limits per principal and per address.

use std::io::{BufRead, BufReader};

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

fn user_token(name: &str) -> String {
    signed_token(json!({"sub": name, "aep": {"publish": true, "read": true, "tenant": "t"}}))
}

#[test]
fn connections_are_limited_across_a_principals_tokens() {
    let server = AuthRelay::start(&format!("principal-connections = 2\n{HS256}"));
    let _stream = server.open_stream(&user_token("ann"), &[]);
    let ws = server.open_websocket(&user_token("ann"), "a");
    for line in ["GET /stream", "GET /socket"] {
        let response = server.request_and_read_response(&user_token("ann"), line, "");
        response.expect_error(429, "limit-exceeded");
        assert_eq!(response.header("retry-after"), Some("1"));
    }
    assert_eq!(server.request_status(&user_token("bob"), "GET /stream"), 200);
    ws.close();
    wait_until("the place is free", || server.request_status(&user_token("ann"), "GET /stream") == 200);
}

#[test]
fn forwarded_addresses_count_only_behind_a_trusted_proxy() {
    for (proxies, expected) in [("[]", [200, 429, 429]), ("['127.0.0.0/8']", [200, 200, 429])] {
        let server = AuthRelay::start(&format!("address-connections = 1\ntrusted-proxies = {proxies}"));
        let opened = ["192.0.2.1", "192.0.2.2", "192.0.2.3, 192.0.2.1"].map(|hops| {
            let mut http = server.send_request("", "GET /stream", &[("X-Forwarded-For", hops)], "");
            (http.read_response_head().status, http)
        });
        assert_eq!(opened.map(|(status, _)| status), expected);
    }
}

#[test]
fn the_event_rate_refuses_posts_and_slows_websockets() {
    let server = AuthRelay::start(&format!("sessions = true\nprincipal-rate = 10\n{HS256}"));
    let events = |session, count| (1..=count).map(|seq| event(session, seq).build()).collect::<Vec<_>>();
    server.publish(&events("posted", 300));
    for line in ["POST /events", "POST /aep/events?session_id=s"] {
        let response = server.request_and_read_response(&user_token("ann"), line, &event("s", 99).build());
        assert_eq!(response.status, 429);
        assert!((20..=30).contains(&response.header("retry-after").unwrap().parse::<u32>().unwrap()));
    }
    let mut ws = server.open_websocket(&user_token("bob"), "a");
    let sent = events("s", 15);
    let start = unix_time_seconds();
    sent.iter().for_each(|event| ws.send_text(event));
    ws.sync_with_ping();
    assert!(unix_time_seconds() - start >= 0.45);
    assert_eq!(server.replay(&user_token("bob"), r#"[{"session":"s"}]"#), sent);
}

#[test]
fn more_connections_do_not_raise_the_event_rate() {
    let server = AuthRelay::start(&format!("principal-rate = 10\n{HS256}"));
    let mut stream = server.open_stream(&user_token("bob"), &[]);
    let mut sockets: Vec<_> = (0..20).map(|_| server.open_websocket(&user_token("ann"), "a")).collect();
    let start = unix_time_seconds();
    sockets.iter_mut().for_each(|ws| ws.send_text(event("s", 1).build()));
    (0..20).for_each(|_| drop(stream.next_event()));
    assert!(unix_time_seconds() - start >= 0.95);
}

#[test]
fn a_drain_publishes_an_event_that_the_rate_limit_was_holding_back() {
    let server = AuthRelay::start(&format!("principal-rate = 1\n{HS256}"));
    server.publish(&vec![event("s", 1).build(); 100]);
    let mut stream = server.open_stream(&user_token("bob"), &[]);
    let mut ws = server.open_websocket(&user_token("ann"), "a");
    let held = event("s", 2).build();
    // A subscriber stays on its core. Otherwise the event could move the connection, and arrive after the signal.
    ws.subscribe("all", "");
    // Both frames arrive in one read, so the pong shows that the relay has the event.
    ws.send([r#"{"type":"ping"}"#, &held].map(|text| frame_bytes(true, opcode::TEXT, text.as_bytes())).concat());
    assert_eq!(ws.read_json()["type"], "pong");
    server.relay.signal("TERM");
    stream.expect_events(&[held]);
}

#[test]
fn a_throttled_event_whose_connection_fails_is_logged_and_counted() {
    let server = AuthRelay::start(&format!("principal-rate = 1\n{HS256}"));
    server.publish(&vec![event("s", 1).build(); 100]);
    let mut ws = server.open_websocket(&user_token("ann"), "a");
    let held = event("s", 2).build();
    ws.subscribe("all", "");
    ws.send([r#"{"type":"ping"}"#, &held].map(|text| frame_bytes(true, opcode::TEXT, text.as_bytes())).concat());
    assert_eq!(ws.read_json()["type"], "pong");
    socket2::SockRef::from(ws.stream()).set_linger(Some(std::time::Duration::ZERO)).unwrap();
    drop(ws);
    // The relay notices the reset when it delivers this event.
    assert_eq!(
        server.request_and_read_response(&user_token("bob"), "POST /events", &event("s", 3).build()).status,
        202
    );
    wait_until("the event is logged", || server.relay.stderr().contains("event not published"));
    operator_view::await_log_line(&server.relay, &["event not published", "client=127.0.0.1", "jwt:ann"]);
    let metrics =
        server.request_and_read_response(&token_with_grants(json!({"inspect": true})), "GET /metrics", "").text();
    assert!(metrics.contains("aep_relay_rejected_total{code=\"rate-limited\"} 1\n"), "{metrics}");
}

#[test]
fn refused_commands_cannot_push_allowed_ones_out_of_the_log() {
    let server = AuthRelay::start(HS256);
    let mut reader = server.open_websocket(&user_token(&"r".repeat(250)), "a");
    let mut approver = server.open_websocket(&token_with_grants(json!({"command": true})), "b");
    let cancel = command_event("control.cancel", &"s".repeat(100)).build();
    for _ in 0..3000 {
        reader.send_text(&cancel);
        reader.expect_error("unauthorized");
    }
    for _ in 0..50 {
        approver.send_text(&cancel);
        approver.expect_error("no-route");
    }
    wait_until("every allowed command is logged", || server.relay.stderr().matches("allowed=true").count() == 50);
    assert!(server.relay.stderr().matches("allowed=false").count() < 3000, "the log's limit was not reached");
}

#[test]
fn publishers_can_connect_when_consumers_use_every_allowed_connection() {
    let config = format!("max-connections = 40\nsessions = true\n{}{HS256}", named_token_config("one", "read = true"));
    let server =
        AuthRelay::start_with(AuthFiles::new(), &config, |options| _ = options.token("main").env("AEP_CORES", 4));
    let mut viewers: Vec<_> = (0..40).map(|_| server.open_stream("secret-one", &[])).collect();
    for line in ["GET /stream", "GET /socket", "GET /history", "POST /events"] {
        for token in ["secret-one", "wrong", ""] {
            server.request_and_read_response(token, line, "").expect_error(503, "busy");
        }
    }
    assert_eq!(server.request_status("main", "GET /stream"), 503);
    let mut consumer = Ws::from_pending_upgrade(server.send_request("main", "GET /socket", &[], ""));
    consumer.send_text(r#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#);
    assert_eq!(consumer.read_json()["type"], "hello");
    consumer.send_text(r#"{"type":"subscribe"}"#);
    consumer.expect_close(1013);
    drop(consumer);
    let url = format!("http://{}", server.relay.address());
    let mut tail = Options::default().token("main").build_command();
    tail.args(["tail", "--ws", "--session", "s", "--url", &url]).stderr(std::process::Stdio::piped());
    let mut tail = tail.spawn().unwrap();
    let notice = BufReader::new(tail.stderr.take().unwrap()).lines().next();
    tail.kill().and_then(|()| tail.wait()).unwrap();
    let notice = notice.unwrap().unwrap();
    assert!(notice.contains("AEP_MAX_CONNECTIONS") && !notice.contains("disconnected"), "{notice}");
    assert_eq!(server.request_status("", "OPTIONS /events"), 204);

    let events = numbered_events("s", 0..3);
    for (token, event) in ["main", &user_token("ann")].into_iter().zip(&events) {
        let response = server.request_and_read_response(token, "POST /events", event);
        assert!(response.status == 202 && response.closes_connection(), "{response:?}");
    }
    assert_eq!(server.request_status(&user_token("ann"), "GET /history"), 200);
    let mut worker = server.send_request(&user_token("ann"), "GET /aep/events?session_id=w", &[], "");
    assert_eq!(worker.read_response_head().status, 200);
    let task = session_transport_event("task.submitted", "t1", json!({}));
    assert_eq!(
        server.request_and_read_response(&user_token("ann"), "POST /aep/events?session_id=w", &task).status,
        202
    );
    let mut agent = server.open_websocket(&user_token("bob"), "a");
    agent.send_text(&events[2]);
    agent.sync_with_ping();
    viewers.iter_mut().for_each(|viewer| viewer.expect_events(&events));
}

#[test]
fn reserved_publisher_connections_are_capped_and_freed_on_close() {
    let server = AuthRelay::start_with(AuthFiles::new(), &format!("max-connections = 8\n{HS256}"), |options| {
        options.env("AEP_CORES", 1);
    });
    let mut agents: Vec<_> = (0..8).map(|_| server.open_websocket(&user_token("eve"), "a")).collect();
    agents.extend((0..16).map(|_| server.open_websocket(&user_token("ann"), "a")));
    server.request_and_read_response(&user_token("ann"), "GET /socket", "").expect_error(503, "busy");
    agents.extend((0..16).map(|_| server.open_websocket(&user_token("eve"), "a")));
    server.request_and_read_response(&user_token("bob"), "GET /socket", "").expect_error(503, "busy");
    // A core closes its oldest guest when it has 256, which must not hit an admitted agent.
    let refused: Vec<_> = (0..300).map(|_| Http::connect(&server.relay)).collect();
    refused.into_iter().for_each(|mut http| assert_eq!(http.read_response().status, 503));
    agents.iter_mut().for_each(Ws::sync_with_ping);
    agents.pop();
    wait_until("the place is free", || server.request_status(&user_token("bob"), "GET /socket") == 101);
}
