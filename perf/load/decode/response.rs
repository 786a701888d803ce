//! The decoder for a connection that makes one HTTP request.

use super::http::{BodyDecoder, HeadReader};
use super::{MESSAGE_BYTES_MAX, MessageHandler, ProtocolError, ServerMessage, excerpt};

/// Reports the body of a 200 response as an event, and any other response as a refusal.
#[derive(Debug, Default)]
pub(crate) struct ResponseDecoder {
    head: HeadReader,
    /// The status and the body's framing, once the head is complete.
    response: Option<(u16, BodyDecoder)>,
    body: Vec<u8>,
}

impl ResponseDecoder {
    pub(super) fn feed(&mut self, mut input: &[u8], on: MessageHandler<'_>) -> Result<(), ProtocolError> {
        let (status, framing) = match &mut self.response {
            Some(response) => response,
            None => {
                let Some((head, rest)) = self.head.feed(input)? else { return Ok(()) };
                input = rest;
                self.response.insert((head.status, head.body_decoder()?))
            }
        };
        while !input.is_empty() && !framing.is_done() {
            self.body.extend_from_slice(framing.next_content(&mut input)?);
        }

        if self.body.len() > MESSAGE_BYTES_MAX {
            return Err(ProtocolError::too_large("a response", MESSAGE_BYTES_MAX));
        }
        match (*status, framing) {
            (200, framing) if framing.is_done() => on(ServerMessage::Event(&self.body, None)),
            (200, _) => {}
            (_, BodyDecoder::Chunked(_) | BodyDecoder::Length(1..)) if self.body.is_empty() => {}
            (status, _) => on(ServerMessage::Refused(status, excerpt(&self.body))),
        }
        Ok(())
    }

    pub(super) fn is_mid_message(&self) -> bool {
        self.response.as_ref().is_none_or(|(_, framing)| !framing.is_done())
    }
}
