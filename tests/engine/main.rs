//! Tests the engine over real sockets, on one core and on several. Start with `demo_service.rs`, the small service that
//! most of these tests run.

#![allow(
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub,
    missing_debug_implementations,
    reason = "a test; a panic is its report"
)]

mod backpressure;
mod close_notifications;
mod deadlines;
mod demo_service;
mod descriptor_exhaustion;
mod drain;
mod harness;
mod http;
mod mail_from_other_threads;
mod service_mistakes;
mod streams;
#[path = "../support/subprocess.rs"]
mod subprocess;
mod three_protocols;
mod timers;
#[path = "../support/wait.rs"]
mod wait;
mod websocket;
