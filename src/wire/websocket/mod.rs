//! Server-side WebSocket (RFC 6455) without I/O.
//!
//! [`handshake`] validates the upgrade request. [`frame`] decodes frame headers and encodes outgoing frames.
//! [`message`] reassembles messages, and [`close`] defines close codes and errors.
//!
//! Reserved bits are errors, except the compression bit once permessage-deflate is negotiated (`wire/deflate/mod.rs`). The
//! engine handles errors and timeouts.

pub(crate) mod close;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod mask;
pub(crate) mod message;

#[cfg(fuzzing)]
mod fuzzing;
mod reassembly;

pub(crate) use close::CloseCode;
#[cfg(fuzzing)]
pub use fuzzing::fuzz_websocket_deflate;
pub(crate) use handshake::Handshake;
pub(crate) use message::{Incoming, MessageDecoder, Payload};
