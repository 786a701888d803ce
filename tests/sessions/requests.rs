//! Requests that are refused, each in this protocol's form, and which fault counts of several (contract §1, §2).

use serde_json::json;

use crate::client::{EVENTS, Server, Stream, event, lines, refused, task};
use crate::support::{Http, Relay, Response, query, request};

const LINES: (&str, &str) = ("Content-Type", "application/x-ndjson");

type Fields<'a> = &'a [(&'a str, &'a str)];

fn guarded() -> Server {
    Server::start(|options| {
        options.token("sesame").env("AEP_MAX_BODY", 4096).env("AEP_MAX_BATCH", 3);
    })
}

/// A request without the token.
#[track_caller]
fn bare(server: &Server, method: &str, target: &str, fields: &[(&str, &str)], body: &[u8]) -> Response {
    Http::exchange(server, request(method, target, fields, body)).1
}

#[test]
fn without_the_token_nothing_is_served() {
    let server = guarded();
    let body = task().to_string();
    for fields in [&[][..], &[("Authorization", "Bearer wrong")]] {
        refused(&bare(&server, "GET", EVENTS, fields, b""), 401, "unauthorized");
        let fields = [fields, &[LINES]].concat();
        refused(&bare(&server, "POST", EVENTS, &fields, body.as_bytes()), 401, "unauthorized");
    }
    let target = "/aep/events?access_token=sesame";
    refused(&bare(&server, "POST", target, &[LINES], body.as_bytes()), 401, "unauthorized");
    Stream::send(&server, &request("GET", target, &[], b"")).event("session.ready");
}

#[test]
fn each_refusal_has_its_status_and_this_protocols_form() {
    let server = guarded();
    let body = task().to_string();
    let post = |fields: &[(&str, &str)], body: &str| server.request("POST", EVENTS, fields, body.as_bytes());
    let put = server.request("PUT", EVENTS, &[], b"");
    refused(&put, 405, "protocol_error");
    assert!(put.list("allow").contains(&"post".to_owned()), "{put:?}");
    refused(&post(&[("Content-Type", "text/plain")], &body), 415, "protocol_error");
    refused(&post(&[], &body), 415, "protocol_error");
    refused(&post(&[LINES, ("Content-Encoding", "br")], &body), 415, "protocol_error");
    assert_eq!(post(&[LINES, ("Content-Encoding", "identity")], &body).status, 202);
    refused(&post(&[LINES], &" ".repeat(4097)), 413, "protocol_error");
    refused(&post(&[LINES], &lines(&[task(), task(), task(), task()])), 413, "protocol_error");
    assert_eq!(post(&[LINES], &lines(&[task(), task(), task()])).status, 202);
}

#[test]
fn of_several_faults_the_first_that_is_checked_counts() {
    let server = guarded();
    let text = ("Content-Type", "text/plain");
    let token = ("Authorization", "Bearer sesame");
    let large = " ".repeat(5000);
    let large = large.as_bytes();
    let rows: [(&str, &str, Fields<'_>, &[u8], u16); 7] = [
        ("PUT", "/aep/events?session_id=", &[text], large, 405),
        ("POST", "/aep/events?session_id=", &[text], large, 401),
        ("POST", "/aep/events?session_id=", &[text, token], large, 400),
        ("POST", "/aep/events?session_id=nobody", &[text, token], large, 415),
        ("POST", "/aep/events?session_id=nobody", &[LINES, token], large, 413),
        ("POST", "/aep/events?session_id=nobody", &[LINES, token], b"{", 404),
        ("POST", "/aep/events?session_id=local", &[LINES, token], b"{", 400),
    ];
    for (method, target, fields, body, status) in rows {
        let response = bare(&server, method, target, fields, body);
        assert_eq!(response.status, status, "{method} {target} {fields:?}: {}", response.text());
        assert!(response.json()["error"]["code"].is_string(), "in this protocol's form");
    }
    let unknown = bare(&server, "PUT", "/aep/eventz", &[], b"");
    unknown.expect_refusal(404, unknown.json()["error"].as_str().expect("the activity relay's form"));
}

#[test]
fn names_in_the_query_are_short_and_plain_and_the_first_counts() {
    let server = Server::plain();
    let long = "x".repeat(257);
    for parameter in ["session_id", "tenant_id"] {
        for name in ["", "a\nb", "a\u{85}", "\u{7f}", &long] {
            let target = query(EVENTS, &[(parameter, name)]);
            refused(&server.get(&target), 400, "protocol_error");
            refused(&server.post_with(&[(parameter, name)], task().to_string()), 400, "protocol_error");
        }
    }
    Stream::first(&server, &long[1..]);
    let mut stream = Stream::with(&server, &[("session_id", "a"), ("session_id", "b")], &[]);
    assert_eq!(stream.event("session.ready")["payload"]["session_id"], "a");
    for interval in ["x", "-1", "1.5", ""] {
        refused(&server.get(&query(EVENTS, &[("heartbeat_interval_ms", interval)])), 400, "protocol_error");
    }
}

#[test]
fn a_post_opens_a_session_only_with_session_opened() {
    let server = Server::plain();
    let opened = || event("session.opened", json!({}));
    let asked = || event("capabilities.requested", json!({}));
    let invalid = json!({"type": "session.opened"});
    for events in [vec![task()], vec![task(), opened()], vec![asked()], vec![invalid, opened()]] {
        refused(&server.post_to("s", lines(&events)), 404, "session_error");
    }
    server.accept("s", &[asked(), opened(), task()]);
    server.accept("s", &[task()]);
}

#[test]
fn there_is_an_end_to_the_number_of_sessions() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_MAX_OPEN", 2).env("AEP_CORES", 1);
    });
    let held = ["a", "b"].map(|session| Stream::first(&server, session));
    let opened = lines(&[event("session.opened", json!({}))]);
    for response in [server.get("/aep/events?session_id=c"), server.post_to("c", &opened)] {
        refused(&response, 503, "internal_error");
        assert_eq!(response.field("retry-after"), Some("1"));
    }
    server.accept("a", &[event("session.closed", json!({}))]);
    server.accept("c", &[event("session.opened", json!({}))]);
    drop(held);
}

#[test]
fn browsers_may_ask_from_elsewhere() {
    let server = guarded();
    let fields = [
        ("Origin", "http://localhost:3000"),
        ("Access-Control-Request-Method", "POST"),
        ("Access-Control-Request-Headers", "authorization,content-type,last-event-id"),
    ];
    let preflight = bare(&server, "OPTIONS", EVENTS, &fields, b"");
    assert!((200..300).contains(&preflight.status), "{preflight:?}");
    assert!(preflight.list("access-control-allow-methods").contains(&"post".to_owned()), "{preflight:?}");
    assert!(preflight.list("access-control-allow-headers").contains(&"last-event-id".to_owned()), "{preflight:?}");
}

#[test]
fn without_the_switch_there_is_no_transport() {
    let directory = crate::support::scratch("no-sessions");
    let relay = Relay::start(|options| {
        options.env("AEP_DATA_DIR", directory.display());
    });
    let answer = relay.get(EVENTS);
    assert_eq!(answer.status, 404);
    assert!(answer.text().contains("--sessions"), "{answer:?}");
    assert_eq!(relay.request("POST", EVENTS, &[LINES], task().to_string().as_bytes()).status, 404);
    assert!(!directory.exists(), "nothing is opened");
}
