//! npm's `eventsource`, LaunchDarkly's Python client and `httpx-sse`, used as the manual describes.

use std::path::{Path, PathBuf};

use super::{ClientView, RestartableRelay, assert_clients_survive_all_faults};
use crate::support::tool::{self, Program};
use crate::support::*;

fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interop/cursors").join(name)
}

#[test]
#[ignore = "needs Python"]
fn sse_libraries_survive_a_disconnect_a_restart_a_stall_and_a_crash() {
    let python = require::python_with_modules(&["httpx_sse", "ld_eventsource"]);
    let modules = require::env_variable("AEP_EVENTSOURCE_MODULES", "eventsource");
    require::program_path("caddy");
    assert_clients_survive_all_faults(|sites| {
        let mut clients = Vec::new();
        for (route, url) in sites.iter().flat_map(RestartableRelay::direct_and_proxied_urls) {
            for library in ["eventsource", "launchdarkly-eventsource", "httpx-sse"] {
                let is_node = library == "eventsource";
                let mut command =
                    tool::command_with_relay_env(if is_node { "node".as_ref() } else { &*python }, &sites[0].relay);
                if is_node {
                    command.env("NODE_PATH", &modules).arg(script_path("follow.mjs"));
                } else {
                    command.arg("-Bu").arg(script_path("follow.py")).arg(library);
                }
                let view = ClientView { client: format!("{library}, {route}"), is_live: false, lines: Vec::new() };
                clients.push((Program::start(command.arg(&url)), view));
            }
        }
        move || {
            for (program, view) in &mut clients {
                for line in program.lines_printed_so_far() {
                    if line == "live" { view.is_live = true } else { view.lines.push(line) }
                }
            }
            clients.iter().map(|(_, view)| view.clone()).collect()
        }
    });
}
