//! Which grants and `[[auth.limit]]` entries make a slow reader cause backpressure.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;

fn limit(principal: &str, backpressure: bool) -> String {
    format!("[[auth.limit]]\nprincipal = '{principal}'\nbackpressure = {backpressure}\n")
}

/// Opens a stream that is never read, reloads from `before` to `after` if they differ, and then fills the stream's
/// queue. Returns whether the relay applies backpressure. Without a `read` grant, the stream is anonymous.
fn causes_backpressure(read: Option<Value>, before: &str, after: &str) -> bool {
    let config = |limits| format!("max-body = '1MiB'\n{HS256}{}{limits}", crate::anonymous::PUBLIC);
    let server = AuthRelay::start_with(AuthFiles::new(), &config(before), |options| _ = options.token("main"));
    let bearer = read.map(|read| format!("Bearer {}", token_with_grants(json!({"read": read}))));
    let mut reader = Http::connect_with_small_buffer(&server.relay);
    let fields = Vec::from_iter(bearer.as_deref().map(|bearer| ("Authorization", bearer)));
    reader.send(request_bytes("GET", "/stream", &fields, b""));
    assert_eq!(reader.read_response_head().status, 200);
    if before != after {
        server.reload(&config(after));
    }
    // Every core contributes to this list, so each has run an iteration since the previous step.
    let wait_for_all_cores = || assert_eq!(server.relay.get("/connections").status, 200);
    wait_for_all_cores();

    let large = event("public/a", 1).kind("x.test.large").agent("a").string_field("team", "t");
    server.relay.publish(&[large.data(&json!({"a": "x".repeat(900_000)}).to_string()).build()]);
    wait_until("the reader lags", || server.relay.metric_sum("lagging", "") == 1);
    wait_for_all_cores();
    server.relay.metric_sum("congested_turns", "") > 0
}

#[test]
fn only_a_read_entry_for_all_publishers_causes_backpressure() {
    for (read, expected) in [
        (json!([{"capture": "metadata"}]), true),
        (json!([{"filter": {"session": "*"}}]), true),
        (json!([{"filter": {"type": "x.test.*"}}]), true),
        (json!([{"filter": {"session": "public/*"}}, {"filter": {"severity": "error"}}]), true),
        (json!([{"filter": {"session": "public/*"}}, {"filter": {"session": "b"}}]), false),
        (json!([{"filter": {"agent": "a"}}]), false),
        (json!([{"filter": {"team": "t"}}]), false),
    ] {
        assert_eq!(causes_backpressure(Some(read.clone()), "", ""), expected, "{read}");
    }
}

#[test]
fn the_most_specific_entry_decides_but_never_for_an_anonymous_client() {
    let limited = || Some(json!([{"filter": {"session": "public/*"}}]));
    for (read, limits, expected) in [
        (limited(), limit("*", false) + &limit("jwt:a*", true), true),
        (limited(), limit("jwt:a*", true) + &limit("jwt:ann", false), false),
        (Some(json!(true)), limit("jwt:ann", false), false),
        (None, limit("*", true), false),
    ] {
        assert_eq!(causes_backpressure(read, &limits, &limits), expected, "{limits}");
    }
}

#[test]
fn a_reload_changes_the_backpressure_of_an_open_stream() {
    let limited = || Some(json!([{"filter": {"session": "public/*"}}]));
    assert!(causes_backpressure(limited(), "", &limit("jwt:ann", true)));
    assert!(!causes_backpressure(limited(), &limit("jwt:ann", true), ""));
}
