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
    assert!(now() - start >= 0.5);
    assert_eq!(server.replay(&user("bob"), r#"[{"session":"s"}]"#), sent);
}
