//! Chunked encoding of responses (RFC 9112 §7.1), and the framing of SSE streams.
//!
//! A chunk holds whole messages, so truncating a stream between chunks never splits a message. Empty content writes
//! nothing, because an empty chunk would end the body.

use crate::wire::digits::{hex_len, push_hex};
use crate::wire::http1::Version;

/// The chunk that ends a body, without trailers.
pub(crate) const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

/// The line ending after a chunk's content.
pub(crate) const CHUNK_END: &[u8] = b"\r\n";

/// How the body of an SSE stream is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamFraming {
    /// Chunked, one chunk per push (HTTP/1.1).
    Chunked,
    /// Until the connection closes (HTTP/1.0).
    UntilClose,
}

impl StreamFraming {
    /// Returns the framing for a client's HTTP version.
    #[must_use]
    pub(crate) fn for_version(version: Version) -> Self {
        match version {
            Version::Http10 => Self::UntilClose,
            Version::Http11 => Self::Chunked,
        }
    }

    /// Frames and appends `content`, which must consist of whole messages.
    pub(crate) fn encode(self, out: &mut Vec<u8>, content: &[u8]) {
        self.encode_prefix(out, content.len());
        out.extend_from_slice(content);
        self.encode_suffix(out, content.len());
    }

    /// Returns the bytes that end the body.
    #[must_use]
    pub(crate) fn terminator(self) -> &'static [u8] {
        match self {
            Self::Chunked => LAST_CHUNK,
            Self::UntilClose => b"",
        }
    }

    /// Appends the framing that precedes content of the given length.
    pub(in crate::wire) fn encode_prefix(self, out: &mut Vec<u8>, content_bytes: usize) {
        if self == Self::Chunked && content_bytes > 0 {
            out.reserve(chunk_overhead(content_bytes) + content_bytes);
            encode_chunk_head(out, content_bytes);
        }
    }

    /// Appends the framing that follows content of the given length.
    pub(in crate::wire) fn encode_suffix(self, out: &mut Vec<u8>, content_bytes: usize) {
        if self == Self::Chunked && content_bytes > 0 {
            out.extend_from_slice(CHUNK_END);
        }
    }
}

/// Appends a chunk's size line. The content, which must not be empty, and [`CHUNK_END`] must follow.
pub(crate) fn encode_chunk_head(out: &mut Vec<u8>, content_bytes: usize) {
    debug_assert!(content_bytes > 0, "a chunk must not be empty, because that would end the body");
    push_hex(out, content_bytes as u64);
    out.extend_from_slice(b"\r\n");
}

/// Returns the size of a chunk's framing in bytes.
#[must_use]
pub(crate) fn chunk_overhead(content_bytes: usize) -> usize {
    hex_len(content_bytes as u64) + 2 + CHUNK_END.len()
}

/// Returns the length, including framing, of the chunk that `bytes` begin with. Works only for chunks that this module
/// wrote, and returns `None` without a complete size line.
#[must_use]
pub(crate) fn chunk_len(bytes: &[u8]) -> Option<usize> {
    // This module's size lines have at most 16 digits and no extensions.
    let digits = bytes.iter().take(17).position(|&b| b == b'\r')?;
    if digits == 0 || bytes.get(digits + 1) != Some(&b'\n') {
        return None;
    }
    let mut size = 0_usize;
    for &b in bytes.get(..digits)? {
        let digit = char::from(b).to_digit(16)?;
        size = size.checked_mul(16)?.checked_add(digit as usize)?;
    }
    size.checked_add(digits + 2 + CHUNK_END.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn chunk_is_encoded_as_size_line_then_content_then_crlf() {
        let mut out = Vec::new();
        StreamFraming::Chunked.encode(&mut out, b": open\n\n");
        StreamFraming::Chunked.encode(&mut out, &[b'x'; 26]);
        out.extend_from_slice(StreamFraming::Chunked.terminator());
        assert_eq!(out, b"8\r\n: open\n\n\r\n1a\r\nxxxxxxxxxxxxxxxxxxxxxxxxxx\r\n0\r\n\r\n");
    }

    #[test]
    fn unchunked_stream_adds_no_framing() {
        let mut out = Vec::new();
        StreamFraming::UntilClose.encode(&mut out, b": open\n\n");
        out.extend_from_slice(StreamFraming::UntilClose.terminator());
        assert_eq!(out, b": open\n\n");
    }

    #[test]
    fn an_empty_message_does_not_end_the_body() {
        let mut out = Vec::new();
        StreamFraming::Chunked.encode(&mut out, b"");
        assert_eq!(out, b"");
    }

    #[test]
    fn the_length_of_a_chunk_is_read_from_its_size_line() {
        assert_eq!(chunk_len(LAST_CHUNK), Some(5));
        assert_eq!(chunk_len(b"1a\r\nxx"), Some(26 + 6));
        assert_eq!(chunk_len(b"ffffffffffffffff\r\n"), None, "a size that overflows should be refused");
        for not_whole in [&b""[..], b"1", b"1a", b"1a\r", b"\r\n", b"1a\rx", b"xy\r\n", b"11111111111111111\r\n"] {
            assert_eq!(chunk_len(not_whole), None, "{not_whole:?}");
        }
    }

    proptest! {
        #[test]
        fn length_and_overhead_agree_with_the_encoding(content in proptest::collection::vec(any::<u8>(), 1..5000)) {
            let mut out = Vec::new();
            StreamFraming::Chunked.encode(&mut out, &content);
            prop_assert_eq!(out.len(), content.len() + chunk_overhead(content.len()));
            let whole = out.len();
            out.extend_from_slice(LAST_CHUNK);
            prop_assert_eq!(chunk_len(&out), Some(whole));
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let whole = chunk_len(&bytes);
            prop_assert!(whole.is_none_or(|len| len >= LAST_CHUNK.len()));
        }
    }
}
