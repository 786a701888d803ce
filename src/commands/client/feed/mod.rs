//! Reads a subscription's messages from SSE or a WebSocket.

pub(super) mod said;

use tungstenite::Utf8Bytes;
use ureq::BodyReader;

use super::fault::LinkFault;
use super::link::SILENCE_MAX;
use super::socket::RelaySocket;
use super::stream::EventFeed;
use said::Said;

/// An open subscription.
pub(super) enum Feed {
    Stream(EventFeed<BodyReader<'static>>),
    Socket {
        socket: Box<RelaySocket>,
        /// A message that `wait` has received and `next` has not returned yet.
        waiting: Option<Utf8Bytes>,
        /// The message that `next` returned last.
        current: Utf8Bytes,
    },
}

impl Feed {
    /// Wraps a socket that has already subscribed.
    pub(super) fn of_socket(socket: RelaySocket) -> Self {
        Self::Socket { socket: Box::new(socket), waiting: None, current: Utf8Bytes::default() }
    }

    /// Returns the next message, raw and parsed, without blocking.
    pub(super) fn next(&mut self) -> Option<(&[u8], Said<'_>)> {
        match self {
            Self::Stream(stream) => stream.message().map(|message| (message, Said::of_stream(message))),
            Self::Socket { socket, waiting, current } => {
                *current = waiting.take().or_else(|| socket.heard())?;
                Some((current.as_bytes(), Said::of_socket(current)))
            }
        }
    }

    /// Blocks until more input arrives. Returns false if the relay has ended the feed.
    pub(super) fn wait(&mut self) -> Result<bool, LinkFault> {
        match self {
            Self::Stream(stream) => {
                stream.read().map_err(|error| LinkFault::Away(format!("the connection failed: {error}")))
            }
            Self::Socket { socket, waiting, .. } => {
                *waiting = socket.hear(SILENCE_MAX)?;
                Ok(waiting.is_some())
            }
        }
    }
}
