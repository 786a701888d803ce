//! The client's live list of open questions, `watchQuestions`.
//!
//! A check downloads the list only if it has changed. A failed request is reported as `reconnecting` with an `error`,
//! or as `failed` if the relay lacks the route or refuses the filter. With `follow: false`, the caller calls
//! `refresh(session)` when its own stream shows a change, or `refresh()` after a gap.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use serde_json::{Value, json};

use super::{await_connection_state, driver_script_command, next_line_with_member};
use crate::support::port::free_port;
use crate::support::proxy::{Pipe, Proxy};
use crate::support::tool::Program;
use crate::support::*;

/// The options of a watcher that reads only after an event, a gap or a reconnect.
const WITHOUT_REFRESH: &str = r#"{"refreshMs":1e9}"#;

fn start_relay() -> Relay {
    Relay::start(|options| _ = options.token("sesame"))
}

fn start_question_watcher(relay: &Relay, address: SocketAddr, options: &str) -> Program {
    Program::start(&mut driver_script_command(relay, address, ["builtin", "watchQuestions", options]))
}

/// Returns the first question of a session. Its id is the session's name.
fn question_event(session: &str) -> EventBuilder {
    event(session, 0).kind("attention.requested").id(session)
}

/// Returns an event that follows [`question_event`] and names it.
fn closing_event(session: &str, kind: &str) -> String {
    event(session, 1).kind(kind).string_field("subject", session).build()
}

/// Reads lists until one has exactly these ids and reasons, and returns it.
#[track_caller]
fn await_question_list(program: &mut Program, expected: &[&str]) -> Value {
    loop {
        let list = next_line_with_member(program, "questions");
        if list["questions"] == json!(expected) {
            return list;
        }
    }
}

fn questions_request_count(relay: &Relay) -> u64 {
    relay.metric_sum("requests", r#"endpoint="questions""#)
}

#[test]
#[ignore = "needs Node.js"]
fn events_open_close_and_move_questions_that_match_the_filter() {
    let relay = start_relay();
    let ask = |session: &str| {
        let request = question_event(session).string_field("team", "a").capture("full");
        relay.publish(&[request.data(r#"{"kind":"input","prompt":"secret"}"#).build()]);
    };
    ask("old");
    let mut program = start_question_watcher(
        &relay,
        relay.address(),
        r#"{"refreshMs":1e9,"filter":{"team":"a"},"capture":"metadata"}"#,
    );
    let prompt = await_question_list(&mut program, &["old no-route"])["prompt"].clone();
    assert!(prompt.as_str().unwrap().contains("requests input"), "{prompt}");

    // The endings lack the filter's attribute.
    let attention = ["attention.answered", "attention.resolved", "attention.timeout"];
    for kind in attention.into_iter().chain(["run.finished", "run.failed", "run.cancelled", "session.ended"]) {
        relay.publish(&[question_event(&format!("other-team-{kind}")).build()]);
        ask(kind);
        assert_eq!(await_question_list(&mut program, &[&format!("{kind} no-route"), "old no-route"])["prompt"], prompt);
        relay.publish(&[closing_event(kind, kind)]);
        assert_eq!(next_line_with_member(&mut program, "questions")["questions"], json!(["old no-route"]), "{kind}");
    }

    // This name is too long for a request's filter.
    let long = "é".repeat(2000);
    ask(&long);
    let newest = format!("{long} no-route");
    await_question_list(&mut program, &[&newest, "old no-route"]);
    let timeout = event("old", 1).kind("attention.timeout").string_field("subject", "old");
    relay.publish(&[timeout.data(r#"{"respond_via":["oob"]}"#).build()]);
    await_question_list(&mut program, &[&newest, "old terminal"]);
    program.terminate();
    assert_eq!(program.read_remaining_lines().last().unwrap(), r#"{"state":"closed"}"#);
}

#[test]
#[ignore = "needs Node.js"]
fn a_periodic_refresh_picks_up_changes_that_no_subscribed_event_reports() {
    let relay = start_relay();
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    agent.send_text(question_event("s").build());
    agent.sync_with_ping();
    let mut program = start_question_watcher(&relay, relay.address(), r#"{"refreshMs":100}"#);
    await_question_list(&mut program, &["s answerable"]);
    agent.close();
    await_question_list(&mut program, &["s no-route"]);
    relay.publish(&[event("s", 0).epoch(1).build()]);
    await_question_list(&mut program, &[]);
}

#[test]
#[ignore = "needs Node.js"]
fn the_list_is_reloaded_after_a_reconnect_and_after_a_crash() {
    for web_socket in ["builtin", "ws-option"] {
        let port = free_port();
        let start = || Relay::start(|options| _ = options.token("sesame").env("AEP_PORT", port));
        let mut relay = start();
        let wire = Proxy::forward_to(relay.address());
        for session in ["kept", "restarted"] {
            relay.publish(&[question_event(session).build()]);
        }
        let mut program = Program::start(&mut driver_script_command(
            &relay,
            wire.address,
            [web_socket, "watchQuestions", WITHOUT_REFRESH],
        ));
        await_question_list(&mut program, &["restarted no-route", "kept no-route"]);
        await_connection_state(&mut program, "live");

        // No watched event reveals the new epoch.
        wire.simulate_outage(|| relay.publish(&[event("restarted", 0).epoch(1).build()]));
        await_connection_state(&mut program, "reconnecting");
        await_question_list(&mut program, &["kept no-route"]);
        await_connection_state(&mut program, "live");

        wire.simulate_outage(|| {
            relay.kill();
            relay = start();
            relay.publish(&[question_event("new").build()]);
        });
        await_question_list(&mut program, &["new no-route"]);
        await_connection_state(&mut program, "live");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn a_long_list_is_read_in_pages_and_a_busy_relay_causes_few_requests() {
    let relay = start_relay();
    let ask = |sessions: std::ops::Range<u32>| {
        relay.publish(&sessions.map(|number| question_event(&format!("s{number}")).build()).collect::<Vec<_>>());
    };
    let length =
        |program: &mut Program| next_line_with_member(program, "questions")["questions"].as_array().unwrap().len();
    ask(0..600);
    ask(600..1200);
    let mut program = start_question_watcher(&relay, relay.address(), WITHOUT_REFRESH);
    assert_eq!(length(&mut program), 1200);
    await_connection_state(&mut program, "live");

    // Runs without a question cause no request, and a change of one session does not read both pages.
    relay.publish(&(0..500).map(|number| closing_event(&format!("idle{number}"), "run.finished")).collect::<Vec<_>>());
    relay.publish(&[closing_event("s0", "attention.answered")]);
    assert_eq!(length(&mut program), 1199);
    assert_eq!(questions_request_count(&relay), 3);

    ask(1200..1700);
    while length(&mut program) < 1699 {}
    assert!(questions_request_count(&relay) < 50, "{} requests for 500 questions", questions_request_count(&relay));
}

#[test]
#[ignore = "needs Node.js"]
fn a_scoped_token_sees_its_questions_and_a_wrong_one_is_reported() {
    let config = scratch_path("config.toml");
    let token_file = scratch_path("token");
    let token = "a-token-that-reads-only-team-a-sessions";
    let grants = r#"read = [{ filter = { session = "a/*" } }]"#;
    fs::write(&token_file, token).unwrap();
    fs::write(&config, format!("[[auth.token]]\nname = 'a'\nfile = '{}'\n{grants}\n", token_file.display())).unwrap();
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CONFIG", config.display()));
    let watch_with = |token: &str| {
        let mut command =
            driver_script_command(&relay, relay.address(), ["builtin", "watchQuestions", WITHOUT_REFRESH]);
        Program::start(command.env("RELAY_TOKEN", token))
    };
    let mut program = watch_with(token);
    await_question_list(&mut program, &[]);
    relay.publish(&[question_event("b/1").build(), question_event("a/1").build()]);
    assert_eq!(next_line_with_member(&mut program, "questions")["questions"], json!(["a/1 unauthorized"]));

    assert_eq!(await_connection_state(&mut watch_with("wrong"), "reconnecting")["status"], 401);
}

#[test]
#[ignore = "needs Node.js"]
fn a_refused_filter_or_a_missing_route_ends_the_watch_and_an_overflow_is_reported() {
    let relay = start_relay();
    let server = |status: &'static str, body: &'static str| {
        Proxy::with_handler(move |mut client| {
            proxy::read_http_head(&mut client.reader)?;
            client.respond_and_close(&format!(
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            ))
        })
    };
    let older_relay = server("404 Not Found", r#"{"error":"not-found"}"#);
    for (address, options, status) in
        [(relay.address(), r#"{"filter":{"type":null}}"#, 400), (older_relay.address, "{}", 404)]
    {
        let last: Value = serde_json::from_str(
            start_question_watcher(&relay, address, options).read_remaining_lines().last().unwrap(),
        )
        .unwrap();
        assert_eq!((&last["state"], &last["status"]), (&json!("failed"), &json!(status)));
    }

    let full_relay = server("200 OK", r#"{"questions":[],"next":null,"cursor":"c","incomplete":true}"#);
    assert_eq!(
        await_question_list(&mut start_question_watcher(&relay, full_relay.address, "{}"), &[])["incomplete"],
        true
    );
}

#[test]
#[ignore = "needs Node.js"]
fn one_clients_dismissal_leaves_another_clients_list() {
    let relay = start_relay();
    relay.publish(&[question_event("s").build()]);
    let mut watcher = start_question_watcher(&relay, relay.address(), WITHOUT_REFRESH);
    await_question_list(&mut watcher, &["s no-route"]);

    for (token, result) in [("wrong", "401"), ("sesame", r#""dismissed""#)] {
        let mut command =
            driver_script_command(&relay, relay.address(), ["none", "dismiss", r#"{"session":"s","id":"s"}"#]);
        assert_eq!(Program::start(command.env("RELAY_TOKEN", token)).read_remaining_lines(), [result]);
    }
    await_question_list(&mut watcher, &[]);
}

#[test]
#[ignore = "needs Node.js"]
fn a_minutes_checks_of_an_unchanged_list_of_two_pages_transfer_under_10_kb() {
    let relay = start_relay();
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    agent.send_text(question_event("oldest").build());
    agent.sync_with_ping();
    relay.publish(&Vec::from_iter((0..1000).map(|number| question_event(&format!("s{number}")).build())));

    let transferred = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&transferred);
    let forward_and_count = move |pipe: Pipe| {
        pipe.forward_through_handler(|writer, bytes| {
            counter.fetch_add(bytes.len() as u64, Ordering::SeqCst);
            writer.write_all(bytes)
        })
    };
    let address = relay.address();
    let wire = Proxy::with_handler(move |client| {
        let (to_server, to_client) = client.connect_pipes_to_server(address)?;
        let forward_requests = forward_and_count.clone();
        thread::spawn(move || forward_requests(to_server));
        forward_and_count(to_client)
    });
    let mut program = start_question_watcher(&relay, wire.address, r#"{"refreshMs":100}"#);
    await_connection_state(&mut program, "live");

    let first = questions_request_count(&relay);
    transferred.store(0, Ordering::SeqCst);
    for count in 1..=12 {
        wait_until("the list is checked", || questions_request_count(&relay) >= first + count);
    }
    // By default, a minute has 12 checks, and 20 pings that take 1 KB with their pongs.
    let bytes_per_check = transferred.load(Ordering::SeqCst) / (questions_request_count(&relay) - first);
    assert!(12 * bytes_per_check + 1000 < 10_000, "{bytes_per_check}");

    agent.close();
    assert_eq!(next_line_with_member(&mut program, "questions")["questions"][1000], "oldest no-route");
}
