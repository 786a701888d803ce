//! The limits per principal and per address.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

fn user(name: &str) -> String {
    signed(json!({"sub": name, "aep": {"publish": true, "read": true, "tenant": "t"}}))
}

#[test]
fn connections_are_limited_across_a_principals_tokens() {
    let server = Guarded::start(&format!("principal-connections = 2\n{HS256}"));
    let (_stream, ws) = (server.stream(&user("ann"), &[]), server.socket(&user("ann"), "a"));
    for line in ["GET /stream", "GET /socket"] {
        let response = server.ask(&user("ann"), line, "");
        response.expect_refusal(429, "limit-exceeded");
        assert_eq!(response.field("retry-after"), Some("1"));
    }
    assert_eq!(server.status(&user("bob"), "GET /stream"), 200);
    ws.close();
    wait_until("the place is free", || server.status(&user("ann"), "GET /stream") == 200);
}

#[test]
fn forwarded_addresses_count_only_behind_a_trusted_proxy() {
    for (proxies, expected) in [("[]", [200, 429, 429]), ("['127.0.0.0/8']", [200, 200, 429])] {
        let server = Guarded::start(&format!("address-connections = 1\ntrusted-proxies = {proxies}"));
        let opened = ["192.0.2.1", "192.0.2.2", "192.0.2.3, 192.0.2.1"].map(|hops| {
            let mut http = server.send("", "GET /stream", &[("X-Forwarded-For", hops)], "");
            (http.response_head().status, http)
        });
        assert_eq!(opened.map(|(status, _)| status), expected);
    }
}

#[test]
fn the_event_rate_refuses_posts_and_slows_websockets() {
    let server = Guarded::start(&format!("sessions = true\nprincipal-rate = 10\n{HS256}"));
    let events = |session, count| (1..=count).map(|seq| event(session, seq).build()).collect::<Vec<_>>();
    server.publish(&events("posted", 300));
    for line in ["POST /events", "POST /aep/events?session_id=s"] {
        let response = server.ask(&user("ann"), line, &event("s", 99).build());
        assert_eq!(response.status, 429);
        assert!((20..=30).contains(&response.field("retry-after").unwrap().parse::<u32>().unwrap()));
    }
    let (mut ws, sent, start) = (server.socket(&user("bob"), "a"), events("s", 15), now());
    sent.iter().for_each(|event| ws.text(event));
    ws.sync();
    assert!(now() - start >= 0.45);
    assert_eq!(server.replay(&user("bob"), r#"[{"session":"s"}]"#), sent);
}

#[test]
fn more_connections_do_not_raise_the_event_rate() {
    let server = Guarded::start(&format!("principal-rate = 10\n{HS256}"));
    let mut stream = server.stream(&user("bob"), &[]);
    let mut sockets: Vec<_> = (0..20).map(|_| server.socket(&user("ann"), "a")).collect();
    let start = now();
    sockets.iter_mut().for_each(|ws| ws.text(event("s", 1).build()));
    (0..20).for_each(|_| drop(stream.event()));
    assert!(now() - start >= 0.95);
}

#[test]
fn a_drain_publishes_the_event_that_waits_for_the_rate() {
    let server = Guarded::start(&format!("principal-rate = 1\n{HS256}"));
    server.publish(&vec![event("s", 1).build(); 100]);
    let (mut stream, mut ws, held) =
        (server.stream(&user("bob"), &[]), server.socket(&user("ann"), "a"), event("s", 2).build());
    // Both frames arrive in one read, so the pong shows that the relay has the event.
    ws.send([r#"{"type":"ping"}"#, &held].map(|text| frame_bytes(true, opcode::TEXT, text.as_bytes())).concat());
    assert_eq!(ws.json()["type"], "pong");
    server.relay.signal("TERM");
    stream.expect(&[held]);
}

#[test]
fn a_throttled_event_whose_connection_fails_is_logged_and_counted() {
    let server = Guarded::start(&format!("principal-rate = 1\n{HS256}"));
    server.publish(&vec![event("s", 1).build(); 100]);
    let (mut ws, held) = (server.socket(&user("ann"), "a"), event("s", 2).build());
    ws.subscribe("all", "");
    ws.send([r#"{"type":"ping"}"#, &held].map(|text| frame_bytes(true, opcode::TEXT, text.as_bytes())).concat());
    assert_eq!(ws.json()["type"], "pong");
    socket2::SockRef::from(ws.stream()).set_linger(Some(std::time::Duration::ZERO)).unwrap();
    drop(ws);
    // The relay notices the reset when it delivers this event.
    assert_eq!(server.ask(&user("bob"), "POST /events", &event("s", 3).build()).status, 202);
    wait_until("the event is logged", || server.relay.stderr().contains("event not published"));
    let metrics = server.ask(&granting(json!({"inspect": true})), "GET /metrics", "").text();
    assert!(metrics.contains("aep_relay_rejected_total{code=\"rate-limited\"} 1\n"), "{metrics}");
}

#[test]
fn refused_commands_cannot_push_allowed_ones_out_of_the_log() {
    let server = Guarded::start(HS256);
    let (mut reader, mut approver) =
        (server.socket(&user(&"r".repeat(250)), "a"), server.socket(&granting(json!({"command": true})), "b"));
    let cancel = command("control.cancel", &"s".repeat(100)).build();
    for _ in 0..3000 {
        reader.text(&cancel);
        reader.expect_error("unauthorized");
    }
    for _ in 0..50 {
        approver.text(&cancel);
        approver.expect_error("no-route");
    }
    wait_until("every allowed command is logged", || server.relay.stderr().matches("allowed=true").count() == 50);
    assert!(server.relay.stderr().matches("allowed=false").count() < 3000, "the log's limit was not reached");
}
