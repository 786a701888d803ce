//! The parameters for opening and closing SSE streams and WebSockets.

use std::sync::Arc;
use std::time::Duration;

use super::Group;
#[cfg(doc)]
use super::{Message, Pushed};
use crate::wire::http1::response_value::Fields;

/// The parameters for accepting a WebSocket.
#[derive(Debug, Clone)]
pub struct WebSocketUpgrade {
    /// The backpressure group whose publishers this connection can slow down.
    pub group: Group,
    /// The value of the `Sec-WebSocket-Accept` header.
    pub(crate) accept: [u8; 28],
    /// The connection's limits. A core's WebSockets share one value, to save memory.
    pub(crate) rules: Arc<WebSocketRules>,
}

/// The limits and timeouts of a protocol's WebSockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WebSocketRules {
    /// Maximum bytes in one message. A larger message closes the connection with code 1009.
    pub(crate) message_bytes_max: usize,
    /// A lower size limit for the first message. For a larger one, the service receives [`Message::TooLarge`].
    pub(crate) first_message_bytes_max: usize,
    /// Maximum frames in one message. A message with more frames closes the connection with code 1009.
    pub(crate) fragments_max: u32,
    /// Maximum bytes queued for one connection. Above this limit, queueing data returns [`Pushed::Full`].
    pub(crate) queue_bytes_max: usize,
    /// How the engine detects a peer that disappeared without closing its connection.
    pub(crate) liveness: Liveness,
    /// Whether a slow client that is still reading causes backpressure and delays shutdown. Publishers are
    /// always paused if the relay itself falls behind in writing to the client.
    pub(crate) slows: bool,
}

/// The ping schedule and idle timeout of a WebSocket. A peer counts as active when it sends a byte or resumes reading.
/// A peer does not count as idle while the relay has stopped reading from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// Ping a peer only when it is idle.
    Silence {
        /// Idle time before a ping, and between further pings. The first ping comes up to half of this time early.
        ping_after: Duration,
        /// Idle time after which the peer is disconnected.
        silence_max: Duration,
    },
    /// Ping the peer at fixed intervals, and check the idle timeout at each ping. The first ping comes up to half an
    /// interval early.
    Ticks {
        /// Time between pings.
        every: Duration,
        /// A peer that has been idle for longer is disconnected instead of pinged.
        silence_max: Duration,
    },
}

/// The parameters for opening an SSE stream.
#[derive(Debug, Clone)]
pub struct EventStreamOpen {
    /// The backpressure group whose publishers this stream can slow down.
    pub group: Group,
    /// Response headers, including `Content-Type`. The engine adds the framing headers.
    pub fields: Fields,
    /// The first message, such as `: open\n\n`. The engine frames it and sends it with the response headers.
    pub first: &'static [u8],
    /// The message to send on an idle stream. The engine frames it.
    pub(crate) heartbeat: &'static [u8],
    /// The longest time that the stream may be idle before `heartbeat` is sent.
    pub(crate) heartbeat_interval: Duration,
}

/// The code and reason with which the relay closes a WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WebSocketClose<'a> {
    /// Close code.
    pub(crate) code: u16,
    /// Reason, at most 123 bytes.
    pub reason: &'a str,
}
