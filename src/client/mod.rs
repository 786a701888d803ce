//! The relay client that the subcommands and `coding_agents/` share.
//!
//! It uses only the wire protocol in `docs/reference/protocol-activity.md`, so it works with any AEP relay.
//! `relay_access.rs` chooses the token, which may be the one that `setup` has saved (`installation.rs`).
//! `relay_link.rs` and `socket.rs` connect over HTTP and WebSocket, and `subscription.rs` subscribes. `sse_reader.rs`,
//! `feed/` and `event_attributes.rs` parse what arrives, and `event_output.rs` formats events.
//!
//! Without the `client` feature, only the parts that the maintenance commands need are built.
//!
//! Invariants: the token is sent only in `Authorization`, text from a relay cannot control the terminal, and only a
//! relay's own response counts as success (`relay_response.rs`).

mod address_race;
#[cfg(feature = "client")]
pub(crate) mod atomic_file;
#[cfg(feature = "client")]
pub(crate) mod backoff;
#[cfg(feature = "client")]
pub(crate) mod concurrent_reads;
pub(crate) mod connection;
#[cfg(feature = "client")]
pub(crate) mod dedup;
#[cfg(feature = "client")]
pub(crate) mod error;
#[cfg(feature = "client")]
pub(crate) mod event_attributes;
#[cfg(feature = "client")]
pub(crate) mod event_builder;
#[cfg(feature = "client")]
pub(crate) mod event_output;
#[cfg(feature = "client")]
pub(crate) mod feed;
#[cfg(feature = "client")]
pub(crate) mod forward_proxy;
#[cfg(feature = "client")]
pub(crate) mod health;
pub(crate) mod http_client;
pub(crate) mod http_pipeline;
#[cfg(feature = "client")]
pub(crate) mod installation;
#[cfg(feature = "client")]
pub(crate) mod interrupt;
#[cfg(feature = "client")]
pub(crate) mod question_pages;
pub(crate) mod relay_access;
#[cfg(feature = "client")]
pub(crate) mod relay_link;
pub(crate) mod relay_response;
#[cfg(feature = "client")]
pub(crate) mod socket;
#[cfg(feature = "client")]
pub(crate) mod sse_reader;
#[cfg(feature = "client")]
pub(crate) mod subscription;
pub(crate) mod terminal_escaping;
#[cfg(feature = "client")]
pub(crate) mod user_files;

use std::io::{self, Write};

use terminal_escaping::escape_unprintable;

/// Prints a line on standard error.
pub(crate) fn print_notice(text: &str) {
    let _unread = writeln!(io::stderr(), "aep-relay: {}", escape_unprintable(text));
}
