//! Commands in `POST /events`, with `AEP_POST_COMMANDS`.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;

fn start_relay(settings: &str, cores: usize) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), &format!("{settings}\n{HS256}"), |options| {
        options.token("main").env("AEP_CORES", cores);
    })
}

fn connect_agent(server: &AuthRelay, name: &str, sessions: &[&str]) -> Ws {
    let mut agent = server.open_websocket("main", name);
    sessions.iter().for_each(|session| agent.send_text(event(session, 1).build()));
    agent.sync_with_ping();
    agent
}

fn cancel(session: &str) -> String {
    command_event("control.cancel", session).build()
}

/// Returns the line and the code of each undelivered command.
#[track_caller]
fn undelivered(response: &Response) -> Value {
    assert_eq!(response.status, 202, "{}", response.text());
    response.json()["undelivered"].as_array().unwrap().iter().map(|item| json!([item["line"], item["error"]])).collect()
}

/// Posts commands to `server` for agents that are connected to `agents_server`.
fn check_routing(server: &AuthRelay, agents_server: &AuthRelay) {
    let sessions = ["a", "b", "c", "d", "e"];
    let mut agent = connect_agent(agents_server, "agent", &sessions);
    let _rivals = ["one", "two"].map(|name| connect_agent(agents_server, name, &["shared"]));

    let single = cancel("a");
    server.relay.post_event(&single).expect_status_and_body(202, r#"{"accepted":1}"#);
    agent.expect_messages(&[&single]);

    let mixed = [cancel("a"), event("a", 2).build()];
    server.relay.post_ndjson(mixed.join("\n")).expect_status_and_body(202, r#"{"accepted":2}"#);
    agent.expect_messages(&mixed[..1]);
    let replayed = server.replay("main", r#"[{"session":"a","seq":1}]"#);
    assert_eq!(replayed, [&*single, &mixed[1], &mixed[0]]);

    let refused = [cancel("nobody"), cancel("shared"), command_event("control.pause", "a").build()];
    let routed = sessions.map(cancel);
    let response = server.relay.post_ndjson([&refused[..], &routed].concat().join("\n"));
    assert_eq!(undelivered(&response), json!([[1, "no-route"], [2, "ambiguous"], [3, "unsupported"]]));
    assert_eq!(response.json()["accepted"], 5);
    agent.expect_messages(&routed);

    server.relay.post_ndjson(format!("{}\n{{", cancel("a"))).expect_error(400, "invalid-json");
    agent.sync_with_ping();
}

/// Makes writes to the history fail until the result is dropped.
fn lock_history(server: &AuthRelay) -> rusqlite::Connection {
    let lock = rusqlite::Connection::open(server.files.0.join("data/history.db")).unwrap();
    lock.execute_batch("BEGIN IMMEDIATE").unwrap();
    lock
}

#[test]
fn a_shutdown_reports_the_remaining_commands_as_undelivered() {
    let mut server = start_relay("post-commands = true\nhistory = true\ndrain-time = 60", 4);
    let mut agent = connect_agent(&server, "agent", &["s"]);

    let lock = lock_history(&server);
    let commands: Vec<String> = (0..9000).map(|_| cancel("s")).collect();
    let mut post = server.send_request("main", "POST /events", &[], &commands.join("\n"));
    agent.expect_messages(&commands[..1]);

    server.relay.signal("TERM");
    wait_until("the drain begins", || server.relay.stderr().contains("draining connections"));
    drop(lock);

    let response = post.read_response();
    let accepted = usize::try_from(response.json()["accepted"].as_u64().unwrap()).unwrap();
    let remaining: Value = (accepted + 1..=commands.len()).map(|line| json!([line, "no-route"])).collect();
    assert_eq!(undelivered(&response), remaining);
    agent.expect_messages(&commands[1..accepted]);

    drop(post);
    assert!(server.relay.wait_for_exit().success());
}

#[test]
fn a_post_whose_events_cannot_be_stored_sends_no_command() {
    let server = start_relay("post-commands = true\nhistory = true", 4);
    let mut agent = connect_agent(&server, "agent", &["s"]);
    let _lock = lock_history(&server);

    server.relay.post_ndjson([cancel("s"), event("s", 2).build()].join("\n")).expect_error(503, "busy");

    let alone = cancel("s");
    server.relay.post_event(&alone).expect_status_and_body(202, r#"{"accepted":1}"#);
    agent.expect_messages(&[alone]);
}

#[test]
fn posted_commands_arrive_in_order_and_the_response_lists_the_undelivered() {
    for (history, cores) in [(false, 1), (false, 8), (true, 1), (true, 4)] {
        let mut server = start_relay(&format!("post-commands = true\nhistory = {history}"), cores);
        check_routing(&server, &server);
        assert!(server.relay.terminate().success());
    }
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn posted_commands_reach_agents_on_another_relay() {
    let nats = crate::nats::Nats::start();
    let settings = format!("post-commands = true\nadmin = '127.0.0.1:0'\ncluster-url = '{}'", nats.url());
    let servers = [2, 3].map(|cores| start_relay(&settings, cores));
    wait_until("the relays are ready", || servers.iter().all(AuthRelay::is_ready));

    check_routing(&servers[0], &servers[1]);
}

#[test]
fn the_refusal_names_the_setting_and_a_reload_enables_it() {
    let server = start_relay("", 1);
    let error = server.relay.post_event(cancel("s")).expect_error(403, "control-requires-duplex");
    assert!(error["detail"].as_str().unwrap().contains("AEP_POST_COMMANDS"));

    server.reload(&format!("post-commands = true\n{HS256}"));
    wait_until("the setting applies", || server.relay.post_event(cancel("s")).status == 202);
}

#[test]
fn a_posted_command_needs_a_matching_command_grant_and_is_logged() {
    let server = start_relay("post-commands = true", 2);
    let mut agent = connect_agent(&server, "agent", &["own", "other"]);
    let operator = token_with_grants(json!({"command": [{"session": "own"}]}));
    let publisher = token_with_grants(json!({"publish": true}));

    for (token, lines) in [
        (&operator, [cancel("own"), cancel("other")]),
        (&operator, [cancel("own"), event("own", 2).build()]),
        (&publisher, [event("own", 2).build(), cancel("own")]),
    ] {
        let response = server.request_and_read_response(token, "POST /events", &lines.join("\n"));
        assert_eq!(response.expect_error(403, "unauthorized")["line"], 2);
    }

    let invalid = format!("{}\n{{", cancel("own"));
    assert_eq!(server.request_and_read_response(&operator, "POST /events", &invalid).status, 400);

    let command = command_event("control.cancel", "own").id("granted-id").build();
    assert_eq!(server.request_and_read_response(&operator, "POST /events", &command).status, 202);
    agent.expect_messages(&[command]);
    wait_until("the senders are logged", || {
        ["granted-id", "allowed=false"].iter().all(|text| server.relay.stderr().contains(text))
    });
    assert_eq!(server.relay.stderr().matches("allowed=true").count(), 1);
}

#[test]
fn a_page_may_post_a_command_only_if_it_may_open_a_websocket() {
    let page = [("Origin", "https://page.example"), ("User-Agent", "Mozilla/5.0")];

    for (origins, by_header, by_query) in
        [("*", 403, 202), ("https://page.example", 202, 202), ("https://other.example", 403, 403)]
    {
        let server = start_relay(&format!("post-commands = true\norigins = '{origins}'"), 1);
        let status =
            |token, line, body: &str| server.send_request(token, line, &page, body).read_response_head().status;

        assert_eq!(status("main", "GET /socket", "") == 101, by_header == 202, "{origins}");
        assert_eq!(status("main", "POST /events", &cancel("s")), by_header, "{origins}");
        assert_eq!(status("", "POST /events?access_token=main", &cancel("s")), by_query, "{origins}");
        assert_eq!(status("main", "POST /events", &event("s", 1).build()), by_query, "{origins}");
    }
}

#[test]
fn a_relay_without_a_token_delivers_no_posted_command() {
    let relay = Relay::start(|options| _ = options.env("AEP_POST_COMMANDS", "on"));
    let mut agent = Ws::connect_with_role(&relay, "both", "agent");
    agent.send_text(event("s", 1).build());
    agent.sync_with_ping();

    assert_eq!(undelivered(&relay.post_event(cancel("s"))), json!([[1, "unauthorized"]]));
    agent.sync_with_ping();
}

#[test]
#[cfg(feature = "client")]
fn pub_fails_if_no_agent_gets_its_command() {
    let server = start_relay("post-commands = true", 1);
    let url = format!("http://{}", server.relay.address());
    let file = server.files.0.join("events");
    std::fs::write(&file, format!("{}\n{}\n", event("s", 1).build(), cancel("s"))).unwrap();

    let output =
        Options::default().token("main").build_command().args(["pub", "--url", &url]).arg(file).output().unwrap();

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("no connected agent") && error.contains("error: 1)"), "{error}");
}
