//! Encoders and decoders for HTTP/1.1, WebSocket, SSE, JSON and related formats.
//!
//! The codecs work on byte buffers. The codecs do no I/O and contain no logic specific to the relay's protocols.

pub(crate) mod deflate;
mod digits;
pub(crate) mod event_splitter;
pub(crate) mod http1;
pub(crate) mod json;
pub(crate) mod ndjson;
pub(crate) mod rfc3339;
pub(crate) mod sse;
pub(crate) mod timestamp;
pub(crate) mod url;
pub(crate) mod websocket;

/// The result of decoding an HTTP request head or a WebSocket frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decoded<T, E> {
    /// A complete value.
    Done {
        /// The decoded value.
        value: T,
        /// The number of input bytes consumed.
        consumed: usize,
    },
    /// More input is needed. Nothing was consumed.
    Need,
    /// The input is invalid, whatever follows.
    Invalid(E),
}
