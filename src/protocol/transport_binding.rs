//! Opens SSE streams and WebSockets, and frames messages for them.
//!
//! Invariant: each message is appended whole, in its own chunk or frame if the framing has those, so that a write queue
//! can be truncated after any message.

use std::borrow::Cow;
use std::time::Duration;

use crate::engine::service::{EventStreamOpen, Group, Response};
use crate::protocol::Request;
use crate::protocol::refusal::{HttpCode, Refusal};
use crate::wire::http1::chunk::StreamFraming;
use crate::wire::sse::EventId;
use crate::wire::websocket::Handshake;
use crate::wire::{sse, websocket};

/// A connection's message framing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Binding {
    /// An SSE stream, chunked or unchunked according to the request's HTTP version.
    Stream(StreamFraming),
    WebSocket,
}

/// Returns the start of an SSE response: headers that stop proxies from caching, transforming or buffering it, and a
/// comment that tells the client that the stream is open.
#[must_use]
pub(crate) fn sse_response_start(
    group: Group,
    heartbeat: &'static [u8],
    heartbeat_interval: Duration,
) -> EventStreamOpen {
    EventStreamOpen {
        group,
        fields: vec![
            ("content-type", Cow::Borrowed(sse::CONTENT_TYPE)),
            ("cache-control", Cow::Borrowed("no-cache, no-transform")),
            ("x-accel-buffering", Cow::Borrowed("no")),
        ],
        first: b": open\n\n",
        heartbeat,
        heartbeat_interval,
    }
}

/// Validates a WebSocket handshake and then its origin. Returns the `Sec-WebSocket-Accept` value.
///
/// # Errors
/// Returns a response with status 426, 400 or 403.
pub(crate) fn accept_websocket(request: &Request<'_>) -> Result<[u8; 28], Response> {
    let refused = |code, detail: &'static str, fields| Err(Refusal::new(code, detail).response(fields));
    let upgrade = ("upgrade", Cow::Borrowed("websocket"));
    match Handshake::from_request(request.head) {
        Handshake::NotAnUpgrade => {
            refused(HttpCode::UpgradeRequired, "this path requires a WebSocket upgrade", vec![upgrade])
        }
        Handshake::BadVersion => {
            let fields = vec![upgrade, ("sec-websocket-version", Cow::Borrowed("13"))];
            refused(HttpCode::UpgradeRequired, "sec-websocket-version: must be 13", fields)
        }
        Handshake::BadKey(detail) => refused(HttpCode::BadRequest, detail, Vec::new()),
        Handshake::Accept(_) if request.is_foreign => refused(
            HttpCode::ForbiddenOrigin,
            "this origin may not open a WebSocket; add it to AEP_ORIGINS",
            Vec::new(),
        ),
        Handshake::Accept(accept) => Ok(accept),
    }
}

/// The number of distinct [`Binding`] values.
pub(crate) const BINDINGS: usize = 3;

impl Binding {
    /// Returns a unique index below [`BINDINGS`].
    #[must_use]
    pub(crate) const fn index(self) -> usize {
        match self {
            Self::Stream(StreamFraming::Chunked) => 0,
            Self::Stream(StreamFraming::UntilClose) => 1,
            Self::WebSocket => 2,
        }
    }

    /// Appends one SSE event or WebSocket text frame to `out`. A text frame omits `id` and `kind`.
    pub(crate) fn append(self, out: &mut Vec<u8>, id: Option<EventId<'_>>, kind: &str, data: &[u8]) {
        match self {
            Self::Stream(framing) => sse::encode_event(out, framing, id, kind, data),
            Self::WebSocket => websocket::frame::encode_text(out, data),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_framing_writes_a_whole_message_and_only_sse_has_id_and_kind() {
        let id = EventId { text: "a", numbers: &[1, 2] };
        for (binding, expected) in [
            (Binding::Stream(StreamFraming::Chunked), &b"1d\r\nid: a:1:2\nevent: k\ndata: {}\n\n\r\n"[..]),
            (Binding::Stream(StreamFraming::UntilClose), b"id: a:1:2\nevent: k\ndata: {}\n\n"),
            (Binding::WebSocket, b"\x81\x02{}"),
        ] {
            let mut out = b"before".to_vec();
            binding.append(&mut out, Some(id), "k", b"{}");
            assert_eq!(out.strip_prefix(b"before").unwrap(), expected, "{binding:?}");
            assert!(binding.index() < BINDINGS);
        }
    }
}
