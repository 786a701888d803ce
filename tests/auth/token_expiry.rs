//! Open connections end when their token expires, or a reload revokes or narrows it.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

#[test]
fn expiry_ends_connections_and_a_new_token_resumes_without_a_gap() {
    let server = AuthRelay::start(&format!("sessions = true\n{HS256}"));
    let expiry = unix_time_seconds() + 2.5;
    let grants = json!({"publish": true, "read": [{"filter": {"session": "s"}}], "tenant": "t"});
    let token = signed_token(json!({"exp": expiry, "aep": grants}));
    let mut sse = server.open_stream(&token, &[]);
    let mut ws = server.open_websocket(&token, "a");
    let mut session = server.send_request(&token, "GET /aep/events?session_id=s", &[], "");
    let mut before_hello = Ws::from_pending_upgrade(server.send_request(&token, "GET /socket", &[], ""));
    let events = [1, 2].map(|seq| event("s", seq).build());
    ws.subscribe("x", "");
    ws.send_text(event("hidden", 1).build());
    ws.send_text(&events[0]);
    ws.expect_messages(&events[..1]);
    sse.expect_events(&events[..1]);

    let closing = ws.read_json();
    assert!(
        (expiry - 0.001..expiry + 1.0).contains(&unix_time_seconds()),
        "ended {} s after the expiry",
        unix_time_seconds() - expiry
    );
    let delivered = json!([{"sub": "x", "session": "s", "epoch": 0, "seq": 1}]);
    assert_eq!(closing, json!({"type": "closing", "reason": "token-expired", "delivered": delivered}));
    ws.send_text(event("s", 9).build());
    assert!(
        fetch_roster(&mut server.open_websocket(&token_with_grants(grants.clone()), "b")).is_empty(),
        "the claim outlived the token"
    );
    ws.expect_close(1008);
    before_hello.expect_close(1008);
    assert_eq!(sse.remaining_messages(), [Message::Comment("token-expired".into())]);
    assert!(String::from_utf8_lossy(&session.read_to_end()).contains(": token-expired\n"));
    assert_eq!(server.request_status(&token, "GET /stream"), 401);

    server.publish(&events[1..]);
    assert_eq!(server.replay(&token_with_grants(grants), &delivered.to_string()), events[1..]);
}

#[test]
fn a_reload_ends_exactly_the_connections_that_lose_access() {
    let two = |sessions| named_token_config("two", &format!("read = [{{ filter = {{ session = {sessions} }} }}]"));
    let server = AuthRelay::start(&format!(
        "{HS256}default-grants = {{ read = true }}\n{}{}",
        named_token_config("one", "read = true"),
        two("'s'")
    ));
    let reader = |sub, jti| signed_token(json!({"sub": sub, "jti": jti, "aep": {"read": true}}));
    let ended = [
        ("secret-one".to_owned(), "token-revoked", 401),
        (reader("bob", "1"), "token-revoked", 401),
        (reader("ann", "2"), "token-revoked", 401),
        (signed_token(json!({})), "token-narrowed", 200),
    ]
    .map(|case| (server.open_stream(&case.0, &[]), case));
    let mut kept = ["secret-two", &reader("ann", "3")].map(|token| server.open_stream(token, &[]));

    let jwt = "revoked-subs = ['bob']\nrevoked-jtis = ['2']\ndefault-grants = { read = [{ capture = 'none' }] }\n";
    server.reload(&format!("{HS256}{jwt}{}", two("['s', 'more']")));
    for (mut stream, (token, reason, status)) in ended {
        assert_eq!(stream.remaining_messages(), [Message::Comment(reason.into())]);
        assert_eq!(server.request_status(&token, "GET /stream"), status);
    }
    // These reloads are refused and change nothing.
    server.reload(&named_token_config("two", "read = 'all'"));
    server.reload("");
    let events = [event("s", 1).build()];
    server.publish(&events);
    kept.iter_mut().for_each(|stream| stream.expect_events(&events));

    std::fs::write(server.files.0.join("secret"), SECRET.to_uppercase()).unwrap();
    server.reload(&format!("{HS256}{}", two("'more'")));
    assert_eq!(kept.map(|mut stream| stream.next_comment()), ["token-narrowed", "token-revoked"]);
    server.reload("[auth]");
    assert_eq!(["", "secret-two"].map(|token| server.request_status(token, "GET /stream")), [401, 401]);
}

#[test]
fn an_upload_that_outlives_its_token_is_refused() {
    // This also turns JWTs on by a reload.
    let server = AuthRelay::start("");
    server.reload(HS256);
    let token = token_with_grants(json!({"publish": true}));
    let body = event("s", 1).build();
    let mut http = Http::connect(&server.relay);
    let fields = format!("Content-Type: application/json\r\nContent-Length: {}\r\nExpect: 100-continue", body.len());
    http.send(format!("POST /events HTTP/1.1\r\nHost: r\r\nAuthorization: Bearer {token}\r\n{fields}\r\n\r\n"));
    assert!(http.read_until_inclusive(b"\r\n\r\n").unwrap().starts_with(b"HTTP/1.1 100"));
    server.reload(&format!("{HS256}revoked-subs = ['ann']"));
    http.send(body);
    assert_eq!(http.read_response().status, 401);
}

#[test]
fn claims_are_restored_only_to_the_same_principal_and_within_its_current_grants() {
    let server = AuthRelay::start(HS256);
    let connect = |subject: &str, sessions: &[&str]| {
        let token = signed_token(json!({"sub": subject, "aep": {"publish": [{"session": sessions}]}}));
        let mut agent = Ws::from_pending_upgrade(server.send_request(&token, "GET /socket", &[], ""));
        agent.send_text(r#"{"type":"hello","versions":["0.1"],"identity":{"agent":"coder","instance":"one"}}"#);
        assert_eq!(agent.read_json()["type"], "hello");
        agent
    };
    let mut observer = server.open_websocket(&token_with_grants(json!({"read": true})), "observer");
    let mut agent = connect("ann", &["kept", "lost"]);
    for session in ["kept", "lost"] {
        agent.send_text(event(session, 1).build());
    }
    agent.sync_with_ping();
    drop(agent);
    wait_until("the claims have ended", || fetch_roster(&mut observer).is_empty());
    let _impostor = connect("bob", &["kept", "lost"]);
    assert!(fetch_roster(&mut observer).is_empty());
    let _returned = connect("ann", &["kept"]);
    assert_eq!(fetch_roster(&mut observer), ["kept"]);
}

#[test]
fn connections_that_moved_to_another_core_keep_their_grants_and_can_be_revoked() {
    let server = AuthRelay::start(HS256);
    let mut clients: Vec<_> = (0..24)
        .map(|index| {
            let session = format!("session-{index}");
            let filter = json!({"session": session});
            let token = token_with_grants(json!({"publish": [filter], "read": [{"filter": filter}]}));
            let mut sse = server.open_stream(&token, &[("filter", &filter.to_string())]);
            let mut ws = server.open_websocket(&token, "agent");
            let events = numbered_events(&session, 1..=1);
            ws.send_text(&events[0]);
            sse.expect_events(&events);
            ws.send_text(event("forbidden", 1).build());
            ws.expect_error("unauthorized");
            (sse, ws)
        })
        .collect();
    assert!(server.relay.stderr().contains("connection moved"));

    server.reload(&format!("{HS256}revoked-subs = ['ann']"));
    for (sse, ws) in &mut clients {
        assert_eq!(sse.remaining_messages(), [Message::Comment("token-revoked".into())]);
        assert_eq!(ws.read_json()["reason"], "token-revoked");
    }
}
