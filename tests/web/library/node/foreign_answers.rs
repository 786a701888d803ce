//! The npm client takes success and blame only from a relay's own responses.
//!
//! A refused request throws a `RelayError` with `status` and `code`. So does a 2xx response that is not the relay's,
//! such as a login page. `isForeign` is true if the response came from another server, so a 401 or 403 then says
//! nothing about the token. A response that has the form of the relay's errors counts as the relay's. A redirect that
//! the browser may not follow throws `fetch`'s own `TypeError`.
//!
//! `dismiss` throws a `RelayError` if the response is neither a 202 nor another 2xx with `accepted`, or if it
//! is a firewall's challenge or an HTML page.

use serde_json::{Value, json};

use super::driver_script_command;
use crate::support::scripted_proxy::{HTML, JSON, LOGIN_PAGE, ScriptedProxy, redirect, respond};
use crate::support::tool::Program;
use crate::support::*;

/// Returns the results of `sessions`, `history`, `questions` and `dismiss` through the proxy.
fn request_results(relay: &Relay, proxy: &ScriptedProxy) -> Vec<Value> {
    let mut command = driver_script_command(relay, proxy.wire.address, ["none", "requests", "{}"]);
    let lines = Program::start(&mut command).read_remaining_lines();
    lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
#[ignore = "needs Node.js"]
fn a_request_that_another_server_answers_throws_a_foreign_error() {
    let relay = Relay::start_default();
    let proxy = ScriptedProxy::start(|request| match request.target.as_str() {
        "/login" => respond(200, HTML, LOGIN_PAGE),
        _ => redirect("/login"),
    });
    let foreign = |status: u16| vec![json!({"status": status, "isForeign": true}); 4];
    assert_eq!(request_results(&relay, &proxy), foreign(200));

    for (status, body) in [
        (200, ""),
        (200, "{}"),
        (200, "null"),
        (200, "[]"),
        (200, r#""accepted""#),
        (204, ""),
        (401, "Unauthorized"),
        (403, r#"{"error":"forbidden"}"#),
        (502, r#"{"error":{"code":502}}"#),
    ] {
        proxy.set_script(move |_| respond(status, JSON, body));
        assert_eq!(request_results(&relay, &proxy), foreign(status), "{status} {body}");
    }

    for (headers, body) in [("x-amzn-waf-action: challenge\r\n", ""), (HTML, "Wait"), (HTML, ""), (JSON, LOGIN_PAGE)] {
        proxy.set_script(move |_| respond(202, headers, body));
        assert_eq!(request_results(&relay, &proxy), foreign(202), "{headers} {body}");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn a_relays_successes_and_refusals_are_its_own() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let address = relay.address();
    let proxy = ScriptedProxy::start(move |request| request.with_token("wrong").forward_to(address));
    assert_eq!(request_results(&relay, &proxy), vec![json!({"status": 401, "isForeign": false}); 4]);

    for (status, body) in [(202, ""), (200, r#"{"accepted":1}"#)] {
        proxy.set_script(move |request| match request.method.as_str() {
            "POST" => respond(status, JSON, body),
            _ => request.with_token("sesame").forward_to(address),
        });
        assert_eq!(request_results(&relay, &proxy), vec![json!("done"); 4], "{status} {body}");
    }
}
