//! Black-box tests of the activity relay. They start a relay process on a free port, send it literal bytes, and parse
//! its responses strictly.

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
#[cfg(feature = "client")]
mod admin_commands;
mod batch_formats;
#[cfg(feature = "client")]
mod busiest_sessions;
mod capture_ceiling;
#[cfg(feature = "client")]
mod cell_commands;
mod cli;
#[cfg(feature = "client")]
mod client;
#[cfg(feature = "client")]
mod client_commands;
mod clock_jumps;
mod command_routing;
mod compression;
mod conformance;
#[cfg(feature = "client")]
mod connection_search;
mod cores;
mod cursor;
#[cfg(feature = "client")]
mod deployment_files;
mod deployment_secrets;
mod drain;
mod embedded;
#[cfg(all(feature = "client", target_os = "linux"))]
mod failing_history;
#[cfg(target_os = "linux")]
mod fair_writes;
mod filters;
mod gzip_uploads;
mod history;
#[cfg(all(feature = "client", target_os = "linux"))]
mod history_space;
mod http;
mod http_framing;
mod hung_core;
#[cfg(feature = "client")]
mod impostors;
mod ingest;
mod iteration_time;
mod lenient_validation;
mod limits;
mod logging;
mod manual_links;
mod memory_accounting;
mod metrics;
mod metrics_token;
#[cfg(feature = "client")]
mod network_change;
mod open_relay;
mod openapi;
mod opening;
mod overload;
mod paused_process;
mod pipelined_publishing;
mod query_warnings;
mod questions;
mod readme;
mod receive_buffers;
mod released_api;
mod reload;
mod restart;
mod restored_claims;
mod resume;
mod scale;
#[cfg(target_os = "linux")]
mod sendfile;
mod session_affinity;
mod slow_consumers;
#[cfg(feature = "client")]
mod slow_links;
mod slow_uploads;
mod snapshot_capacity;
#[cfg(target_os = "linux")]
mod socket_memory;
#[cfg(feature = "client")]
mod sockets;
mod sse;
mod stored_history;
mod subscription_confirmation;
mod test_data;
mod time_formats;
mod tls;
mod watch_page;
mod websocket;
mod websocket_messages;
mod write_delay;
