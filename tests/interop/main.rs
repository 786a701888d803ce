//! Third-party software against the running relay: the AEP Python SDK, SSE libraries, `curl`, Chromium, Firefox,
//! `promtool`, nginx, HAProxy, Caddy, Traefik and the reference relay.
//!
//! The SDK is found through the interpreter in `AEP_PYTHON` (default `python3`).

#![allow(clippy::unwrap_used, reason = "a broken expectation is how a test fails")]
#![allow(unreachable_pub, reason = "the modules of a test crate have no other users")]

#[allow(dead_code, unused_imports, reason = "these suites use a part of it")]
#[path = "../support/mod.rs"]
mod support;

mod browser;
mod compression;
mod curl;
mod cursors;
mod default_proxies;
mod device_browser;
mod firefox;
#[cfg(all(feature = "client", feature = "cluster"))]
mod kubernetes;
#[cfg(all(feature = "client", feature = "load-generator"))]
mod load_generator;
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
mod tls;
