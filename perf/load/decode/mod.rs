//! Incremental decoders from a server's bytes to [`ServerMessage`] values, without I/O.
//!
//! Events borrow from the input unless they span reads. A decoder buffers at most one incomplete message, of up to
//! [`MESSAGE_BYTES_MAX`].

pub(crate) mod event_stream;
pub(crate) mod http;
mod inflate;
pub(crate) mod nats;
pub(crate) mod response;
pub(crate) mod websocket;

/// Maximum size of a message. A larger one is a protocol error.
pub(crate) const MESSAGE_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServerMessage<'a> {
    /// The server has processed everything sent: a consumer is subscribed, or a publisher's batch is accepted.
    Open,
    /// An event, with its SSE labels if the protocol has them.
    Event(&'a [u8], Option<SseLabels<'a>>),
    /// This many events were dropped.
    Dropped(u64),
    /// Some events after the resume position are no longer available. Has the session and its earliest available
    /// `seq`, if the notice names them.
    Exhausted(Option<(&'a str, u64)>),
    /// A cursor that covers all events before it.
    Cursor(&'a [u8]),
    /// The replay of a consumer with a cursor has ended. This follows the cursor that carries the mark.
    Live,
    /// A consumer with a cursor may have missed events.
    Gap,
    /// The server will close the connection, for this reason.
    Closing(&'a str),
    /// A request was refused: the status (0 if the protocol has none) and the start of the response.
    Refused(u16, String),
}

/// A callback for decoded messages.
pub(crate) type MessageHandler<'a> = &'a mut dyn FnMut(ServerMessage<'_>);

/// The `id:` and `event:` fields of an SSE message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SseLabels<'a> {
    pub(crate) id: &'a [u8],
    pub(crate) name: &'a [u8],
}

/// A protocol violation by the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProtocolError(pub(crate) String);

impl ProtocolError {
    pub(crate) fn new(what: impl Into<String>) -> Self {
        Self(what.into())
    }

    fn too_large(what: &str, bytes_max: usize) -> Self {
        Self(format!("{what} exceeds the limit of {bytes_max} bytes"))
    }
}

#[derive(Debug)]
pub(crate) enum Decoder {
    EventStream(event_stream::SseDecoder),
    WebSocket(websocket::WebSocketDecoder),
    Nats(nats::NatsDecoder),
    Response(response::ResponseDecoder),
}

impl Decoder {
    /// Decodes `input`, and appends any protocol replies to `reply`.
    pub(crate) fn feed(
        &mut self,
        input: &[u8],
        reply: &mut Vec<u8>,
        on: MessageHandler<'_>,
    ) -> Result<(), ProtocolError> {
        match self {
            Self::EventStream(stream) => stream.feed(input, on),
            Self::WebSocket(socket) => socket.feed(input, reply, on),
            Self::Nats(nats) => nats.feed(input, reply, on),
            Self::Response(response) => response.feed(input, on),
        }
    }

    /// Returns whether the server agreed to compress the connection.
    pub(crate) fn is_compressed(&self) -> bool {
        match self {
            Self::EventStream(stream) => stream.is_compressed(),
            Self::WebSocket(socket) => socket.is_compressed(),
            Self::Nats(_) | Self::Response(_) => false,
        }
    }

    /// Returns whether a message is partly received.
    pub(crate) fn is_mid_message(&self) -> bool {
        match self {
            Self::EventStream(stream) => stream.is_mid_message(),
            Self::WebSocket(socket) => socket.is_mid_message(),
            Self::Nats(nats) => nats.is_mid_message(),
            Self::Response(response) => response.is_mid_message(),
        }
    }
}

/// A buffer for an incomplete message.
#[derive(Debug, Default)]
struct PartialMessage(Vec<u8>);

impl PartialMessage {
    /// Passes the buffered bytes and `input` to `whole`, which returns how many it consumed, and buffers the rest.
    /// Nothing is copied if the buffer is empty and all input is consumed.
    fn feed(
        &mut self,
        input: &[u8],
        whole: impl FnOnce(&[u8]) -> Result<usize, ProtocolError>,
    ) -> Result<(), ProtocolError> {
        if self.0.is_empty() {
            let used = whole(input)?;
            self.0.extend_from_slice(input.get(used..).unwrap_or_default());
        } else {
            self.0.extend_from_slice(input);
            let used = whole(&self.0)?;
            self.0.drain(..used);
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the reason in a `closing` notice, with the cell that it names.
fn closing_reason(notice: &serde_json::Value) -> Option<String> {
    let reason = notice["reason"].as_str()?;
    Some(notice["cell"].as_str().map_or_else(|| reason.to_owned(), |cell| with_owning_cell(reason, cell)))
}

fn with_owning_cell(reason: &str, cell: &str) -> String {
    format!("{reason}: the sessions belong to the cell {}", excerpt(cell.as_bytes()))
}

/// Returns the first 200 bytes of `text` on one line, for an error message.
fn excerpt(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text.get(..200).unwrap_or(text));
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
pub(crate) mod testing {
    //! Helpers that feed a decoder its input in pieces of every size.

    use super::{Decoder, ProtocolError, ServerMessage, SseLabels};

    /// Decodes `input` in pieces of `piece` bytes. Returns the messages as text, the replies and the result.
    pub(crate) fn decode_in_pieces(
        mut decoder: Decoder,
        input: &[u8],
        piece: usize,
    ) -> (Vec<String>, Vec<u8>, Result<(), ProtocolError>) {
        let mut all = Vec::new();
        let mut reply = Vec::new();
        let result = input.chunks(piece).try_for_each(|chunk| {
            decoder.feed(chunk, &mut reply, &mut |message| {
                all.push(match message {
                    ServerMessage::Open => "open".to_owned(),
                    ServerMessage::Event(event, None) => format!("event {}", String::from_utf8_lossy(event)),
                    ServerMessage::Event(event, Some(SseLabels { id, name })) => {
                        let [event, id, name] = [event, id, name].map(String::from_utf8_lossy);
                        format!("event {event} of {id} {name}")
                    }
                    ServerMessage::Dropped(count) => format!("shed {count}"),
                    ServerMessage::Cursor(cursor) => format!("cursor {}", String::from_utf8_lossy(cursor)),
                    ServerMessage::Live => "live".to_owned(),
                    ServerMessage::Gap => "gap".to_owned(),
                    ServerMessage::Exhausted(_) => "exhausted".to_owned(),
                    ServerMessage::Closing(reason) => format!("goodbye {reason}"),
                    ServerMessage::Refused(status, answer) => format!("refused {status} {answer}"),
                });
            })
        });
        (all, reply, result)
    }

    /// Asserts that every piece size yields the `expected` messages.
    pub(crate) fn assert_decodes_at_any_split(decoder: impl Fn() -> Decoder, input: &[u8], expected: &[&str]) {
        for piece in 1..=input.len() {
            let (all, _, result) = decode_in_pieces(decoder(), input, piece);
            assert_eq!(result, Ok(()), "pieces of {piece}");
            assert_eq!(all, expected, "pieces of {piece}");
        }
    }
}
