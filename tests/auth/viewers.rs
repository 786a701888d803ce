//! `GET /viewers` counts the subscriptions that name a session, for a client that may read it.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::session_prefix::{MAIN_TOKEN, get_page, start_relay};
use crate::support::*;

fn reader(filter: Value) -> String {
    token_with_grants(json!({"read": [{"filter": filter}]}))
}

fn viewers_of(server: &AuthRelay, session: &str) -> u64 {
    get_page(server, MAIN_TOKEN, "/viewers", &[("session", session)])["viewers"].as_u64().unwrap()
}

fn watch(server: &AuthRelay, token: &str, sessions: Value, parameters: &[(&str, &str)]) -> Sse {
    let filter = json!({"session": sessions}).to_string();
    server.open_stream(token, &[&[("filter", &*filter)], parameters].concat())
}

#[test]
fn streams_and_websocket_subscriptions_of_all_cores_count_until_they_end() {
    let server = start_relay(&[]);
    let response = get_page(&server, MAIN_TOKEN, "/viewers", &[("session", "a/é \"1\"")]);
    assert_eq!(response, json!({"session": "a/é \"1\"", "viewers": 0}));

    // Each viewer has different grants, and therefore a separate delivery class.
    let token = |number| reader(json!({"session": ["a/*", format!("own/{number}")]}));
    let mut streams = Vec::from_iter((0..40).map(|number| watch(&server, &token(number), json!("a/1"), &[])));
    let mut socket = server.open_websocket(MAIN_TOKEN, "page");
    socket.subscribe("one", r#""filter":{"session":"a/1"},"cursor":"now""#);
    assert_eq!(viewers_of(&server, "a/1"), 41);
    let mut other = server.open_websocket(MAIN_TOKEN, "page");
    other.subscribe("both", r#""filter":{"session":["a/1","a/2","a/1"],"type":"tool.*"}"#);
    other.subscribe("second", r#""filter":{"session":"a/2"}"#);
    assert_eq!(["a/1", "a/2", "a/", "a/*"].map(|session| viewers_of(&server, session)), [42, 2, 0, 0]);

    server.reload(HS256);
    other.send_text(r#"{"type":"unsubscribe","id":"both"}"#);
    assert_eq!(other.read_json()["type"], "unsubscribed");
    assert_eq!(["a/1", "a/2"].map(|session| viewers_of(&server, session)), [41, 1]);

    streams.truncate(10);
    wait_until("the closed streams no longer count", || viewers_of(&server, "a/1") == 11);
    drop((streams, socket, other));
    wait_until("no viewer is left", || viewers_of(&server, "a/1") + viewers_of(&server, "a/2") == 0);
}

#[test]
fn a_subscription_counts_during_its_replay_and_not_after_a_replay_that_ends_it() {
    let server = start_relay(&[]);
    let data = json!({"text": "x".repeat(100_000)}).to_string();
    (0..80).for_each(|seq| server.publish(&[event("s", seq).data(&data).build()]));

    let query = [("filter", r#"{"session":"s"}"#), ("from", "all"), ("live", "0")];
    let mut replay = Sse::open_with_small_buffer(&server.relay, &query);
    assert_eq!(viewers_of(&server, "s"), 1);

    assert_eq!(replay.remaining_messages().pop(), Some(Message::Comment("replay-complete".into())));
    wait_until("the replay no longer counts", || viewers_of(&server, "s") == 0);
}

#[test]
fn a_subscription_counts_only_if_its_filter_names_the_session_and_it_may_read_it() {
    let server = start_relay(&[]);
    let _streams = [
        server.open_stream(MAIN_TOKEN, &[]),
        server.open_stream(MAIN_TOKEN, &[("prefix", "a/1")]),
        server.open_stream(&reader(json!({"session": "a/1"})), &[]),
        watch(&server, MAIN_TOKEN, json!(["a/1", "b/1"]), &[("prefix", "b/")]),
        watch(&server, &reader(json!({"session": "b/*"})), json!(["a/1", "b/1"]), &[]),
    ];

    assert_eq!(["a/1", "b/1"].map(|session| viewers_of(&server, session)), [0, 2]);
}

#[test]
fn a_client_without_a_grant_for_the_session_gets_403_whether_or_not_it_exists() {
    let server = start_relay(&[]);
    server.publish(&[event("a/1", 0).agent("red").build()]);
    let _viewer = watch(&server, MAIN_TOKEN, json!("a/1"), &[]);

    for (token, status) in [
        (token_with_grants(json!({"read": true})), 200),
        (reader(json!({"session": ["a/1", "a/2"]})), 200),
        (reader(json!({"session": "a/*", "type": "tool.*"})), 200),
        (reader(json!({"session": "b/*"})), 403),
        (reader(json!({"agent": "red"})), 403),
        (reader(json!({"type": "tool.*"})), 403),
        (token_with_grants(json!({"publish": true, "command": true, "inspect": true})), 403),
        (String::new(), 401),
    ] {
        let [watched, unknown] = ["a/1", "a/2"]
            .map(|session| server.request_and_read_response(&token, &format!("GET /viewers?session={session}"), ""));
        assert_eq!([watched.status, unknown.status], [status; 2], "{token}");
        assert_eq!(watched.text() == unknown.text(), status != 200, "{token}");
    }
}

#[test]
fn a_query_that_does_not_name_one_session_gets_400() {
    let relay = Relay::start_default();

    for (query, detail) in [
        ("", "missing"),
        ("?session=", "empty"),
        ("?sesion=a", "missing"),
        ("?session=a&session=b", "repeated"),
        ("?session=%FF", "UTF-8"),
        ("?prefix=a/", "prefix"),
        ("?session=a&filter=%7B%7D", "filter"),
    ] {
        let response = relay.get(&format!("/viewers{query}"));
        response.expect_error(400, "bad-request");
        assert!(response.text().contains(detail), "{query}: {}", response.text());
    }
    assert_eq!(relay.get("/viewers?session=a&_=1").json(), json!({"session": "a", "viewers": 0}));
    assert_eq!(relay.metric_sum("requests", r#"endpoint="viewers""#), 8);
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn a_relay_of_a_cluster_counts_its_own_viewers_and_reports_that_scope() {
    let nats = crate::nats::Nats::start();
    let servers = [(); 2].map(|()| crate::session_prefix::start_in_cluster(&nats, &[]));
    let _viewer = watch(&servers[0], MAIN_TOKEN, json!("s"), &[]);

    for (server, viewers) in servers.iter().zip([1, 0]) {
        let response = get_page(server, MAIN_TOKEN, "/viewers", &[("session", "s")]);
        assert_eq!(response, json!({"session": "s", "viewers": viewers, "scope": "relay"}));
    }
}
