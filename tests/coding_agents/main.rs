//! `aep-relay hook`, `setup`, `doctor` and `notify`, with simulated and real coding agents.

#![allow(clippy::unwrap_used, reason = "a broken expectation is how a test fails")]
#![allow(unreachable_pub, reason = "the modules of a test crate have no other users")]

#[allow(dead_code, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;

mod agents;
mod codex;
mod hooks;
mod notify;
mod setup;
