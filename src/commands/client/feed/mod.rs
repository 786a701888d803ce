//! What is followed, by event stream or by WebSocket: what a relay says, in its order.

pub(super) mod said;

use tungstenite::Utf8Bytes;
use ureq::BodyReader;

use super::fault::LinkFault;
use super::link::SILENCE_MAX;
use super::socket::RelaySocket;
use super::stream::EventFeed;
use said::Said;

/// See the module.
pub(super) enum Feed {
    Stream(EventFeed<BodyReader<'static>>),
    Socket {
        socket: Box<RelaySocket>,
        /// The message that was waited for.
        waiting: Option<Utf8Bytes>,
        /// The one that is looked at.
        current: Utf8Bytes,
    },
}

impl Feed {
    /// By that socket, which has subscribed.
    pub(super) fn of_socket(socket: RelaySocket) -> Self {
        Self::Socket { socket: Box::new(socket), waiting: None, current: Utf8Bytes::default() }
    }

    /// What is there already: as received, and what it says.
    pub(super) fn next(&mut self) -> Option<(&[u8], Said<'_>)> {
        match self {
            Self::Stream(stream) => stream.message().map(|message| (message, Said::of_stream(message))),
            Self::Socket { socket, waiting, current } => {
                *current = waiting.take().or_else(|| socket.heard())?;
                Some((current.as_bytes(), Said::of_socket(current)))
            }
        }
    }

    /// Waits for more; false: the relay has ended it.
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
