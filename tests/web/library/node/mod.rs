//! The npm client on Node.js 22, and on an older Node.js with `ws` or without a WebSocket.

mod examples;
#[cfg(feature = "client")]
mod foreign_answers;
mod questions;

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::proxy::Proxy;
use crate::support::tool::{self, Program};
use crate::support::*;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the path of a file that the CI step `node_clients` installs.
#[track_caller]
fn ci_installed_path(path: &str) -> PathBuf {
    let path = Path::new(ROOT).join("target/ci").join(path);
    require::unwrap_or_panic_with_remedy(
        "Node.js 22 and ws",
        "bash .ci/run node_clients",
        path.exists().then_some(path),
    )
}

#[track_caller]
fn node_22_path() -> PathBuf {
    ci_installed_path("node22/bin/node")
}

/// Returns a command that runs `driver.mjs` with the package's source files. Its first argument selects the WebSocket.
#[track_caller]
fn driver_script_command(relay: &Relay, address: SocketAddr, arguments: [&str; 3]) -> Command {
    let node = if arguments[0] == "builtin" { node_22_path() } else { require::program_path("node") };
    let mut command = script_command(node, "driver.mjs", relay, address);
    command.args(arguments);
    command
}

/// Returns a command that runs a script of this folder in a project that has the package's source files and `ws`.
#[track_caller]
fn script_command(node: PathBuf, script: &str, relay: &Relay, address: SocketAddr) -> Command {
    let project = scratch_directory("node");
    fs::create_dir_all(project.join("node_modules")).unwrap();
    symlink(Path::new(ROOT).join("src/web/library"), project.join("node_modules/aep-relay-client")).unwrap();
    symlink(ci_installed_path("ws/node_modules/ws"), project.join("node_modules/ws")).unwrap();
    fs::copy(Path::new(ROOT).join("tests/web/library/node").join(script), project.join(script)).unwrap();
    let mut command = tool::command_with_relay_env(node, relay);
    command.env("RELAY_URL", format!("http://{address}")).arg(project.join(script));
    command
}

/// Returns the program's next line of JSON that has the member `name`.
#[track_caller]
fn next_line_with_member(program: &mut Program, name: &str) -> Value {
    loop {
        let line: Value = serde_json::from_str(&program.expect_line()).unwrap();
        if line.get(name).is_some() {
            return line;
        }
    }
}

/// Reads statuses until one has this state, and returns it.
#[track_caller]
fn await_connection_state(program: &mut Program, state: &str) -> Value {
    loop {
        let status = next_line_with_member(program, "state");
        if status["state"] == state {
            return status;
        }
    }
}

#[test]
#[ignore = "needs Node.js"]
fn a_refused_connection_is_retried_without_a_timeout_or_a_crash() {
    for web_socket in ["builtin", "ws-option", "ws-global"] {
        let relay = Relay::start_default();
        let wire = Proxy::forward_to(relay.address());
        let mut program =
            Program::start(&mut driver_script_command(&relay, wire.address, [web_socket, "subscribe", "{}"]));
        await_connection_state(&mut program, "live");
        wire.simulate_outage(|| {
            relay.publish(&numbered_events("s", 0..2));
            for reason in ["connection-lost", "cannot-connect", "cannot-connect"] {
                let expected = json!({"state": "reconnecting", "reason": reason});
                assert_eq!(next_line_with_member(&mut program, "state"), expected, "{web_socket}");
            }
        });
        for name in ["s:0", "s:1"] {
            assert_eq!(next_line_with_member(&mut program, "event")["event"], name, "{web_socket}");
        }
        program.terminate();
        assert_eq!(program.read_remaining_lines().last().unwrap(), r#"{"state":"closed"}"#, "{web_socket}");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn a_refused_upgrade_is_retried_without_a_timeout_or_a_crash() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    for web_socket in ["builtin", "ws-option"] {
        let mut command = driver_script_command(&relay, relay.address(), [web_socket, "subscribe", "{}"]);
        let mut program = Program::start(command.env("RELAY_TOKEN", "wrong"));
        for _ in 0..2 {
            assert_eq!(
                await_connection_state(&mut program, "reconnecting")["reason"],
                "cannot-connect",
                "{web_socket}"
            );
        }
    }
}

#[test]
#[ignore = "needs Node.js"]
fn without_a_websocket_subscriptions_throw_and_requests_work() {
    let relay = Relay::start_default();
    relay.publish(&[event("s", 0).build(), event("s", 1).kind("attention.requested").build()]);
    relay.publish(&[event("other", 0).kind("attention.requested").build()]);
    let lines = Program::start(&mut driver_script_command(&relay, relay.address(), ["none", "withoutWebSocket", "{}"]))
        .read_remaining_lines();
    let error = "\"TypeError: RelayClient needs a WebSocket: use Node.js 22 or later, or pass the `ws` package's class as \
                 the `WebSocket` option\"";
    assert_eq!(lines, [error, error, error, "2", "1"]);
}

#[test]
#[ignore = "needs Node.js"]
fn calls_act_in_order_with_their_values_and_not_after_close() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let output = script_command(node_22_path(), "calls.mjs", &relay, relay.address()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}
