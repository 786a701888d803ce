//! What an operator sees of a relay without an admin token: its lists, its log and the screen of `top`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::{Http, Relay, Response, require, wait_until};

/// Reads from the admin listener, with the relay's token if it has one.
#[track_caller]
pub fn admin_response(relay: &Relay, target: &str) -> Response {
    let bearer = relay.token().map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    let mut http = Http::connect_to(relay.admin_address());
    http.send(format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n{bearer}\r\n"));
    http.read_response()
}

#[track_caller]
pub fn admin_json(relay: &Relay, target: &str) -> Value {
    let response = admin_response(relay, target);
    assert_eq!(response.status, 200, "{target}: {}", response.text());
    response.json()
}

/// Returns the entries of a list, such as `slow`.
#[track_caller]
pub fn admin_list(relay: &Relay, name: &str, query: &str) -> Vec<Value> {
    admin_json(relay, &format!("/{name}?{query}"))[name].as_array().unwrap().clone()
}

/// Waits until exactly these stores are reported to refuse writes.
#[track_caller]
pub fn await_failing_stores(relay: &Relay, names: &[&str]) {
    await_listed_stores(relay, "failing_stores", names);
}

/// Waits until exactly these stores are reported to have recovered in the last minute.
#[track_caller]
pub fn await_recent_failures(relay: &Relay, names: &[&str]) {
    await_listed_stores(relay, "recent_failures", names);
}

#[track_caller]
fn await_listed_stores(relay: &Relay, list: &str, names: &[&str]) {
    wait_until(&format!("{list} has {names:?}"), || {
        let state = admin_json(relay, "/state");
        state[list].as_array().unwrap().iter().map(|store| &store["store"]).eq(names)
    });
}

/// Waits for a line of the log that contains all `parts`, and returns it.
#[track_caller]
pub fn await_log_line(relay: &Relay, parts: &[&str]) -> String {
    let find = || relay.stderr().lines().find(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned);
    wait_until(&format!("the log has a line with {parts:?}"), || find().is_some());
    find().unwrap()
}

/// Runs `top` in a terminal, and returns the lines of its first screen.
pub fn top_screen(relay: &Relay) -> Vec<String> {
    let mut script = Command::new(require::program_path("script"));
    script.args(["-qc", "exec \"$RELAY\" top", "/dev/null"]).env("RELAY", Relay::binary_path());
    script.env("AEP_ADMIN_URL", format!("http://{}", relay.admin_address()));
    script.env("AEP_TOKEN", relay.token().unwrap_or_default());
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

    let mut output = BufReader::new(script.stdout.as_mut().unwrap());
    let mut screen = Vec::new();
    while !screen.ends_with(b"\x1b[J") {
        assert_ne!(output.read_until(b'J', &mut screen).unwrap(), 0, "{}", String::from_utf8_lossy(&screen));
    }

    script.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
    script.wait_with_output().unwrap();

    let screen = String::from_utf8(screen).unwrap();
    let screen = screen.trim_start_matches("\x1b[H\x1b[?7l").trim_end_matches("\x1b[J");
    screen.split("\x1b[K\x1b[E").map(str::to_owned).collect()
}
