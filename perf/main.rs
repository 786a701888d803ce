//! `aep-load`: a load generator for sizing a deployment and comparing servers.
//!
//! It decodes SSE with its own parser and WebSocket with `tungstenite`, independently of the relay's codecs.
//!
//! The exit status is 0 if every event arrived once and in order, 1 if not, 2 if the run could not start or ended
//! early, and 3 if it was too slow.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "in a test a panic is the report"))]

mod load;
mod palette;
mod plot;
#[cfg(test)]
#[allow(dead_code, reason = "these tests use a part of it")]
#[path = "../tests/support/require.rs"]
mod require;

use std::process::ExitCode;

/// musl's allocator is slow, and has one lock for all threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    load::run()
}
