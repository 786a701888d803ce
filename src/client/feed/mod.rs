//! Reads a subscription's messages from SSE or a WebSocket.

pub(crate) mod message;

use std::io::ErrorKind;

use tungstenite::Utf8Bytes;
use ureq::BodyReader;

use super::error::LinkError;
use super::socket::RelaySocket;
use super::sse_reader::SseReader;
use message::ServerMessage;

/// An open subscription.
pub(crate) enum Feed {
    Stream(SseReader<BodyReader<'static>>),
    Socket {
        socket: Box<RelaySocket>,
        /// A message that [`Self::wait_for_input`] has received and [`Self::try_next_message`] has not returned yet.
        waiting: Option<Utf8Bytes>,
        /// The message that [`Self::try_next_message`] returned last.
        current: Utf8Bytes,
    },
}

impl Feed {
    /// Wraps a socket that has already subscribed.
    pub(crate) fn from_socket(socket: RelaySocket) -> Self {
        Self::Socket { socket: Box::new(socket), waiting: None, current: Utf8Bytes::default() }
    }

    /// Returns the next message, raw and parsed, without blocking.
    pub(crate) fn try_next_message(&mut self) -> Option<(&[u8], ServerMessage<'_>)> {
        match self {
            Self::Stream(stream) => stream.next_message().map(|message| (message, ServerMessage::from_sse(message))),
            Self::Socket { socket, waiting, current } => {
                *current = waiting.take().or_else(|| socket.try_receive())?;
                Some((current.as_bytes(), ServerMessage::from_websocket(current)))
            }
        }
    }

    /// Blocks until more input arrives. Returns false if the relay has ended the feed.
    pub(crate) fn wait_for_input(&mut self) -> Result<bool, LinkError> {
        match self {
            Self::Stream(stream) => stream.fill_buffer().map_err(|error| match error.kind() {
                ErrorKind::FileTooLarge => LinkError::received_too_much(),
                _ => LinkError::Failed(format!("the connection failed: {error}")),
            }),
            Self::Socket { socket, waiting, .. } => {
                *waiting = socket.wait_for_message()?;
                Ok(waiting.is_some())
            }
        }
    }
}
