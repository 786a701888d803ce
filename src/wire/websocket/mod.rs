//! Server-side WebSocket (RFC 6455) without I/O.
//!
//! [`handshake`] validates the upgrade request. [`frame`] decodes frame headers and encodes outgoing frames.
//! [`message`] reassembles messages, and [`close`] defines close codes and errors.
//!
//! Reserved bits are errors, except the compression bit once permessage-deflate is negotiated (`wire/deflate/mod.rs`). The
//! engine handles errors and timeouts.

pub mod close;
pub mod frame;
pub mod handshake;
pub mod mask;
pub mod message;

#[cfg(fuzzing)]
mod fuzzing;
mod reassembly;

pub use close::{CloseCode, WebSocketError};
#[cfg(fuzzing)]
pub use fuzzing::fuzz_websocket_deflate;
pub use handshake::Handshake;
pub use message::{Incoming, MessageDecoder, Payload};
