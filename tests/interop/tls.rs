//! curl, Chromium and the Python SDK against the relay's own TLS.

use std::process::Command;

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::require::python_with_sdk;
use crate::support::tool::{self, Program};
use crate::support::*;

/// Starts a relay and returns it with its URL.
fn start_tls_relay() -> (Relay, String) {
    let relay = Relay::start(|options| {
        options.tls(Certificate::shared_for_all_tests());
    });
    let url = format!("https://{}", relay.address());
    (relay, url)
}

#[test]
#[ignore = "needs other programs"]
fn curl_publishes_and_replays_with_both_tls_versions() {
    let curl = require::program_path("curl");
    let (relay, url) = start_tls_relay();
    for (seq, options) in (1..).zip([["--tls-max", "1.2"], ["--tlsv1.3", "--http2"], ["--tlsv1.3", "--http1.0"]]) {
        let run = |path: &str, arguments: &[&str]| {
            let mut command = tool::command_with_relay_env(&curl, &relay);
            command.args(["-q", "-sSf", "--cacert"]).arg(Certificate::ca_path()).args(options).args(arguments);
            Program::start(command.arg(format!("{url}{path}"))).read_remaining_lines().concat()
        };
        let event = event("s", seq).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000))).build();
        assert_eq!(run("/events", &["-H", "Content-Type: application/json", "-d", &event]), r#"{"accepted":1}"#);
        assert!(run("/stream?from=all&live=0", &[]).contains(&event));
    }
}

#[test]
#[ignore = "needs Python"]
fn the_python_sdk_emits_and_consumes_over_tls() {
    let python = python_with_sdk();
    let (relay, url) = start_tls_relay();
    let script = |name: &str| -> Command {
        let mut command = tool::command_with_relay_env(&python, &relay);
        command.arg("-B").arg(format!("{}/tests/interop/{name}", env!("CARGO_MANIFEST_DIR")));
        command.env("RELAY_URL", &url).env("SSL_CERT_FILE", Certificate::ca_path()).env("EVENTS", "5");
        command
    };
    let consumers = ["blocking", "asyncio"].map(|flavour| Program::start(script("consume.py").env("FLAVOUR", flavour)));
    wait_until("both consumers are subscribed", || relay.healthz_counter("subscribers") == 2);
    let emitted = Program::start(&mut script("emit.py")).read_remaining_lines();
    assert_eq!(emitted.len(), 5);
    for mut consumer in consumers {
        emitted.iter().for_each(|event| assert!(consumer.expect_line().contains(event), "{event}"));
    }
}

#[test]
#[ignore = "needs Chromium"]
fn chromium_receives_over_https_and_wss() {
    let chromium = Chromium::find_executable();
    let (relay, url) = start_tls_relay();
    let mut page = Page::open(&chromium, &relay, &format!("{url}/healthz"));
    page.wait_until_true("the page has loaded", "location.protocol === 'https:' && document.readyState === 'complete'");
    page.evaluate_js(
        r#"window.seen = [];
        new EventSource("/stream").addEventListener("run.started", (message) => seen.push(message.data));
        const socket = new WebSocket(`wss://${location.host}/socket`);
        socket.onmessage = (message) => seen.push(message.data);
        socket.onopen = () => {
          socket.send('{"type":"hello","versions":["0.1"],"role":"consumer"}');
          socket.send('{"type":"subscribe","id":"s"}');
        };
        true"#,
    );
    wait_until("both connections are subscribed", || relay.healthz_counter("subscribers") == 2);
    relay.publish(&[event("encrypted", 1).kind("run.started").build()]);
    page.wait_until_true("both have the event", "seen.filter((text) => text.includes('encrypted')).length === 2");
}
