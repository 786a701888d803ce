//! The `ping` and `pong` messages of a WebSocket (protocol §6.5).
//!
//! A publisher that wants its events confirmed sends a ping after each, so these messages are on the hot path.

use crate::wire::websocket::frame::encode_text_head;

/// The longest head of a server's WebSocket frame.
const FRAME_HEAD_BYTES_MAX: usize = 10;

/// Returns the `t` of a ping in its usual form, `{"type":"ping","t":123}`, which needs no JSON parser. Any other
/// spelling gives `None`, and is parsed like all other messages.
#[inline]
pub(crate) fn compact_ping_number(message: &[u8]) -> Option<&[u8]> {
    let number = message.strip_prefix(br#"{"type":"ping","t":"#)?.strip_suffix(b"}")?;

    // JSON forbids leading zeros.
    let is_integer = matches!(number, [b'0'] | [b'1'..=b'9', ..]) && number.iter().all(u8::is_ascii_digit);
    is_integer.then_some(number)
}

/// Encodes `pong`. `t` is the JSON text of the ping's `t`.
pub(crate) fn encode_pong(t: Option<&[u8]>) -> Vec<u8> {
    let parts: [&[u8]; 3] = match t {
        Some(t) => [br#"{"type":"pong","t":"#, t, b"}"],
        None => [br#"{"type":"pong""#, b"", b"}"],
    };
    let payload_bytes = parts.iter().map(|part| part.len()).sum();

    let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES_MAX + payload_bytes);
    encode_text_head(&mut frame, payload_bytes);
    for part in parts {
        frame.extend_from_slice(part);
    }
    frame
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::relay::frames::message::ClientFrame;
    use crate::wire::json;

    #[test]
    fn a_ping_with_a_whole_number_needs_no_parser() {
        assert_eq!(compact_ping_number(br#"{"type":"ping","t":0}"#), Some(&b"0"[..]));
        assert_eq!(compact_ping_number(br#"{"type":"ping","t":1700000000000}"#), Some(&b"1700000000000"[..]));
    }

    #[test]
    fn a_pong_repeats_the_value_of_its_ping() {
        assert_eq!(encode_pong(None), b"\x81\x0f{\"type\":\"pong\"}");
        assert_eq!(encode_pong(Some(b"[1]")), b"\x81\x17{\"type\":\"pong\",\"t\":[1]}");
    }

    proptest! {
        #[test]
        fn a_compact_ping_has_the_value_that_the_parser_finds(value in r#"[019]{0,3}([-.e }]|,"t":)?[01]?"#) {
            let message = format!(r#"{{"type":"ping","t":{value}}}"#);

            if let Some(number) = compact_ping_number(message.as_bytes()) {
                let frame = ClientFrame::classify(json::scan(message.as_bytes()).unwrap().root);
                prop_assert!(matches!(frame, ClientFrame::Ping(Some(t)) if t.as_bytes() == number));
            }
        }
    }
}
