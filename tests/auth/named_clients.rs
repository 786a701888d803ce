//! The log, the admin API and `top` name the client and principal behind a connection.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::operator_view::*;
use crate::support::*;

const ANN: &str = "203.0.113.7";
const BOB: &str = "2001:db8::5";
const ANN_IN_LOG: [&str; 2] = ["client=203.0.113.7", "principal=\"jwt:ann\""];
const FIRST_DROP: &str = "dropping events for a consumer";

fn start(settings: &[(&str, &str)]) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), HS256, |options| {
        options.token("sesame");
        options.env("AEP_ADMIN", 0).env("AEP_TRUSTED_PROXIES", "127.0.0.1").env("AEP_MAX_BODY", "256KiB");
        for (name, value) in settings {
            options.env(name, value);
        }
    })
}

/// Returns a JWT that may publish and read, but not send commands.
fn user_token(user: &str) -> String {
    signed_token(json!({"sub": user, "aep": {"publish": true, "read": true}}))
}

/// Builds a request as a proxy forwards it. An empty `client` or `token` omits that header.
fn forwarded(client: &str, token: &str, line: &str, body: &str) -> Vec<u8> {
    let (method, target) = line.split_once(' ').unwrap();
    let bearer = format!("Bearer {token}");

    let mut fields = vec![("Content-Type", "application/json")];
    fields.extend((!client.is_empty()).then_some(("X-Forwarded-For", client)));
    fields.extend((!token.is_empty()).then_some(("Authorization", &*bearer)));
    if target == "/socket" {
        fields.extend_from_slice(UPGRADE);
    }
    request_bytes(method, target, &fields, body.as_bytes())
}

fn send(server: &AuthRelay, request: Vec<u8>) -> Http {
    let mut http = Http::connect_with_small_buffer(&server.relay);
    http.send(request);
    http
}

fn open_stream(server: &AuthRelay, client: &str, user: &str) -> Sse {
    Sse::from_pending_response(send(server, forwarded(client, &user_token(user), "GET /stream", ""))).0
}

fn open_websocket(server: &AuthRelay, client: &str, user: &str) -> Ws {
    let mut ws = Ws::from_pending_upgrade(send(server, forwarded(client, &user_token(user), "GET /socket", "")));
    ws.exchange_hello("consumer", "dashboard", "{}");
    ws
}

/// Publishes large events until `is_done`, and returns their number.
fn flood(server: &AuthRelay, severity: &str, mut is_done: impl FnMut() -> bool) -> u64 {
    let data = json!({"text": "x".repeat(100_000)}).to_string();
    let mut count = 0;
    wait_until("the flood has its effect", || {
        count += 1;
        server.publish(&[event(severity, count).severity(severity).data(&data).build()]);
        is_done()
    });
    count
}

fn slow_list(server: &AuthRelay) -> Vec<Value> {
    admin_list(&server.relay, "slow", "")
}

/// Returns these members of each entry.
fn members(entries: &[Value], names: &[&str]) -> Value {
    entries.iter().map(|entry| names.iter().map(|name| entry[name].clone()).collect::<Value>()).collect()
}

#[track_caller]
fn await_line_about_ann(server: &AuthRelay, parts: &[&str]) {
    await_log_line(&server.relay, &[parts, &ANN_IN_LOG].concat());
}

/// Makes Ann's consumer lose events, recover and leave. `read` returns the count of a drop notice, or 0 for an event.
fn expect_loss_is_reported<C>(server: &AuthRelay, mut consumer: C, read: impl Fn(&mut C) -> u64) {
    let _healthy = open_websocket(server, BOB, "bob");
    let sent = flood(server, "info", || slow_list(server).iter().any(|slow| slow["dropped"].as_u64() > Some(2)));

    let mut lost = 0;
    let mut passed = 0;
    while passed < sent {
        let count = read(&mut consumer);
        lost += count;
        passed += count.max(1);
    }

    let listed = || members(&slow_list(server), &["client", "principal", "reason", "dropped", "connected"]);
    assert_eq!(listed(), json!([[ANN, "jwt:ann", "dropped-events", lost, true]]));
    assert_eq!(members(&admin_list(&server.relay, "connections", "q=jwt:ann"), &["dropped"]), json!([[lost]]));
    await_line_about_ann(server, &[FIRST_DROP, "filter="]);

    drop(consumer);
    await_line_about_ann(server, &["has left", &format!("dropped={lost}")]);
    await_line_about_ann(server, &["connection closed"]);
    assert_eq!(listed(), json!([[ANN, "jwt:ann", "dropped-events", lost, false]]));
    assert_eq!(server.relay.stderr().matches(FIRST_DROP).count(), 1);
}

#[test]
fn a_stream_that_lost_events_stays_listed_after_it_recovers_and_leaves() {
    let server = start(&[]);
    expect_loss_is_reported(&server, open_stream(&server, ANN, "ann"), |stream| {
        loop {
            match stream.next_message() {
                Message::Event { .. } => return 0,
                Message::Comment(text) if text == "ping" => {}
                Message::Comment(text) => return text.strip_prefix("dropped ").unwrap().parse().unwrap(),
            }
        }
    });
}

#[test]
fn a_websocket_that_lost_events_stays_listed_after_it_recovers_and_leaves() {
    let server = start(&[]);
    let mut ws = open_websocket(&server, ANN, "ann");
    ws.subscribe("all", "");
    expect_loss_is_reported(&server, ws, |ws| ws.read_json()["count"].as_u64().unwrap_or(0));
}

#[test]
fn a_consumer_that_is_disconnected_after_losing_events_has_one_entry() {
    let server = start(&[]);
    let stream = open_stream(&server, ANN, "ann");
    flood(&server, "info", || !slow_list(&server).is_empty());
    flood(&server, "error", || server.relay.stderr().contains("slow consumer disconnected"));
    drop(stream);
    await_line_about_ann(&server, &["connection closed"]);

    let slow = slow_list(&server);
    assert_eq!(members(&slow, &["client", "principal", "reason"]), json!([[ANN, "jwt:ann", "slow-consumer"]]));
    assert!(slow[0]["dropped"].as_u64() > Some(0));
    assert!(slow[0]["address"].as_str().unwrap().starts_with("127.0.0.1:"));
}

#[test]
fn the_log_names_a_slow_consumer_without_an_admin_listener() {
    let server = start(&[("AEP_ADMIN", ""), ("AEP_LOG", "info")]);
    let _stream = open_stream(&server, ANN, "ann");

    for (severity, message) in [("info", FIRST_DROP), ("error", "slow consumer disconnected")] {
        flood(&server, severity, || server.relay.stderr().contains(message));
        await_line_about_ann(&server, &[message]);
    }
}

#[test]
fn each_request_on_a_proxy_connection_has_its_own_client_and_principal() {
    let server = start(&[]);
    let [ann, bob] = ["ann", "bob"].map(user_token);
    let mut http = Http::connect(&server.relay);

    for (client, token, expected) in [
        (ANN, &*ann, json!([ANN, "jwt:ann", null])),
        ("192.0.2.66, 2001:db8::5, 127.0.0.1", &bob, json!([BOB, "jwt:bob", true])),
        ("", "", json!(["127.0.0.1", null, true])),
        ("192.0.2.1", "wrong-token", json!(["192.0.2.1", null, true])),
        ("192.0.2.66, <b>", "", json!(["127.0.0.1", null, true])),
        (ANN, &ann, json!([ANN, "jwt:ann", true])),
    ] {
        http.send(forwarded(client, token, "GET /stream?filter=invalid", ""));
        assert!(http.read_response().status >= 400);

        let listed = admin_list(&server.relay, "connections", "");
        assert_eq!(members(&listed, &["client", "principal", "shared"]), json!([expected]));
        let client = format!("client={}", expected[0].as_str().unwrap());
        await_log_line(&server.relay, &["request refused", &client, expected[1].as_str().unwrap_or("status=401")]);
    }
    await_log_line(&server.relay, &["token refused", "client=192.0.2.1"]);

    http.send("not HTTP\r\n\r\n");
    let malformed = await_log_line(&server.relay, &["request refused", "status=400", "client=127.0.0.1"]);
    assert!(!malformed.contains("principal"), "{malformed}");

    let log = server.relay.stderr();
    assert!([&*ann, &bob, "wrong-token", "192.0.2.66", "<b>"].iter().all(|text| !log.contains(text)), "{log}");
}

#[test]
fn the_header_of_an_untrusted_peer_counts_for_nothing() {
    for proxies in ["", "10.0.0.0/8,unix"] {
        let server = start(&[("AEP_TRUSTED_PROXIES", proxies)]);
        let stream = open_stream(&server, ANN, "ann");
        assert_eq!(members(&admin_list(&server.relay, "connections", ""), &["client"]), json!([["127.0.0.1"]]));

        drop(stream);
        await_log_line(&server.relay, &["connection closed", "client=127.0.0.1", "jwt:ann"]);
        assert!(!server.relay.stderr().contains(ANN));
    }
}

#[test]
fn refusals_and_commands_are_logged_with_their_client() {
    let server = start(&[("AEP_PRINCIPAL_CONNECTIONS", "1"), ("AEP_POST_COMMANDS", "on"), ("AEP_SESSIONS", "on")]);
    let mut ws = open_websocket(&server, ANN, "ann");
    let command = |id| command_event("control.pause", "s").id(id).build();

    for (line, body, parts) in [
        ("GET /stream", String::new(), ["request refused", "status=429"]),
        ("POST /aep/events?session_id=", "{".to_owned(), ["request refused", "/aep/events"]),
        ("POST /events", command("posted"), ["command received", "posted"]),
    ] {
        let _http = send(&server, forwarded(ANN, &user_token("ann"), line, &body));
        await_line_about_ann(&server, &parts);
    }

    ws.send_text(command("framed"));
    await_line_about_ann(&server, &["command received", "framed"]);
    ws.send_text("{");
    await_line_about_ann(&server, &["WebSocket message refused"]);
    ws.send_frame(true, opcode::CONTINUATION, b"");
    await_line_about_ann(&server, &["closed a WebSocket for invalid input"]);
}

#[test]
fn an_erasure_and_a_revocation_are_logged_with_their_client() {
    let server = start(&[("AEP_TOKEN", "main")]);
    let _stream = open_stream(&server, ANN, "ann");

    send(&server, forwarded(BOB, "main", "DELETE /history?session=s", "")).read_response();
    await_log_line(&server.relay, &["erasing a session", BOB]);

    server.reload("");
    await_line_about_ann(&server, &["closing a connection because its token"]);
}

#[test]
fn a_publisher_keeps_its_client_when_it_moves_to_another_core() {
    let server = start(&[]);
    let mut publishers = Vec::new();
    wait_until("a publisher moves", || {
        let mut ws = Ws::from_pending_upgrade(send(&server, forwarded(ANN, &user_token("ann"), "GET /socket", "")));
        ws.exchange_hello("emitter", "coder", "{}");
        ws.send_text(event(&format!("s{}", publishers.len()), 1).build());
        ws.sync_with_ping();
        publishers.push(ws);
        server.relay.stderr().contains("connection moved")
    });

    await_line_about_ann(&server, &["connection moved"]);
    let listed = members(&admin_list(&server.relay, "connections", ""), &["client", "principal"]);
    assert_eq!(listed, json!(vec![[ANN, "jwt:ann"]; publishers.len()]));
}

#[test]
#[ignore = "needs other programs"]
fn top_names_the_slow_consumer_and_the_heaviest_publisher_and_escapes_their_text() {
    let server = start(&[]);
    let mut ws = Ws::from_pending_upgrade(send(&server, forwarded(ANN, &user_token("ann"), "GET /socket", "")));
    ws.exchange_hello("consumer", "red\u{9b}31m", "{}");
    ws.subscribe("all", "");
    flood(&server, "info", || !slow_list(&server).is_empty());

    let large = event("s", 1).data(&json!({"text": "x".repeat(200_000)}).to_string()).build();
    let mut publisher = send(&server, forwarded(BOB, &user_token("bob"), "POST /events", &large));
    assert_eq!(publisher.read_response().status, 202);

    let screen = top_screen(&server.relay);
    let first_row = |title| screen.iter().skip_while(|line| !line.starts_with(title)).nth(2).unwrap();
    assert!([ANN, "jwt:ann", "red\\u009b31m"].iter().all(|text| first_row("slow cons").contains(text)), "{screen:#?}");
    assert!([BOB, "jwt:bob"].iter().all(|text| first_row("most input").contains(text)), "{screen:#?}");

    let bob: Vec<&str> = screen.iter().find(|line| line.starts_with("jwt:bob")).unwrap().split_whitespace().collect();
    assert!(matches!(bob[..], [_, "1", "1", _, "KiB", total, "KiB"] if total.starts_with("195.")), "{screen:#?}");
    await_line_about_ann(&server, &[FIRST_DROP, "red\\u{9b}31m"]);
}
