//! Runs an Agent Event Protocol relay inside your program, for example in its integration tests.
//!
//! The relay streams events from coding agents to consumers, and routes commands back to the agents. It is the same
//! server as the `aep-relay` binary, and takes the same settings.
//!
//! ```
//! use std::io::{Read, Write};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let relay = aep_relay::Server::builder().set("port", "0").set("cores", "1").token("secret").start()?;
//!
//! let event = r#"{"aep":"0.1","id":"e1","type":"run.started","time":"2026-01-01T12:00:00Z",
//!     "source":"aep://laptop/agent/coder","agent":"coder","session":"s1","seq":1}"#;
//! let mut client = std::net::TcpStream::connect(relay.address().to_string())?;
//! write!(
//!     client,
//!     "POST /events HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer secret\r\nconnection: close\r\n\
//!      content-type: application/json\r\ncontent-length: {}\r\n\r\n{event}",
//!     event.len()
//! )?;
//!
//! let mut response = String::new();
//! client.read_to_string(&mut response)?;
//! assert!(response.starts_with("HTTP/1.1 202") && response.ends_with(r#"{"accepted":1}"#), "{response}");
//! drop(client);
//!
//! relay.shutdown()?; // drains, and reports a failed snapshot
//! # Ok(())
//! # }
//! ```
//!
//! # The host process
//!
//! An embedded relay runs on its own threads and needs no async runtime. One process can run several relays.
//!
//! - It takes no settings from process arguments or environment variables. Only the system's libraries read theirs,
//!   such as `SSL_CERT_FILE` for outgoing TLS connections.
//! - It installs no signal handler or logger and prints nothing. Install a `tracing` subscriber to receive its log.
//! - It does not raise the process's file descriptor limit, which caps the default of `max-connections`.
//! - It does not exit the process. If one of its threads panics, the relay stops and [`Server::shutdown`] reports it.
//!   The exception is an io_uring submission that fails while the kernel holds the relay's buffers, which aborts for
//!   memory safety. Set `io-uring` to `off` to rule that out.
//! - It sends large broadcasts with `sendfile` only if you set `sendfile` to `on`. The process must then keep ignoring
//!   SIGPIPE, as Rust programs do by default.
//! - It installs *ring* as rustls's default `CryptoProvider`, unless the process has one. That happens when it starts
//!   with a cluster or an HTTPS `push-url`, and when it fetches JWT keys over HTTPS, which a reload can enable. To
//!   choose another provider, call its `install_default` before [`ServerBuilder::start`]. Pushes and key fetches then
//!   use it, and the NATS client may. The relay's listeners and PostgreSQL connections always use *ring*.
//! - It neither installs nor uses `jsonwebtoken`'s default provider.
//! - If SQLite cannot write temporary files when the relay opens a database, the relay sets `temp_store_directory` to
//!   that database's directory. This also affects your own `rusqlite` connections. A writable `TMPDIR` prevents it.

// `pub` marks what other crates can use.
#![warn(unreachable_pub)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr))]

mod admin;
mod auth;
mod base;
mod cli;
mod client;
#[cfg(feature = "cluster")]
mod cluster;
#[cfg(feature = "client")]
mod coding_agents;
mod commands;
mod devices;
mod engine;
#[cfg(fuzzing)]
pub mod fuzzing;
mod gateway;
#[doc(hidden)]
pub mod internals;
mod limits;
mod ops;
mod protocol;
mod relay;
#[cfg(test)]
#[allow(dead_code, unreachable_pub, reason = "shared with the integration tests")]
#[path = "../tests/support/require.rs"]
mod require;
mod server;
mod sessions;
mod store;
#[cfg(test)]
#[allow(dead_code, unreachable_pub, reason = "shared with the integration tests")]
#[path = "../tests/support/subprocess.rs"]
mod subprocess;
mod wire;

#[doc(hidden)]
pub use commands::main;
pub use server::{Server, ServerAddress, ServerBuilder, ServerError, ServerErrorKind};
