//! Finding the connections that send the most, or that follow a session.

use serde_json::{Value, json};

use crate::support::operator_view::admin_list;
use crate::support::*;

fn start() -> Relay {
    Relay::start(|options| _ = options.env("AEP_ADMIN", 0))
}

#[test]
fn connections_are_sorted_by_input() {
    let relay = start();
    let _publishers = [3, 9, 1, 7, 2, 4, 5, 6, 8].map(|size| {
        let mut ws = Ws::connect_with_role(&relay, "emitter", &format!("sends-{size}"));
        ws.send_text(event("s", size).data(&json!({"text": "x".repeat(1000 * size as usize)}).to_string()).build());
        ws.sync_with_ping();
        ws
    });

    let agents = |options: &[&str]| -> Vec<Value> {
        let mut command = Options::default().build_command();
        command.env("AEP_ADMIN_URL", format!("http://{}", relay.admin_address()));
        let lines = program::expect_success(command.args(["connections", "--sort=in"]).args(options));
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["agent"].take()).collect()
    };
    assert_eq!(agents(&["--limit=3"]), ["sends-9", "sends-8", "sends-7"]);
    assert_eq!(agents(&["--limit=1", "--find=sends-2"]), ["sends-2"]);
}

#[test]
fn a_search_finds_every_subscription_and_claim_that_names_the_session() {
    let relay = start();
    let mut sessions: Vec<String> = (0..80).map(|index| format!("another-session-{index}")).collect();
    let _other = Sse::subscribe(&relay, &[("filter", &json!({"session": sessions}).to_string())]);
    sessions.push("wanted".to_owned());

    let _long_filter = Sse::subscribe(&relay, &[("filter", &json!({"session": sessions}).to_string())]);
    let mut second_filter = Ws::connect_consumer(&relay, r#"{"type":"none.such"}"#);
    second_filter.subscribe("second", r#""filter":{"session":"wanted"}"#);
    let mut publisher = Ws::connect_with_role(&relay, "emitter", "coder");
    sessions.iter().for_each(|session| publisher.send_text(event(session, 1).build()));
    publisher.sync_with_ping();

    let found = admin_list(&relay, "connections", "q=wanted");
    assert_eq!(found.iter().map(|entry| &entry["matched_session"]).collect::<Vec<_>>(), ["wanted"; 3]);
}

#[test]
fn top_without_an_admin_listener_names_the_flag() {
    let relay = Relay::start_default();
    let scheme = if relay.uses_tls() { "https" } else { "http" };

    for url in [format!("http://{}", free_address()), format!("{scheme}://{}", relay.address())] {
        let output = Options::default().build_command().args(["top", "--admin-url", &url]).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&output.stderr).contains("start the relay with --admin "), "{output:?}");
    }
}

#[test]
fn a_whole_name_is_found_after_thousands_of_others() {
    let relay = start();
    let others: Vec<String> = (0..1000).map(|index| format!("s{index}")).collect();
    let mut ws = Ws::connect_with_role(&relay, "consumer", "dashboard");
    for id in 0..10 {
        ws.subscribe(&id.to_string(), &format!(r#""filter":{}"#, json!({"session": others})));
    }
    ws.subscribe("last", r#""filter":{"session":"wanted"}"#);

    assert_eq!(admin_list(&relay, "connections", "q=wanted").len(), 1);
}

#[test]
fn a_disconnect_spares_the_connections_that_only_a_list_finds() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TOKEN", "operator");
        options.env("AEP_TRUSTED_PROXIES", "127.0.0.1").env("AEP_SESSIONS", "on");
        options.env("AEP_DATA_DIR", scratch_path("sessions").display());
    });
    let _coder = Ws::connect_with_role(&relay, "emitter", "coder");
    let mut dashboard = Ws::connect_with_headers(&relay, &[("X-Forwarded-For", "203.0.113.7")]);
    dashboard.exchange_hello("consumer", "dashboard", "{}");
    dashboard.subscribe("first", "");
    dashboard.subscribe("second", r#""filter":{"session":"coder-1"}"#);

    let mut worker = Http::connect(&relay);
    worker.send(request_bytes("GET", "/aep/events?session_id=coder-2", &[], b""));
    wait_until("the stream is open", || relay.metric_sum("connections", "sse") == 1);

    for (text, count) in [("coder", 1), ("203.0.113.7", 0), (r#""client":"203.0.113.7""#, 1)] {
        let mut command = Options::default().build_command();
        command.env("AEP_ADMIN_URL", format!("http://{}", relay.admin_address())).env("AEP_ADMIN_TOKEN", "operator");
        let answer = program::expect_success(command.args(["disconnect", "--find", text]));
        assert_eq!(serde_json::from_str::<Value>(&answer).unwrap()["disconnected"], count, "{text}");
    }
}
