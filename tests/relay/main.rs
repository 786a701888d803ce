//! The relay as a black box: a process on a free port, literal bytes to it, and every byte of its answers read
//! strictly. One file per promise.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    unreachable_pub,
    missing_docs,
    missing_debug_implementations,
    reason = "a test: a panic is its report, and nobody else uses its modules"
)]

#[path = "../support/mod.rs"]
mod support;

mod admin;
mod affinity;
mod batch_formats;
mod capture;
mod cli;
#[cfg(feature = "client")]
mod client;
mod compression;
mod conformance;
mod conformance_rules;
mod control;
mod cores;
mod cursor;
mod drain;
mod embedded;
#[cfg(target_os = "linux")]
mod fair_writes;
mod filters;
mod gzip;
mod history;
mod http;
mod http_framing;
mod ingest;
#[cfg(feature = "client")]
mod kit;
mod lenient;
mod limits;
mod logging;
mod manual_links;
mod memory;
mod metrics;
mod openapi;
mod opening;
#[cfg(feature = "client")]
mod operator;
mod page;
mod questions;
mod readme;
mod receiving;
mod released_api;
mod reload;
mod restart;
mod restored_claims;
mod resume;
mod scale;
mod slow_consumers;
#[cfg(target_os = "linux")]
mod socket_memory;
#[cfg(feature = "client")]
mod sockets;
mod sse;
mod stopped;
mod stored;
mod subscribed;
mod times;
mod tls;
mod turns;
mod websocket;
mod websocket_messages;
mod window;
mod write_delay;
