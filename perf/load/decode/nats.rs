//! A minimal client-side decoder for the NATS core protocol.

use memchr::memchr;

use super::{MESSAGE_BYTES_MAX, MessageHandler, PartialMessage, ProtocolError, ServerMessage, excerpt};

/// Maximum size of a protocol line, without its payload.
const LINE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct NatsDecoder {
    pending: PartialMessage,
}

impl NatsDecoder {
    pub(crate) fn feed(
        &mut self,
        input: &[u8],
        reply: &mut Vec<u8>,
        on: MessageHandler<'_>,
    ) -> Result<(), ProtocolError> {
        self.pending.feed(input, |bytes| decode_operations(bytes, reply, on))
    }

    pub(super) fn is_mid_message(&self) -> bool {
        !self.pending.is_empty()
    }
}

/// Handles the complete operations at the start of `input`. Returns their length in bytes.
fn decode_operations(input: &[u8], reply: &mut Vec<u8>, on: MessageHandler<'_>) -> Result<usize, ProtocolError> {
    let mut used = 0;
    loop {
        let rest = input.get(used..).unwrap_or_default();
        let Some(end) = memchr(b'\n', rest) else {
            let is_too_large = rest.len() > LINE_BYTES_MAX;
            return if is_too_large { Err(ProtocolError::too_large("a NATS line", LINE_BYTES_MAX)) } else { Ok(used) };
        };
        let line = rest.get(..end).unwrap_or_default().trim_ascii_end();
        let after = end + 1;

        if let Some(arguments) = line.strip_prefix(b"MSG ") {
            let bytes = arguments
                .rsplit(|&byte| byte == b' ')
                .next()
                .and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<usize>().ok())
                .ok_or_else(|| ProtocolError::new("a NATS MSG line has no length"))?;
            if bytes > MESSAGE_BYTES_MAX {
                return Err(ProtocolError::too_large("a NATS message", MESSAGE_BYTES_MAX));
            }

            // Payload and its CRLF.
            let Some(payload) = rest.get(after..after + bytes) else { return Ok(used) };
            let Some(end) = rest.get(after + bytes..after + bytes + 2) else { return Ok(used) };
            if end != b"\r\n" {
                return Err(ProtocolError::new("a NATS message's size differs from its declared length"));
            }

            on(ServerMessage::Event(payload, None));
            used += after + bytes + 2;
            continue;
        }

        match line {
            b"PING" => reply.extend_from_slice(b"PONG\r\n"),
            // Our requests end with a PING, so the PONG confirms everything before it.
            b"PONG" => on(ServerMessage::Open),
            _ if line.starts_with(b"INFO ") || line == b"+OK" => {}
            _ if line.starts_with(b"-ERR") => on(ServerMessage::Refused(0, excerpt(line))),
            _ => {
                return Err(ProtocolError::new(format!(
                    "received a line that is not the NATS protocol: {}",
                    excerpt(line)
                )));
            }
        }
        used += after;
    }
}

#[cfg(test)]
mod tests {
    use super::super::Decoder;
    use super::super::testing::{assert_decodes_at_any_split, decode_in_pieces};
    use super::*;

    fn nats_decoder() -> Decoder {
        Decoder::Nats(NatsDecoder::default())
    }

    #[test]
    fn messages_decode_at_any_split() {
        let input = b"INFO {\"a\":1}\r\nPONG\r\nMSG load.1 1 5\r\nhe\nlo\r\nPING\r\nMSG load.1 1 0\r\n\r\n";
        assert_decodes_at_any_split(nats_decoder, input, &["open", "event he\nlo", "event "]);
        assert_eq!(decode_in_pieces(nats_decoder(), input, 3).1, b"PONG\r\n");
    }

    #[test]
    fn err_is_reported_as_a_rejection_and_other_protocols_fail() {
        assert_decodes_at_any_split(
            nats_decoder,
            b"-ERR 'Authorization Violation'\r\n",
            &["refused 0 -ERR 'Authorization Violation'"],
        );
        assert!(decode_in_pieces(nats_decoder(), b"HTTP/1.1 400 Bad Request\r\n", 100).2.is_err());
        assert!(decode_in_pieces(nats_decoder(), b"MSG a 1 x\r\n", 100).2.is_err());
        assert!(decode_in_pieces(nats_decoder(), b"MSG a 1 1\r\nxyz\r\n", 100).2.is_err());
    }

    #[test]
    fn an_endless_line_and_an_oversized_message_are_refused_with_their_limits() {
        let announced = format!("MSG load.0 1 {}\r\n", MESSAGE_BYTES_MAX + 1).into_bytes();
        for (input, limit) in [(vec![b'x'; LINE_BYTES_MAX + 1], LINE_BYTES_MAX), (announced, MESSAGE_BYTES_MAX)] {
            let error = NatsDecoder::default().feed(&input, &mut Vec::new(), &mut |_| {}).unwrap_err();
            assert!(error.0.ends_with(&format!("the limit of {limit} bytes")), "{error:?}");
        }
    }
}
