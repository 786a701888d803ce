//! The session transport's error responses, and which error wins if several apply (protocol §1, §2).

use serde_json::json;

use crate::harness::{EVENTS, Server, Stream, expect_error_response, new_event, new_task_event, to_ndjson};
use crate::support::{Http, Relay, Response, path_with_query, request_bytes};

const LINES: (&str, &str) = ("Content-Type", "application/x-ndjson");

type HeaderList<'a> = &'a [(&'a str, &'a str)];

fn start_with_token_and_limits() -> Server {
    Server::start(|options| {
        options.token("sesame").env("AEP_MAX_BODY", 4096).env("AEP_MAX_BATCH", 3);
    })
}

#[track_caller]
fn request_without_token(
    server: &Server,
    method: &str,
    target: &str,
    fields: &[(&str, &str)],
    body: &[u8],
) -> Response {
    Http::send_on_new_connection(server, request_bytes(method, target, fields, body)).1
}

#[test]
fn requests_without_the_token_are_rejected() {
    let server = start_with_token_and_limits();
    let body = new_task_event().to_string();
    for fields in [&[][..], &[("Authorization", "Bearer wrong")]] {
        expect_error_response(&request_without_token(&server, "GET", EVENTS, fields, b""), 401, "unauthorized");
        let fields = [fields, &[LINES]].concat();
        expect_error_response(
            &request_without_token(&server, "POST", EVENTS, &fields, body.as_bytes()),
            401,
            "unauthorized",
        );
    }
    let target = "/aep/events?access_token=sesame";
    expect_error_response(
        &request_without_token(&server, "POST", target, &[LINES], body.as_bytes()),
        401,
        "unauthorized",
    );
    Stream::open_with_request(&server, &request_bytes("GET", target, &[], b"")).expect_event("session.ready");
}

#[test]
fn each_rejection_has_its_status_and_the_session_error_format() {
    let server = start_with_token_and_limits();
    let body = new_task_event().to_string();
    let post = |fields: &[(&str, &str)], body: &str| server.request("POST", EVENTS, fields, body.as_bytes());
    let put = server.request("PUT", EVENTS, &[], b"");
    expect_error_response(&put, 405, "protocol_error");
    assert!(put.comma_separated_header_values("allow").contains(&"post".to_owned()), "{put:?}");
    expect_error_response(&post(&[("Content-Type", "text/plain")], &body), 415, "protocol_error");
    expect_error_response(&post(&[], &body), 415, "protocol_error");
    expect_error_response(&post(&[LINES, ("Content-Encoding", "br")], &body), 415, "protocol_error");
    assert_eq!(post(&[LINES, ("Content-Encoding", "identity")], &body).status, 202);
    expect_error_response(&post(&[LINES], &" ".repeat(4097)), 413, "protocol_error");
    expect_error_response(
        &post(&[LINES], &to_ndjson(&[new_task_event(), new_task_event(), new_task_event(), new_task_event()])),
        413,
        "protocol_error",
    );
    assert_eq!(post(&[LINES], &to_ndjson(&[new_task_event(), new_task_event(), new_task_event()])).status, 202);
}

#[test]
fn a_request_with_several_errors_reports_the_first_one_checked() {
    let server = start_with_token_and_limits();
    let text = ("Content-Type", "text/plain");
    let token = ("Authorization", "Bearer sesame");
    let large = " ".repeat(5000);
    let large = large.as_bytes();
    let rows: [(&str, &str, HeaderList<'_>, &[u8], u16); 7] = [
        ("PUT", "/aep/events?session_id=", &[text], large, 405),
        ("POST", "/aep/events?session_id=", &[text], large, 401),
        ("POST", "/aep/events?session_id=", &[text, token], large, 400),
        ("POST", "/aep/events?session_id=nobody", &[text, token], large, 415),
        ("POST", "/aep/events?session_id=nobody", &[LINES, token], large, 413),
        ("POST", "/aep/events?session_id=nobody", &[LINES, token], b"{", 404),
        ("POST", "/aep/events?session_id=local", &[LINES, token], b"{", 400),
    ];
    for (method, target, fields, body, status) in rows {
        let response = request_without_token(&server, method, target, fields, body);
        assert_eq!(response.status, status, "{method} {target} {fields:?}: {}", response.text());
        assert!(response.json()["error"]["code"].is_string(), "in this protocol's form");
    }
    let unknown = request_without_token(&server, "PUT", "/aep/eventz", &[], b"");
    unknown.expect_error(404, unknown.json()["error"].as_str().expect("the activity relay's form"));
}

#[test]
fn invalid_query_parameters_get_400_and_the_first_duplicate_is_used() {
    let server = Server::start_default();
    let long = "x".repeat(257);
    for parameter in ["session_id", "tenant_id"] {
        for name in ["", "a\nb", "a\u{85}", "\u{7f}", &long] {
            let target = path_with_query(EVENTS, &[(parameter, name)]);
            expect_error_response(&server.get(&target), 400, "protocol_error");
            expect_error_response(
                &server.post_with_parameters(&[(parameter, name)], new_task_event().to_string()),
                400,
                "protocol_error",
            );
        }
    }
    Stream::open_for_new_session(&server, &long[1..]);
    let mut stream = Stream::open_with(&server, &[("session_id", "a"), ("session_id", "b")], &[]);
    assert_eq!(stream.expect_event("session.ready")["payload"]["session_id"], "a");
    for interval in ["x", "-1", "1.5", ""] {
        expect_error_response(
            &server.get(&path_with_query(EVENTS, &[("heartbeat_interval_ms", interval)])),
            400,
            "protocol_error",
        );
    }
}

#[test]
fn a_post_opens_a_session_only_with_session_opened() {
    let server = Server::start_default();
    let opened = || new_event("session.opened", json!({}));
    let asked = || new_event("capabilities.requested", json!({}));
    let invalid = json!({"type": "session.opened"});
    for events in [vec![new_task_event()], vec![new_task_event(), opened()], vec![asked()], vec![invalid, opened()]] {
        expect_error_response(&server.post_to_session("s", to_ndjson(&events)), 404, "session_error");
    }
    server.post_expecting_accepted("s", &[asked(), opened(), new_task_event()]);
    server.post_expecting_accepted("s", &[new_task_event()]);
}

#[test]
fn opening_a_session_above_the_limit_gets_503() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_MAX_OPEN", 2).env("AEP_CORES", 1);
    });
    let held = ["a", "b"].map(|session| Stream::open_for_new_session(&server, session));
    let opened = to_ndjson(&[new_event("session.opened", json!({}))]);
    for response in [server.get("/aep/events?session_id=c"), server.post_to_session("c", &opened)] {
        expect_error_response(&response, 503, "internal_error");
        assert_eq!(response.header("retry-after"), Some("1"));
    }
    server.post_expecting_accepted("a", &[new_event("session.closed", json!({}))]);
    server.post_expecting_accepted("c", &[new_event("session.opened", json!({}))]);
    drop(held);
}

#[test]
fn cors_preflight_allows_post_and_last_event_id() {
    let server = start_with_token_and_limits();
    let fields = [
        ("Origin", "http://localhost:3000"),
        ("Access-Control-Request-Method", "POST"),
        ("Access-Control-Request-Headers", "authorization,content-type,last-event-id"),
    ];
    let preflight = request_without_token(&server, "OPTIONS", EVENTS, &fields, b"");
    assert!((200..300).contains(&preflight.status), "{preflight:?}");
    assert!(
        preflight.comma_separated_header_values("access-control-allow-methods").contains(&"post".to_owned()),
        "{preflight:?}"
    );
    assert!(
        preflight.comma_separated_header_values("access-control-allow-headers").contains(&"last-event-id".to_owned()),
        "{preflight:?}"
    );
}

#[test]
fn session_routes_get_404_without_the_sessions_flag() {
    let directory = crate::support::scratch_path("no-sessions");
    let relay = Relay::start(|options| {
        options.env("AEP_DATA_DIR", directory.display());
    });
    let answer = relay.get(EVENTS);
    assert_eq!(answer.status, 404);
    assert!(answer.text().contains("--sessions"), "{answer:?}");
    assert_eq!(relay.request("POST", EVENTS, &[LINES], new_task_event().to_string().as_bytes()).status, 404);
    assert!(!directory.exists(), "nothing is opened");
}
