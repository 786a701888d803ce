//! Backpressure in the activity relay (protocol §9).
//!
//! The relay waits only a fixed time for a consumer that is behind, so the clients of these tests must get their share
//! of the CPU. The tests therefore have their own binary, and run one at a time.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    unreachable_pub,
    missing_docs,
    missing_debug_implementations,
    reason = "tests report failures by panicking"
)]

mod bursts;
#[allow(dead_code, reason = "this suite uses a part of it")]
#[path = "../relay/cursor/client.rs"]
mod cursor_client;
#[allow(dead_code, reason = "this suite uses a part of it")]
#[path = "../auth/fixture.rs"]
mod fixture;
mod publishers;
#[allow(dead_code, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;
mod viewers;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Builds as many 4 kB events as fit in `bytes_max`, with one line each.
fn events_filling_batch(session: &str, severity: &str, bytes_max: usize) -> Vec<String> {
    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(4000));
    let mut bytes = 0;
    let fits = |event: &String| {
        bytes += event.len() + 1;
        bytes <= bytes_max
    };
    (1..).map(|seq| support::event(session, seq).severity(severity).data(&data).build()).take_while(fits).collect()
}

/// Waits until no other test is running, and keeps the others waiting until the guard is dropped.
fn lock_out_other_tests() -> MutexGuard<'static, ()> {
    static MACHINE: Mutex<()> = Mutex::new(());
    MACHINE.lock().unwrap_or_else(PoisonError::into_inner)
}
