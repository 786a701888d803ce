//! The subcommands that use the admin listener: their output, exit statuses and effects on the relay.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::support::*;

/// A relay and the URL of its admin listener.
struct AdminRelay {
    relay: Relay,
    url: String,
}

impl AdminRelay {
    #[track_caller]
    fn start() -> Self {
        Self::start_with("AEP_ADMIN_TOKEN", "operator")
    }

    /// Starts a relay with one extra environment variable.
    #[track_caller]
    fn start_with(name: &str, value: &str) -> Self {
        let relay = Relay::start(|options| {
            options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TOKEN", "operator").env(name, value);
        });
        wait_until("the second line says where it is", || relay.stdout().ends_with('\n'));
        let url = relay.stdout().trim_end().strip_prefix("admin on ").unwrap().to_owned();
        Self { relay, url }
    }

    /// Runs a command that must succeed, and parses each line of its output as JSON.
    #[track_caller]
    fn run_for_json(&self, arguments: &[&str]) -> Vec<Value> {
        let output = admin_cli_command(&self.url, "operator", arguments).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[track_caller]
    fn run_for_error(&self, token: &str, arguments: &[&str]) -> String {
        expect_error_line(&admin_cli_command(&self.url, token, arguments).output().unwrap(), 1)
    }
}

/// Builds a command whose only `AEP_*` variables are the admin URL and token.
fn admin_cli_command(url: &str, token: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(Relay::binary_path());
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AEP_")) {
        command.env_remove(name);
    }
    command.env("AEP_ADMIN_URL", url).env("AEP_ADMIN_TOKEN", token).args(arguments).stdin(Stdio::null());
    command
}

/// Asserts that the command exited with `status` and printed only one error line. Returns that line.
#[track_caller]
fn expect_error_line(output: &Output, status: i32) -> String {
    let said = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!((output.status.code(), output.stdout.len(), said.lines().count()), (Some(status), 0, 1), "{output:?}");
    said
}

#[test]
fn admin_commands_list_and_end_connections_and_sessions() {
    let watched = AdminRelay::start();
    let mut streams = [(); 3].map(|()| Sse::open(&watched.relay, "/stream"));
    let mut emitter = Ws::connect_with_role(&watched.relay, "emitter", "coder");
    emitter.send_text(event("s1", 4).build());
    emitter.sync_with_ping();

    let found = watched.run_for_json(&["connections", "--find", "coder"]);
    assert_eq!((found.len(), &found[0]["kind"]), (1, &"websocket".into()), "{found:?}");
    assert_eq!(watched.run_for_json(&["connections", "--kind=sse"]).len(), 3);
    assert_eq!(watched.run_for_json(&["connections", "--kind=sse", "--limit=2"]).len(), 2);
    assert_eq!(watched.run_for_json(&["connections", "--behind"]), [] as [Value; 0]);
    let sessions = watched.run_for_json(&["sessions"]);
    assert_eq!((sessions.len(), &sessions[0]["highest"]), (1, &"0:4".into()), "{sessions:?}");
    assert_eq!(watched.run_for_json(&["sessions", "--find=other"]), [] as [Value; 0]);

    let id = found[0]["id"].as_str().unwrap();
    assert_eq!(watched.run_for_json(&["disconnect", id])[0]["disconnected"], 1);
    assert_eq!(emitter.read_json()["type"], "closing");
    emitter.expect_close(1001);
    assert!(watched.run_for_error("operator", &["disconnect", "0-99-1"]).contains("no such connection"));
    assert_eq!(watched.run_for_json(&["disconnect", "--kind=sse", "--limit=1"])[0]["disconnected"], 1);
    wait_until("it is gone", || watched.run_for_json(&["connections", "--kind=sse"]).len() == 2);
    assert_eq!(watched.run_for_json(&["disconnect", "--kind=sse"])[0]["disconnected"], 2);
    for stream in &mut streams {
        assert!(stream.next_event().contains("\"s1\""));
        assert_eq!(stream.next_comment(), "shutting-down");
    }
}

#[test]
fn admin_commands_set_readiness_reload_and_drain_a_relay() {
    let mut watched = AdminRelay::start();
    for (word, ready) in [("off", false), ("on", true), ("No", false), ("TRUE", true)] {
        assert_eq!(watched.run_for_json(&["ready", word])[0]["ready"], ready);
    }
    assert_eq!(watched.run_for_json(&["reload"])[0]["changed"], Value::Array(Vec::new()));
    assert_eq!(watched.run_for_json(&["drain"])[0]["draining"], true);
    assert!(watched.relay.wait_for_exit().success());
}

#[test]
fn disconnected_slow_consumers_are_listed_and_the_log_level_can_be_raised_temporarily() {
    let watched = AdminRelay::start_with("AEP_MAX_BODY", "262144");
    assert_eq!(watched.run_for_json(&["slow"]), [] as [Value; 0]);
    let mut slow = Ws::connect_with_small_buffer(&watched.relay, "consumer", "sleepy", "{}");
    slow.subscribe("s", r#""filter":{"type":"tool.*"}"#);
    let text = format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000));
    let mut seq = 0;
    wait_until("it is cut", || {
        seq += 1;
        watched.relay.publish(&[event("s", seq).kind("tool.failed").severity("error").data(&text).build()]);
        watched.relay.metric_sum("slow_consumers", "") > 0
    });
    let cut = watched.run_for_json(&["slow", "--find=sleepy"]);
    assert_eq!((cut.len(), &cut[0]["reason"], &cut[0]["agent"]), (1, &"slow-consumer".into(), &"sleepy".into()));
    assert!(cut[0]["queue_bytes"].as_u64().unwrap() > 100_000 && cut[0]["at"].as_str().unwrap().ends_with('Z'));
    assert_eq!(watched.run_for_json(&["slow", "--find=other"]), [] as [Value; 0]);

    assert!(!watched.relay.stderr().contains("DEBUG"));
    assert_eq!(watched.run_for_json(&["log", "debug", "--for=1s"])[0]["for_s"], 1);
    // Log lines are ordered, so a reload's line is a barrier: an earlier line that is still missing was not logged.
    let mut asked = 0;
    let mut is_told = || {
        asked += 1;
        let path = format!("/nowhere-{asked}");
        let mut http = Http::connect(&watched.relay);
        http.send(request_bytes("GET", &path, &[], b""));
        assert_eq!(http.read_response().status, 404);
        watched.run_for_json(&["reload"]);
        wait_until("the reload is told", || watched.relay.stderr().matches("no setting has changed").count() == asked);
        watched.relay.stderr().contains(&path)
    };
    assert!(is_told());
    wait_until("it says as much as before", || !is_told());
    for wrong in [&["log", "loud"][..], &["log", "debug", "--for=3601"]] {
        assert!(watched.run_for_error("operator", wrong).contains("400"), "{wrong:?}");
    }
}

#[test]
fn a_reload_that_is_refused_names_what_is_wrong() {
    let path = crate::support::scratch_path("operator");
    std::fs::write(&path, "").unwrap();
    let watched = AdminRelay::start_with("AEP_CONFIG", path.to_str().unwrap());
    for (text, words) in [("metrics = 7", "errors: "), ("data-dir = \"other\"", "needs restart: data-dir\n")] {
        std::fs::write(&path, text).unwrap();
        let said = watched.run_for_error("operator", &["reload"]);
        assert!(said.starts_with(&format!("aep-relay: the relay refused the request: {words}")), "{said}");
    }
    std::fs::remove_file(path).unwrap();
}

#[test]
fn admin_listener_without_a_token_allows_only_read_commands() {
    let watched = AdminRelay::start_with("AEP_ADMIN_TOKEN", "");
    assert_eq!(watched.run_for_json(&["sessions"]), [] as [Value; 0]);
    assert!(watched.run_for_error("any", &["drain"]).contains("has no token"));
}

#[test]
fn top_prints_every_second_until_it_is_interrupted() {
    let watched = AdminRelay::start_with("AEP_CORES", "2");
    let mut top = admin_cli_command(&watched.url, "operator", &["top"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(top.stdout.take().unwrap()).lines();
    for _ in 0..2 {
        let second: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
        assert_eq!((&second["phase"], second["cores"].as_array().unwrap().len()), (&"serving".into(), 2));
    }
    program::send_signal(top.id(), "INT");
    assert_eq!(top.wait().unwrap().code(), Some(130));
}

#[test]
fn top_exits_quietly_when_its_output_pipe_is_closed() {
    let watched = AdminRelay::start();
    let mut top = admin_cli_command(&watched.url, "operator", &["top"]);
    let mut top = top.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(top.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(first.contains("serving"), "{first}");
    wait_until("top exits", || top.try_wait().unwrap().is_some());
    let output = top.wait_with_output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

/// Returns the lines of the first screen that `top` draws on a terminal with 80 columns.
fn first_screen_of_top(watched: &AdminRelay, height: usize) -> Vec<String> {
    let mut script = Command::new(require::program_path("script"));
    script.args(["-qec", &format!("stty rows {height} cols 80; exec \"$BINARY\" top"), "/dev/null"]);
    script.env("BINARY", Relay::binary_path()).env("AEP_ADMIN_URL", &watched.url).env("AEP_ADMIN_TOKEN", "operator");
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

    let mut output = BufReader::new(script.stdout.take().unwrap());
    let mut drawn = Vec::new();
    while !drawn.ends_with(b"\x1b[J") {
        assert!(output.read_until(b'J', &mut drawn).unwrap() > 0, "{}", String::from_utf8_lossy(&drawn));
    }
    script.kill().unwrap();
    script.wait().unwrap();

    let drawn = String::from_utf8(drawn).unwrap();
    let screen = drawn.split_once("\x1b[?7l").unwrap().1.trim_end_matches("\x1b[J");
    let lines: Vec<String> = screen.split("\x1b[K\x1b[E").map(|line| line.chars().take(80).collect()).collect();
    assert!(lines.len() <= height, "the terminal cannot show {lines:#?}");
    lines
}

/// Connects consumers that read nothing, and publishes until `is_done`.
fn stall_consumers(watched: &AdminRelay, session: &str, count: usize, is_done: impl Fn() -> bool) -> Vec<Ws> {
    let connect = |_| {
        let mut consumer = Ws::connect_with_small_buffer(&watched.relay, "consumer", session, "{}");
        consumer.subscribe("s", &format!(r#""filter":{{"session":"{session}"}}"#));
        consumer
    };
    let consumers = (0..count).map(connect).collect();

    let text = format!(r#"{{"text":"{}"}}"#, "x".repeat(50_000));
    let mut seq = 0;
    wait_until("the consumers have fallen behind", || {
        seq += 1;
        watched.relay.publish(&[event(session, seq).severity("error").data(&text).build()]);
        is_done()
    });
    consumers
}

#[test]
#[ignore = "needs other programs"]
fn top_shows_lagging_consumers_and_every_list_that_fits_the_terminal() {
    let watched = AdminRelay::start_with("AEP_MAX_BODY", "262144");
    let past = stall_consumers(&watched, "past", 3, || watched.relay.metric_sum("slow_consumers", "") == 3);
    drop(past);

    let lagging = || watched.run_for_json(&["connections", "--behind"]);
    wait_until("the slow consumers have left", || lagging().is_empty());
    let rows_under = |screen: &[String], title: &str| -> Vec<String> {
        let list = screen.iter().skip_while(|line| !line.starts_with(title));
        list.skip(2).take_while(|line| !line.is_empty()).cloned().collect()
    };
    let row_counts = |screen: &[String]| ["largest", "slow", "most input"].map(|title| rows_under(screen, title).len());

    let _first = stall_consumers(&watched, "first", 1, || lagging().len() == 1);
    let id = lagging()[0]["id"].as_str().unwrap().to_owned();
    for height in [24, 8] {
        let screen = first_screen_of_top(&watched, height);
        assert!(screen[0].starts_with("serving"), "{screen:#?}");
        assert!(rows_under(&screen, "largest")[0].starts_with(&id), "{screen:#?}");
        assert!(screen.iter().any(|line| line.contains("LAG") && line.contains("AGENT")), "{screen:#?}");
    }

    let _more = stall_consumers(&watched, "more", 9, || lagging().len() == 10);
    assert_eq!(row_counts(&first_screen_of_top(&watched, 60)), [10, 3, 3]);

    let screen = first_screen_of_top(&watched, 24);
    assert!(matches!(row_counts(&screen), [2..10, 1, 1]), "{screen:#?}");
}

#[test]
fn wrong_token_missing_listener_and_bad_arguments_give_one_line_errors() {
    let watched = AdminRelay::start();
    let nobody = format!("http://{}", free_address());
    for arguments in [&["top"][..], &["connections"], &["sessions"], &["disconnect", "--find=x"], &["drain"]] {
        let said = watched.run_for_error("wrong", arguments);
        assert!(said.contains("unauthorized (401)") && said.contains("AEP_ADMIN_TOKEN"), "{arguments:?}: {said}");
        let output = admin_cli_command(&nobody, "operator", arguments).output().unwrap();
        assert!(expect_error_line(&output, 1).contains("does not answer"), "{arguments:?}: {output:?}");
    }
    for arguments in [&["disconnect"][..], &["ready"], &["ready", "maybe"], &["top", "--admin-url=relay"]] {
        expect_error_line(&admin_cli_command(&watched.url, "operator", arguments).output().unwrap(), 2);
    }
    assert_eq!(watched.relay.get("/events").status, 200, "it was not drained");
}

#[test]
fn drain_with_the_admin_flag_stops_that_relay_and_not_the_one_in_the_environment() {
    let in_environment = AdminRelay::start();
    let mut named = AdminRelay::start();
    let port = named.url.rsplit(':').next().unwrap();
    assert_eq!(in_environment.run_for_json(&["drain", "--admin", port, "--spread=0s"])[0]["draining"], true);
    assert!(named.relay.wait_for_exit().success());
    assert_eq!(in_environment.relay.get("/events").status, 200);
}

#[test]
fn sessions_with_unusual_names_are_listed_as_valid_json() {
    let watched = AdminRelay::start();
    let mut emitter = Ws::connect_with_role(&watched.relay, "emitter", "coder");
    for name in [r#""""#, r#""\ud800""#, r#""a\n\"\u0000""#] {
        emitter.send_text(event("s", 0).json_field("session", name).json_field("epoch", "null").build());
    }
    emitter.sync_with_ping();
    assert_eq!(watched.run_for_json(&["sessions"]).len(), 3);
    assert_eq!(watched.run_for_json(&["connections", "--kind=websocket"]).len(), 1);
    assert_eq!(watched.run_for_json(&["roster", &format!("--url=http://{}", watched.relay.address())]).len(), 3);
}
