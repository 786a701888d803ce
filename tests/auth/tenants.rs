//! The `tenant` grant on the session transport.
//!
//! With `inspect`, a tenant's `stats` reports only `pending` and `deadLettered`. Tenants share session names, so one
//! can take a name that another needs, or learn that it has been used.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

#[test]
fn a_tenant_sees_and_changes_only_its_own_data() {
    let server = AuthRelay::start(&format!("sessions = true\n{HS256}"));
    let [red, blue, both, all] = [json!("red"), json!("blue"), json!(["red", "blue"]), json!(true)]
        .map(|tenant| token_with_grants(json!({"tenant": tenant, "inspect": true})));
    let get =
        |token: &str, path: &str| server.request_and_read_response(token, &format!("GET /aep/api/{path}"), "").json();
    // Each tenant gets one subscription, one pending delivery and one dead letter.
    let _streams = [("red", &red), ("blue", &blue)].map(|(name, token)| {
        let post = |kind, id: &str, payload| {
            let response = server.request_and_read_response(token, &format!("POST /aep/events?session_id={name}"), &session_transport_event(kind, &format!("{name}-{id}"), payload));
            assert_eq!(response.json()["accepted"], 1, "{}", response.text());
        };
        let mut stream = server.send_request(token, &format!("GET /aep/events?session_id={name}"), &[], "");
        assert_eq!(stream.read_response_head().status, 200);
        post("subscription.requested", "sub", json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
        post("task.submitted", "dead", json!({}));
        post("task.submitted", "pending", json!({}));
        stream.read_until_inclusive(b"-pending").unwrap();
        post("event.rejected", "nack", json!({"acknowledged_event_id": format!("{name}-dead"), "error": {"code": "internal_error", "message": "no", "retryable": false}}));
        stream
    });
    wait_until("both dead letters are stored", || get(&all, "stats")["deadLettered"] == 2);
    assert_eq!(get(&red, "stats"), json!({"pending": 1, "deadLettered": 1}));
    assert_eq!([&get(&red, "dlq")["deadLettered"], &get(&red, "pending")["pending"]], [1, 1]);
    for list in ["pending", "subscriptions", "dlq"] {
        let text = get(&red, list).to_string();
        assert!(text.contains("\"red") && !text.contains("blue"), "{text}");
    }

    let id = |path, list: &str| get(&blue, path)[list][0]["id"].as_str().unwrap().to_owned();
    let letter = id("dlq", "records");
    let subscription = id("subscriptions", "subscriptions");
    for (token, line, status) in [
        (&red, "GET /aep/events?session_id=blue", 404),
        (&red, "POST /aep/events?session_id=blue", 404),
        (&red, "GET /aep/events", 404),
        (&red, "GET /aep/events?session_id=blue&tenant_id=blue", 403),
        (&red, "GET /aep/api/dlq?tenant_id=blue", 403),
        (&both, "GET /aep/api/dlq", 403),
        (&both, "GET /aep/api/dlq?tenant_id=blue", 200),
        (&token_with_grants(json!({"tenant": "red"})), "GET /aep/api/dlq", 200),
        (&token_with_grants(json!({"tenant": "red"})), "GET /aep/api/dlq?tenant_id=blue", 403),
        (&token_with_grants(json!({"tenant": "red"})), "GET /aep/api/subscriptions", 403),
        (&token_with_grants(json!({"tenant": "red"})), &format!("DELETE /aep/api/dlq/{letter}"), 404),
        (&token_with_grants(json!({"inspect": true})), "GET /aep/api/dlq", 403),
        (&red, &format!("POST /aep/api/dlq/{letter}/redrive?to=all"), 404),
        (&red, &format!("DELETE /aep/api/dlq/{letter}"), 404),
        (&red, &format!("DELETE /aep/api/subscriptions/{subscription}"), 404),
        (&token_with_grants(json!({"tenant": "blue"})), &format!("DELETE /aep/api/dlq/{letter}"), 204),
        (&blue, &format!("DELETE /aep/api/subscriptions/{subscription}"), 204),
    ] {
        assert_eq!(server.request_status(token, line), status, "{line}");
    }
    let letter = get(&red, "dlq")["records"][0]["id"].clone();
    assert_eq!(get(&red, "dlq?session_id=blue"), json!({"deadLettered": 0, "records": []}));
    let redrive = format!("POST /aep/api/dlq/{}/redrive", letter.as_str().unwrap());
    assert_eq!(server.request_status(&token_with_grants(json!({"tenant": "red"})), &redrive), 202);
    server.request_and_read_response(
        &blue,
        "POST /aep/events?session_id=blue",
        &session_transport_event("session.closed", "end", json!({})),
    );
    assert_eq!([&blue, &red].map(|token| server.request_status(token, "GET /aep/events?session_id=blue")), [410, 404]);
}
