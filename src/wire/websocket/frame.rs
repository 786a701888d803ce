//! Decodes the headers of client frames, and encodes server frames (RFC 6455 §5).
//!
//! The relay queues every message as one unmasked, unfragmented frame, so a write queue can be truncated at any frame
//! boundary ([`frame_len`]). `message/mod.rs` reassembles incoming messages.

use super::close::{CloseCode, WebSocketError};
use crate::wire::Decoded;

/// The longest frame header: two bytes, a 64-bit length and a mask.
pub(crate) const HEAD_BYTES_MAX: usize = 14;
/// The longest payload of a control frame (§5.5).
pub(crate) const CONTROL_BYTES_MAX: usize = 125;

const FIN: u8 = 0x80;
const RESERVED: u8 = 0x70;
/// The reserved bit that marks the first frame of a compressed message (RFC 7692 §6).
const COMPRESSED: u8 = 0x40;
const OPCODE: u8 = 0x0f;
const MASKED: u8 = 0x80;
const LENGTH: u8 = 0x7f;
/// This 7-bit length announces a 16-bit length, and `LENGTH_64` a 64-bit one.
const LENGTH_16: u8 = 126;
const LENGTH_64: u8 = 127;

/// A frame's type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opcode {
    /// A later fragment of a message.
    Continuation = 0x0,
    /// The first or only frame of a text message.
    Text = 0x1,
    /// The first or only frame of a binary message.
    Binary = 0x2,
    /// Starts or confirms the closing handshake.
    Close = 0x8,
    /// Requests a pong.
    Ping = 0x9,
    /// A reply to a ping, or an unsolicited heartbeat.
    Pong = 0xa,
}

impl Opcode {
    const fn from_wire(bits: u8) -> Option<Self> {
        Some(match bits {
            0x0 => Self::Continuation,
            0x1 => Self::Text,
            0x2 => Self::Binary,
            0x8 => Self::Close,
            0x9 => Self::Ping,
            0xa => Self::Pong,
            _ => return None,
        })
    }

    /// Returns whether this is a control frame, which may appear between the fragments of a message.
    #[must_use]
    pub(crate) const fn is_control(self) -> bool {
        matches!(self, Self::Close | Self::Ping | Self::Pong)
    }
}

/// The header of a client frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHead {
    /// Whether the frame ends its message.
    pub(crate) fin: bool,
    /// The frame's type.
    pub(crate) opcode: Opcode,
    /// The masking key.
    pub mask: [u8; 4],
    /// The payload length: below 2^63, and at most [`CONTROL_BYTES_MAX`] for a control frame.
    pub(crate) payload_bytes: u64,
}

/// Returns whether `bytes` begin with the first frame of a compressed message.
pub(super) fn starts_compressed_message(bytes: &[u8]) -> bool {
    let is_data = |first: u8| matches!(Opcode::from_wire(first & OPCODE), Some(Opcode::Text | Opcode::Binary));
    bytes.first().is_some_and(|&first| first & COMPRESSED != 0 && is_data(first))
}

/// Decodes the header of a client frame, and expects the compression bit if `is_compressed`.
///
/// `admit` checks the opcode and the payload length. It is called with length 0 as soon as the opcode is known, and
/// again with the real length. Every error is thus reported at the earliest possible byte, without waiting for the
/// mask.
#[inline]
pub(in crate::wire) fn decode_head<E: From<WebSocketError>>(
    bytes: &[u8],
    is_compressed: bool,
    admit: impl Fn(Opcode, u64) -> Result<(), E>,
) -> Decoded<FrameHead, E> {
    let broken = |rule| Decoded::Invalid(WebSocketError::protocol_violation(rule).into());

    let Some((&first, rest)) = bytes.split_first() else { return Decoded::Need };
    if first & RESERVED != if is_compressed { COMPRESSED } else { 0 } {
        return broken("reserved bit set");
    }
    let Some(opcode) = Opcode::from_wire(first & OPCODE) else { return broken("unknown opcode") };
    let fin = first & FIN != 0;
    if opcode.is_control() && !fin {
        return broken("fragmented control frame");
    }
    if let Err(refused) = admit(opcode, 0) {
        return Decoded::Invalid(refused);
    }

    let Some((&second, rest)) = rest.split_first() else { return Decoded::Need };
    if second & MASKED == 0 {
        return broken("client frame without mask");
    }
    if opcode.is_control() && usize::from(second & LENGTH) > CONTROL_BYTES_MAX {
        return broken("control frame over 125 bytes");
    }

    let (payload_bytes, length_bytes) = match decode_payload_length(second & LENGTH, rest) {
        Decoded::Done { value, consumed } => (value, consumed),
        Decoded::Need => return Decoded::Need,
        Decoded::Invalid(rule) => return broken(rule),
    };
    if let Err(refused) = admit(opcode, payload_bytes) {
        return Decoded::Invalid(refused);
    }

    match rest.get(length_bytes..).and_then(|rest| rest.first_chunk()) {
        Some(&mask) => {
            let consumed = 2 + length_bytes + mask.len();
            Decoded::Done { value: FrameHead { fin, opcode, mask, payload_bytes }, consumed }
        }
        None => Decoded::Need,
    }
}

/// Returns the length, including its header, of the frame that `bytes` begin with. Works only for frames that this
/// module encoded, and returns `None` without a complete header.
#[must_use]
pub(crate) fn frame_len(bytes: &[u8]) -> Option<usize> {
    let (&second, rest) = bytes.get(1..)?.split_first()?;
    debug_assert!(second & MASKED == 0, "server frames must not be masked");
    match decode_payload_length(second & LENGTH, rest) {
        Decoded::Done { value, consumed } => usize::try_from(value).ok()?.checked_add(2 + consumed),
        Decoded::Need | Decoded::Invalid(_) => None,
    }
}

/// Returns the header length of the server frame that `bytes` begin with.
pub(crate) fn head_len(bytes: &[u8]) -> usize {
    match bytes.get(1).map(|second| second & LENGTH) {
        Some(LENGTH_16) => 4,
        Some(LENGTH_64) => 10,
        _ => 2,
    }
}

/// Returns whether `bytes` begin with a text frame.
pub(crate) fn starts_with_text_frame(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|first| first & OPCODE == Opcode::Text as u8)
}

/// Appends a compressed text message as one frame.
pub(crate) fn encode_deflated_frame(out: &mut Vec<u8>, payload: &[u8]) {
    encode_deflated_head(out, payload.len());
    out.extend_from_slice(payload);
}

/// Appends the header of a compressed text message's only frame. The caller must append `payload_bytes` bytes.
pub(crate) fn encode_deflated_head(out: &mut Vec<u8>, payload_bytes: usize) {
    let start = out.len();
    encode_text_head(out, payload_bytes);
    out[start] |= COMPRESSED;
}

/// Appends a text frame.
pub fn encode_text(out: &mut Vec<u8>, text: &[u8]) {
    encode_text_head(out, text.len());
    out.extend_from_slice(text);
}

/// Appends the header of a text frame. The caller must append `payload_bytes` bytes.
pub(crate) fn encode_text_head(out: &mut Vec<u8>, payload_bytes: usize) {
    encode_head(out, Opcode::Text, payload_bytes);
}

/// Appends a ping.
pub(crate) fn encode_ping(out: &mut Vec<u8>, payload: &[u8]) {
    encode_control_frame(out, Opcode::Ping, payload);
}

/// Appends a pong. `payload` must be the ping's.
pub(crate) fn encode_pong(out: &mut Vec<u8>, payload: &[u8]) {
    encode_control_frame(out, Opcode::Pong, payload);
}

/// Appends a close frame, truncating a long reason at a character boundary. Without a code the body is empty, as in the
/// reply to an empty close frame (§5.5.1).
pub(crate) fn encode_close(out: &mut Vec<u8>, code: Option<CloseCode>, reason: &str) {
    let Some(code) = code else { return encode_control_frame(out, Opcode::Close, &[]) };
    let code = code.value().to_be_bytes();
    let reason = &reason[..reason.floor_char_boundary(CONTROL_BYTES_MAX - code.len())];
    encode_head(out, Opcode::Close, code.len() + reason.len());
    out.extend_from_slice(&code);
    out.extend_from_slice(reason.as_bytes());
}

fn encode_control_frame(out: &mut Vec<u8>, opcode: Opcode, payload: &[u8]) {
    debug_assert!(payload.len() <= CONTROL_BYTES_MAX, "the payload is too long for a control frame");
    let payload = payload.get(..CONTROL_BYTES_MAX).unwrap_or(payload);
    encode_head(out, opcode, payload.len());
    out.extend_from_slice(payload);
}

fn encode_head(out: &mut Vec<u8>, opcode: Opcode, payload_bytes: usize) {
    let first = FIN | opcode as u8;
    if payload_bytes < usize::from(LENGTH_16) {
        out.extend_from_slice(&[first, payload_bytes as u8]);
    } else if let Ok(length) = u16::try_from(payload_bytes) {
        let [a, b] = length.to_be_bytes();
        out.extend_from_slice(&[first, LENGTH_16, a, b]);
    } else {
        out.extend_from_slice(&[first, LENGTH_64]);
        out.extend_from_slice(&(payload_bytes as u64).to_be_bytes());
    }
}

/// Decodes the payload length from its 7-bit field `short` and any extended length in `rest` (§5.2).
fn decode_payload_length(short: u8, rest: &[u8]) -> Decoded<u64, &'static str> {
    let (length, consumed, least) = match short {
        LENGTH_16 => match rest.first_chunk() {
            Some(bytes) => (u64::from(u16::from_be_bytes(*bytes)), 2, u64::from(LENGTH_16)),
            None => return Decoded::Need,
        },
        LENGTH_64 => match rest.first_chunk() {
            Some(bytes) => (u64::from_be_bytes(*bytes), 8, 1 << 16),
            None => return Decoded::Need,
        },
        length => (u64::from(length), 0, 0),
    };
    if length < least {
        return Decoded::Invalid("frame length is not minimally encoded");
    }
    if length > i64::MAX as u64 {
        return Decoded::Invalid("frame length exceeds 63 bits");
    }
    Decoded::Done { value: length, consumed }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_head_without_limits(bytes: &[u8]) -> Decoded<FrameHead, WebSocketError> {
        decode_head(bytes, false, |_, _| Ok(()))
    }

    #[test]
    fn invalid_header_fails_at_the_earliest_byte() {
        let cases: [(&str, &[u8], &str); 17] = [
            ("5.2 RSV1", b"\xc1", "reserved bit set"),
            ("5.2 RSV2", b"\xa1", "reserved bit set"),
            ("5.2 RSV3", b"\x91", "reserved bit set"),
            ("5.2 RSV1 on control", b"\xc9", "reserved bit set"),
            ("5.2 opcode 3", b"\x83", "unknown opcode"),
            ("5.2 opcode 7", b"\x07", "unknown opcode"),
            ("5.2 opcode b", b"\x8b", "unknown opcode"),
            ("5.2 opcode f", b"\x8f", "unknown opcode"),
            ("5.4 fragmented close", b"\x08", "fragmented control frame"),
            ("5.4 fragmented ping", b"\x09", "fragmented control frame"),
            ("5.4 fragmented pong", b"\x0a", "fragmented control frame"),
            ("5.1 unmasked", b"\x81\x05", "client frame without mask"),
            ("5.1 unmasked empty", b"\x81\x00", "client frame without mask"),
            ("5.5 ping of 126", b"\x89\xfe", "control frame over 125 bytes"),
            ("5.2 126 for 125", b"\x81\xfe\x00\x7d", "frame length is not minimally encoded"),
            ("5.2 127 for 65535", b"\x81\xff\0\0\0\0\0\0\xff\xff", "frame length is not minimally encoded"),
            ("5.2 most significant bit", b"\x81\xff\x80\0\0\0\0\0\0\0", "frame length exceeds 63 bits"),
        ];

        for (section, bytes, reason) in cases {
            assert_eq!(
                decode_head_without_limits(bytes),
                Decoded::Invalid(WebSocketError::protocol_violation(reason)),
                "{section}"
            );
            assert_eq!(
                decode_head_without_limits(&bytes[..bytes.len() - 1]),
                Decoded::Need,
                "{section}: the error should not be detected before the last byte"
            );
        }
    }

    #[test]
    fn refused_opcode_or_length_fails_before_the_mask() {
        let few = |opcode, bytes| {
            let refused = opcode == Opcode::Binary || bytes > 300;
            if refused { Err(WebSocketError::message_too_big("refused")) } else { Ok(()) }
        };
        for bytes in [&b"\x82"[..], b"\x81\xfe\x01\x2d", b"\x81\xff\0\0\0\0\0\x01\0\0"] {
            assert!(matches!(decode_head(bytes, false, few), Decoded::Invalid(_)), "{bytes:02x?}");
            assert_eq!(decode_head(&bytes[..bytes.len() - 1], false, few), Decoded::Need, "{bytes:02x?}");
        }
        assert!(matches!(decode_head(b"\x81\xfe\x01\x2cmask", false, few), Decoded::Done { .. }));
    }

    #[test]
    fn headers_decode_in_every_length_form() {
        let cases: [(&[u8], u64); 7] = [
            (b"\x81\x80", 0),
            (b"\x81\xfd", 125),
            (b"\x81\xfe\x00\x7e", 126),
            (b"\x81\xfe\xff\xff", 65_535),
            (b"\x81\xff\0\0\0\0\0\x01\0\0", 65_536),
            (b"\x81\xff\0\0\0\x01\0\0\0\0", 1 << 32),
            (b"\x81\xff\x7f\xff\xff\xff\xff\xff\xff\xff", i64::MAX as u64),
        ];
        for (bytes, payload_bytes) in cases {
            let mut bytes = bytes.to_vec();
            bytes.extend_from_slice(b"mask");
            let value = FrameHead { fin: true, opcode: Opcode::Text, mask: *b"mask", payload_bytes };
            for split in 0..bytes.len() {
                assert_eq!(decode_head_without_limits(&bytes[..split]), Decoded::Need);
            }
            let consumed = bytes.len();
            assert_eq!(decode_head_without_limits(&bytes), Decoded::Done { value, consumed });
            bytes.push(b'x');
            assert_eq!(decode_head_without_limits(&bytes), Decoded::Done { value, consumed });
            assert!(consumed <= HEAD_BYTES_MAX);
        }
    }

    #[test]
    fn text_frames_encode_correctly_at_length_encoding_boundaries() {
        let cases: [(usize, &[u8]); 6] = [
            (0, b"\x81\x00"),
            (125, b"\x81\x7d"),
            (126, b"\x81\x7e\x00\x7e"),
            (65_535, b"\x81\x7e\xff\xff"),
            (65_536, b"\x81\x7f\0\0\0\0\0\x01\0\0"),
            (70_000, b"\x81\x7f\0\0\0\0\0\x01\x11\x70"),
        ];
        for (len, head) in cases {
            let mut frame = Vec::new();
            let text = vec![b'a'; len];
            encode_text(&mut frame, &text);
            assert_eq!(frame, [head, &text].concat());
            for split in 0..head.len() {
                assert_eq!(frame_len(&frame[..split]), None);
            }
            assert_eq!(frame_len(head), Some(frame.len()));
            frame.extend_from_slice(b"\x81\x01a");
            assert_eq!(frame_len(&frame), Some(frame.len() - 3));
        }
    }

    #[test]
    fn control_frames_encode_to_the_expected_bytes() {
        let encoded = |encode: &dyn Fn(&mut Vec<u8>)| {
            let mut out = Vec::new();
            encode(&mut out);
            out
        };
        assert_eq!(encoded(&|out| encode_ping(out, b"")), b"\x89\x00");
        assert_eq!(encoded(&|out| encode_pong(out, b"abc")), b"\x8a\x03abc");
        assert_eq!(encoded(&|out| encode_close(out, None, "unused")), b"\x88\x00");
        assert_eq!(encoded(&|out| encode_close(out, Some(CloseCode::GOING_AWAY), "")), b"\x88\x02\x03\xe9");
        assert_eq!(
            encoded(&|out| encode_close(out, Some(CloseCode::TRY_AGAIN_LATER), "slow")),
            b"\x88\x06\x03\xf5slow"
        );
    }

    #[test]
    fn long_close_reason_is_truncated_at_a_character_boundary() {
        let mut out = Vec::new();
        encode_close(&mut out, Some(CloseCode(1000)), &format!("{}€", "a".repeat(121)));
        assert_eq!(out.len(), 2 + 2 + 121);
        assert_eq!(out[1], 123);
        assert!(str::from_utf8(&out[4..]).is_ok());
    }
}
