//! Third-party software against the running relay: the AEP Python SDK, SSE libraries, `curl`, Chromium, Firefox,
//! `promtool`, nginx, HAProxy, Caddy, Traefik, and a clock that jumps.
//!
//! The SDK is found through the interpreter in `AEP_PYTHON` (default `python3`).

#![allow(clippy::unwrap_used, reason = "a broken expectation is how a test fails")]
#![allow(unreachable_pub, reason = "the modules of a test crate have no other users")]

#[allow(dead_code, unused_imports, reason = "these suites use a part of it")]
#[path = "../support/mod.rs"]
mod support;

mod admin_page;
#[cfg(feature = "client")]
mod agents;
mod answers;
mod browser;
#[cfg(feature = "client")]
mod cell_clients;
mod chromium;
#[cfg(feature = "client")]
mod client_commands;
mod clock_jumps;
#[cfg(feature = "client")]
mod codex;
mod compression;
mod curl;
mod cursors;
mod default_proxies;
mod device_browser;
mod devtools;
mod firefox;
#[cfg(feature = "client")]
mod hooks;
mod hung_core;
#[cfg(feature = "client")]
mod impostors;
#[cfg(all(feature = "client", feature = "cluster"))]
mod kubernetes;
#[cfg(all(feature = "client", feature = "load-generator"))]
mod load_generator;
#[cfg(feature = "client")]
mod network_change;
#[cfg(feature = "client")]
mod network_namespace;
mod node;
#[cfg(feature = "client")]
mod notify;
mod openapi;
mod other_websites;
#[cfg(all(feature = "client", feature = "load-generator"))]
mod production;
mod promtool;
#[cfg(feature = "client")]
mod proxies;
mod python;
mod reference;
#[cfg(feature = "client")]
mod replaced_relay;
#[cfg(feature = "client")]
mod request_limits;
mod schemas;
#[cfg(feature = "client")]
mod setup;
#[cfg(feature = "client")]
mod slow_links;
mod test_data;
mod tls;
mod tool;
mod watch;
