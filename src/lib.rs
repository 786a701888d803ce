//! A relay that delivers events from coding agents to many consumers, and routes commands back to the agents.
//!
//! This library implements the `aep-relay` binary. To install and operate the relay, see `README.md` and `docs/`.
//!
//! # Layers
//!
//! The modules are listed from the bottom up. Imports only point down, which `tests/layering` enforces.
//!
//! 1. [`limits`] defines the configurable limits. [`base`] has data structures that use no I/O and no clock.
//! 2. [`wire`] encodes and decodes HTTP, WebSocket, SSE and JSON, without doing I/O.
//! 3. [`ops`] handles configuration, authentication, metrics and logging.
//! 4. [`engine`] runs one `mio` event loop per core. Protocols use it through [`engine::service`]. [`store`] accesses
//!    the databases and the push server on dedicated threads.
//! 5. [`protocol`] defines the trait that each protocol implements, and components that protocols share.
//! 6. [`relay`], [`sessions`] and [`devices`] implement the activity relay, the session transport and the device relay.
//!    Each is a per-core state machine, independent of the other two.
//! 7. [`gateway`] authenticates each request and routes it to a protocol. [`admin`] serves the admin API on a separate
//!    port and thread.
//! 8. [`server`] assembles and starts the relay. [`commands`] implements the CLI subcommands.
//!
//! # Reading order
//!
//! Start with `docs/architecture.md`, which follows an event through the code and has a glossary. Then read:
//!
//! 1. [`engine`], for the event loop.
//! 2. [`engine::service`] and [`protocol`], for the interface between the engine and a protocol.
//! 3. [`relay::mail`], for the messages between cores and how their order prevents gaps on resume.
//! 4. [`relay`] with its `owner` and `reader` modules, or [`sessions`] with its [`owner`](sessions::owner).
//!
//! [`wire`], [`base`], `relay/buffer` and `relay/filter` are self-contained and can be read in any order.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr))]

pub mod admin;
mod auth;
pub mod base;
#[cfg(feature = "cluster")]
mod cluster;
pub mod commands;
pub mod devices;
pub mod engine;
pub mod gateway;
pub mod limits;
pub mod ops;
pub mod protocol;
pub mod relay;
pub mod server;
pub mod sessions;
pub mod store;
pub mod wire;
