//! aep-relay: a relay for agent activity events, built for high fan-out.
//!
//! The floors, bottom to top; imports point down only (`tests/layering` reads them):
//!
//! 1. [`limits`] and [`base`]: every bound that can be set, and containers without I/O, protocol or clock.
//! 2. [`wire`]: codecs, bytes ⇄ values, sans-IO.
//! 3. [`ops`]: configuration, authentication, metrics, logging: values for the operator.
//! 4. [`engine`]: the only code that knows `mio`; [`engine::service`] is the seam to what stands above.
//!    Beside it [`store`]: the only code that knows databases and the push server, on threads of their own.
//! 5. [`protocol`]: what every protocol is made of; sees only the seam.
//! 6. [`relay`], [`sessions`] and [`devices`]: the activity relay, the session transport and the device relay, each a
//!    state machine per core that sees the seam and what protocols are made of. None sees another.
//! 7. [`gateway`]: routes, CORS and refusals; hands a connection to its protocol.
//!    Beside it [`admin`]: how the process is and what may be done about it, on a port and a thread of its own.
//! 8. [`server`]: the composition root, which alone knows everybody.
//!    Beside it [`commands`]: what the binary does instead of serving.
//!
//! # Where to begin
//!
//! `docs/architecture.md` has the life of an event, three sequences and the lexicon, `docs/sessions.md` the life of a
//! tracked event. Then read the heads of [`engine`] (a turn), [`engine::service`] (the seam), [`protocol`] (what holds
//! on it), [`relay::mail`] (what cores tell each other, and why its order makes resuming exact), [`relay`] (the roles),
//! and of them `owner` and `reader`; or, on the other side, [`sessions`] and its [`owner`](sessions::owner). The
//! leaves, [`wire`], [`base`], `relay/buffer`, `relay/filter`, stand by themselves and can be read in any order.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr))]

pub mod admin;
pub mod base;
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
