//! Decodes request bodies, with a fixed length or chunked (RFC 9112 §6, §7.1).
//!
//! The decoder has no buffer: it appends content to the caller's. Chunk extensions and trailers are size-limited and
//! discarded. To prevent request smuggling, every line must end in CRLF and follow the grammar exactly.
//!
//! Invariants: after a successful [`BodyDecoder::decode`], `received` is at most `bytes_max`. A failed call consumes
//! nothing and leaves the decoder unchanged.

use super::framing::Framing;
use super::head::is_tchar;

/// The limit on all chunk extensions of a body, above which it is malformed. Without it, a client could send endless
/// input that has no content.
const EXTENSION_BYTES_MAX: u16 = 8 << 10;
/// The limit on all trailers of a body, above which it is malformed.
const TRAILER_BYTES_MAX: u16 = 8 << 10;
/// The limit on a chunk size's hex digits, including leading zeros, so that it fits in 64 bits.
const SIZE_DIGITS_MAX: u8 = 16;

/// Why a body is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyError {
    /// 400: the chunk framing breaks the named rule. The connection cannot be read further.
    Malformed(&'static str),
    /// 413: the content exceeds the limit, or is declared to. The rest can be [skipped](BodyDecoder::skip).
    TooLarge,
}

/// The result of one decoding call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BodyProgress {
    /// The number of input bytes consumed.
    pub consumed: usize,
    /// Whether the body is complete. Any further input belongs to the next request.
    pub done: bool,
}

/// An incremental decoder for one body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BodyDecoder {
    state: BodyState,
    /// Content bytes so far.
    received: u64,
    extension_bytes: u16,
    trailer_bytes: u16,
}

/// The input that the decoder expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyState {
    /// The remaining bytes of a fixed-length body, at least 1.
    Length(u64),
    /// A chunk size's next digit, or its terminator.
    Size {
        size: u64,
        digits: u8,
    },
    /// Whitespace before an extension's semicolon.
    BeforeExtension {
        size: u64,
    },
    /// The rest of a chunk's extensions.
    Extension {
        size: u64,
    },
    /// The LF of a size line.
    SizeLf {
        size: u64,
    },
    /// The remaining bytes of a chunk's content, at least 1.
    Content(u64),
    ContentCr,
    ContentLf,
    /// A trailer line, or the CR of the final blank line.
    Trailer,
    /// The rest of a trailer's name, and its colon.
    TrailerName,
    TrailerValue,
    TrailerLf,
    /// The LF that ends the body.
    LastLf,
    Done,
}

impl BodyDecoder {
    /// Creates a decoder at the start of a body.
    #[must_use]
    pub(crate) fn new(framing: Framing) -> Self {
        let state = match framing {
            Framing::None | Framing::Length(0) => BodyState::Done,
            Framing::Length(length) => BodyState::Length(length),
            Framing::Chunked => BodyState::Size { size: 0, digits: 0 },
        };
        Self { state, received: 0, extension_bytes: 0, trailer_bytes: 0 }
    }

    /// Returns whether the body is complete.
    #[must_use]
    pub(crate) fn is_done(&self) -> bool {
        self.state == BodyState::Done
    }

    /// Decodes `input`, and appends its content to `sink`.
    ///
    /// A `Content-Length` above `bytes_max` fails even with empty `input`, so the caller can check it before sending
    /// `100 Continue`.
    ///
    /// # Errors
    /// The framing is invalid, or a declared length takes the content over `bytes_max`. Nothing is consumed, and the
    /// caller must discard what this call appended to `sink`.
    pub(crate) fn decode(
        &mut self,
        input: &[u8],
        bytes_max: usize,
        sink: &mut Vec<u8>,
    ) -> Result<BodyProgress, BodyError> {
        self.decode_with_sink(input, u64::try_from(bytes_max).unwrap_or(u64::MAX), |content| {
            sink.extend_from_slice(content)
        })
    }

    /// Decodes `input` and discards its content, without a size limit. Used for refused uploads.
    ///
    /// # Errors
    /// The framing is invalid. This never returns [`BodyError::TooLarge`].
    pub(crate) fn skip(&mut self, input: &[u8]) -> Result<BodyProgress, BodyError> {
        self.decode_with_sink(input, u64::MAX, |_| {})
    }

    fn decode_with_sink(
        &mut self,
        input: &[u8],
        bytes_max: u64,
        mut sink: impl FnMut(&[u8]),
    ) -> Result<BodyProgress, BodyError> {
        // Work on a copy, so that a failed call leaves the decoder unchanged.
        let mut next = *self;
        let mut rest = input;
        next.check_content_length(bytes_max)?;

        loop {
            if let BodyState::Length(left) | BodyState::Content(left) = next.state {
                let (content, after) = rest.split_at(usize::try_from(left).unwrap_or(usize::MAX).min(rest.len()));
                sink(content);
                next.record_content_consumed(content.len() as u64);
                rest = after;
            }
            if next.is_done() {
                break;
            }

            let Some((&b, after)) = rest.split_first() else { break };
            next.state = next.decode_framing_byte(b, bytes_max)?;
            rest = after;
        }

        *self = next;
        Ok(BodyProgress { consumed: input.len() - rest.len(), done: self.is_done() })
    }

    /// Rejects a `Content-Length` above `bytes_max`.
    fn check_content_length(&self, bytes_max: u64) -> Result<(), BodyError> {
        match self.state {
            BodyState::Length(left) if self.received.saturating_add(left) > bytes_max => Err(BodyError::TooLarge),
            _ => Ok(()),
        }
    }

    fn record_content_consumed(&mut self, bytes: u64) {
        self.received = self.received.saturating_add(bytes);
        self.state = match self.state {
            BodyState::Length(left) if left > bytes => BodyState::Length(left - bytes),
            BodyState::Content(left) if left > bytes => BodyState::Content(left - bytes),
            BodyState::Content(_) => BodyState::ContentCr,
            _ => BodyState::Done,
        };
    }

    /// Returns the state after one byte of framing.
    fn decode_framing_byte(&mut self, b: u8, bytes_max: u64) -> Result<BodyState, BodyError> {
        let malformed = |rule| Err(BodyError::Malformed(rule));
        Ok(match (self.state, b) {
            (BodyState::Size { size, digits }, b) if b.is_ascii_hexdigit() => {
                if digits == SIZE_DIGITS_MAX {
                    return malformed("the chunk size has too many digits");
                }
                let digit = char::from(b).to_digit(16).unwrap_or_default();
                BodyState::Size { size: size << 4 | u64::from(digit), digits: digits + 1 }
            }
            (BodyState::Size { digits: 0, .. }, _) => return malformed("a chunk does not begin with its size"),
            (BodyState::Size { size, .. } | BodyState::Extension { size }, b'\r') => BodyState::SizeLf { size },
            (BodyState::Size { size, .. } | BodyState::BeforeExtension { size }, b';') => {
                self.count_chunk_extension_byte(size)?
            }
            (BodyState::Size { size, .. } | BodyState::BeforeExtension { size }, b' ' | b'\t') => {
                self.count_chunk_extension_byte(size)?;
                BodyState::BeforeExtension { size }
            }
            (BodyState::Extension { size }, b) if is_tab_or_non_control(b) => self.count_chunk_extension_byte(size)?,
            (BodyState::Size { .. } | BodyState::BeforeExtension { .. } | BodyState::Extension { .. }, _) => {
                return malformed("expected an extension or CR LF after the chunk size");
            }
            (BodyState::SizeLf { size: 0 }, b'\n') => BodyState::Trailer,
            (BodyState::SizeLf { size }, b'\n') => {
                if self.received.saturating_add(size) > bytes_max {
                    return Err(BodyError::TooLarge);
                }
                BodyState::Content(size)
            }
            (BodyState::ContentCr, b'\r') => BodyState::ContentLf,
            (BodyState::ContentLf, b'\n') => BodyState::Size { size: 0, digits: 0 },
            (BodyState::ContentCr | BodyState::ContentLf, _) => return malformed("a chunk exceeds its declared size"),
            (BodyState::Trailer, b'\r') => BodyState::LastLf,
            (BodyState::Trailer | BodyState::TrailerName, b) if is_tchar(b) => {
                self.count_trailer_byte(BodyState::TrailerName)?
            }
            (BodyState::TrailerName, b':') => self.count_trailer_byte(BodyState::TrailerValue)?,
            (BodyState::TrailerValue, b'\r') => BodyState::TrailerLf,
            (BodyState::TrailerValue, b) if is_tab_or_non_control(b) => {
                self.count_trailer_byte(BodyState::TrailerValue)?
            }
            (BodyState::Trailer | BodyState::TrailerName | BodyState::TrailerValue, _) => {
                return malformed("a trailer is not a valid header line");
            }
            (BodyState::TrailerLf, b'\n') => self.count_trailer_byte(BodyState::Trailer)?,
            (BodyState::LastLf, b'\n') => BodyState::Done,
            (BodyState::SizeLf { .. } | BodyState::TrailerLf | BodyState::LastLf, _) => {
                return malformed("the chunk framing contains a CR without LF");
            }
            // Unreachable: `decode_with_sink` consumes content itself, and stops when the body is done.
            (BodyState::Length(_) | BodyState::Content(_) | BodyState::Done, _) => self.state,
        })
    }

    fn count_chunk_extension_byte(&mut self, size: u64) -> Result<BodyState, BodyError> {
        self.extension_bytes += 1;
        if self.extension_bytes > EXTENSION_BYTES_MAX {
            return Err(BodyError::Malformed("the chunk extensions are too large"));
        }
        Ok(BodyState::Extension { size })
    }

    fn count_trailer_byte(&mut self, next: BodyState) -> Result<BodyState, BodyError> {
        self.trailer_bytes += 1;
        if self.trailer_bytes > TRAILER_BYTES_MAX {
            return Err(BodyError::Malformed("the trailers are too large"));
        }
        Ok(next)
    }
}

/// Returns whether a byte is allowed in an extension or a trailer value: a tab, or any non-control byte.
fn is_tab_or_non_control(b: u8) -> bool {
    b == b'\t' || (b >= b' ' && b != 0x7f)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::http1::chunk::{LAST_CHUNK, StreamFraming};
    use proptest::prelude::*;

    const BYTES_MAX: usize = 64;

    /// The content and the bytes consumed, or `None` if the body is incomplete.
    type Outcome = Result<Option<(Vec<u8>, usize)>, BodyError>;

    fn decode_in_pieces(
        framing: Framing,
        bytes: &[u8],
        splits: impl IntoIterator<Item = usize>,
        bytes_max: usize,
    ) -> Outcome {
        let mut decoder = BodyDecoder::new(framing);
        let mut content = Vec::new();
        let mut start = 0;
        for end in splits.into_iter().chain([bytes.len()]) {
            let progress = decoder.decode(&bytes[start..end.max(start)], bytes_max, &mut content)?;
            start += progress.consumed;
            assert_eq!(progress.done, decoder.is_done());
            if progress.done {
                return Ok(Some((content, start)));
            }
            assert_eq!(start, end.max(start), "an unfinished body should consume all input");
        }
        Ok(None)
    }

    /// Decodes `bytes`, and checks that splitting the input or skipping the body gives the same outcome.
    fn decode(framing: Framing, bytes: impl AsRef<[u8]>) -> Outcome {
        let bytes = bytes.as_ref();
        let whole = decode_in_pieces(framing, bytes, [], BYTES_MAX);
        for split in 0..bytes.len() {
            assert_eq!(decode_in_pieces(framing, bytes, [split], BYTES_MAX), whole, "split at {split}: {bytes:?}");
        }
        assert_eq!(decode_in_pieces(framing, bytes, 0..bytes.len(), BYTES_MAX), whole, "byte by byte: {bytes:?}");
        if whole != Err(BodyError::TooLarge) {
            let skipped = BodyDecoder::new(framing).skip(bytes);
            assert_eq!(skipped.map(|progress| progress.done), whole.clone().map(|w| w.is_some()), "skipped: {bytes:?}");
        }
        whole
    }

    fn decode_chunked(bytes: impl AsRef<[u8]>) -> Outcome {
        decode(Framing::Chunked, bytes)
    }

    fn expected_complete_body(content: &str, consumed: usize) -> Outcome {
        Ok(Some((content.into(), consumed)))
    }

    #[test]
    fn fixed_length_body_ends_at_its_length() {
        assert_eq!(decode(Framing::Length(5), "helloPOST"), expected_complete_body("hello", 5));
        assert_eq!(decode(Framing::Length(5), "hell"), Ok(None));
        assert_eq!(decode(Framing::None, "GET"), expected_complete_body("", 0));
        assert_eq!(decode(Framing::Length(0), "GET"), expected_complete_body("", 0));
    }

    #[test]
    fn chunked_body_ends_after_its_trailers() {
        // RFC 9112 §7.1
        for (bytes, content) in [
            ("0\r\n\r\n", ""),
            ("5\r\nhello\r\n0\r\n\r\n", "hello"),
            ("005\r\nhello\r\n000\r\n\r\n", "hello"),
            ("2\r\n\r\n\r\nA\r\n0123456789\r\n0\r\n\r\n", "\r\n0123456789"),
            ("a;x=y;z=\"q r\";\r\n0123456789\r\n0;last\r\n\r\n", "0123456789"),
            ("5 \t;x\r\nhello\r\n0\r\n\r\n", "hello"),
            ("5\r\nhello\r\n0\r\nContent-Length: 7\r\nX:\r\nY: \t\u{e9}\r\n\r\n", "hello"),
        ] {
            assert_eq!(
                decode_chunked(format!("{bytes}GET")),
                expected_complete_body(content, bytes.len()),
                "{bytes:?}"
            );
            assert_eq!(decode_chunked(&bytes[..bytes.len() - 1]), Ok(None), "{bytes:?}");
        }
    }

    #[test]
    fn chunk_framing_is_strict() {
        for (rfc9112, bytes) in [
            ("7.1", "\r\n"),
            ("7.1", "5\nhello\r\n0\r\n\r\n"),
            ("7.1", "5\rhello"),
            ("7.1", "5\r\nhello\n0\r\n\r\n"),
            ("7.1", "5\r\nhello\r0\r\n\r\n"),
            ("7.1", "5\r\nhello!\r\n"),
            ("7.1", "5\r\nhell\r\n0\r\n\r\n"),
            ("7.1", "5\r\nhello0\r\n\r\n"),
            ("7.1", "0\r\n\n"),
            ("7.1", "0\r\n\rX"),
            ("7.1", "0\n\n"),
            ("7.1", " 5\r\nhello"),
            ("7.1", "+5\r\nhello"),
            ("7.1", "-5\r\nhello"),
            ("7.1", "0x5\r\nhello"),
            ("7.1", "5g\r\nhello"),
            ("7.1", "5,5\r\nhello"),
            ("7.1", "g\r\n"),
            ("7.1", "10000000000000000\r\n"),
            ("7.1", "00000000000000005\r\nhello\r\n0\r\n\r\n"),
            ("7.1.1", "5 \r\nhello"),
            ("7.1.1", "5 x\r\nhello"),
            ("7.1.1", "5;x\nhello"),
            ("7.1.1", "5;x\rhello"),
            ("7.1.1", "5;\0\r\nhello"),
            ("7.1.2", "0\r\nX: y\n\r\n"),
            ("7.1.2", "0\r\nX: y\r\r\n"),
            ("7.1.2", "0\r\nX : y\r\n\r\n"),
            ("7.1.2", "0\r\nX: y\r\n z\r\n\r\n"),
            ("7.1.2", "0\r\n: y\r\n\r\n"),
            ("7.1.2", "0\r\nX\r\n\r\n"),
            ("7.1.2", "0\r\nX: \0\r\n\r\n"),
        ] {
            let outcome = decode_chunked(bytes);
            assert!(matches!(outcome, Err(BodyError::Malformed(_))), "RFC 9112 §{rfc9112}: {bytes:?}: {outcome:?}");
        }
    }

    #[test]
    fn oversized_body_fails_as_soon_as_its_size_is_declared() {
        assert!(
            matches!(decode(Framing::Length(64), [b'x'; 64]), Ok(Some(_))),
            "a body at the limit should be accepted"
        );
        assert_eq!(
            decode(Framing::Length(65), ""),
            Err(BodyError::TooLarge),
            "a Content-Length over the limit should be refused at once"
        );
        assert_eq!(decode(Framing::Length(u64::MAX), ""), Err(BodyError::TooLarge));

        let half = format!("20\r\n{}\r\n", "x".repeat(32));
        assert!(
            matches!(decode_chunked(format!("{half}{half}0\r\n\r\n")), Ok(Some(_))),
            "a body at the limit should be accepted"
        );
        assert_eq!(
            decode_chunked(format!("{half}{half}1\r\n")),
            Err(BodyError::TooLarge),
            "a chunk size over the limit should be refused at once"
        );
        assert_eq!(decode_chunked(format!("{half}{half}1\r")), Ok(None));
        assert_eq!(decode_chunked("ffffffffffffffff\r\n"), Err(BodyError::TooLarge));
        assert_eq!(decode_chunked(format!("{half}ffffffffffffffff\r\n")), Err(BodyError::TooLarge));
    }

    #[test]
    fn rest_of_a_rejected_body_can_be_skipped() {
        let refused = format!("41\r\n{}\r\n0\r\n\r\n", "x".repeat(65));
        for (framing, bytes) in [(Framing::Chunked, refused.as_bytes()), (Framing::Length(65), &[b'x'; 65][..])] {
            let mut decoder = BodyDecoder::new(framing);
            let input = [bytes, b"GET"].concat();
            assert_eq!(decoder.decode(&input, BYTES_MAX, &mut Vec::new()), Err(BodyError::TooLarge));
            assert_eq!(decoder.skip(&input), Ok(BodyProgress { consumed: bytes.len(), done: true }));
        }
    }

    #[test]
    fn chunk_extensions_and_trailers_are_size_limited() {
        let extended = |bytes: usize| format!("1;{}\r\nx\r\n", "e".repeat(bytes - 1));
        let half = usize::from(EXTENSION_BYTES_MAX) / 2;
        let max = usize::from(TRAILER_BYTES_MAX);
        let whole = |bytes: &str| decode_in_pieces(Framing::Chunked, bytes.as_bytes(), [], BYTES_MAX);
        let at = format!("{}{}0\r\n\r\n", extended(half), extended(half));
        assert!(matches!(whole(&at), Ok(Some(_))), "extensions at the limit, in two chunks, should be accepted");
        let over = format!("{}{}", extended(half), extended(half + 1));
        assert!(matches!(whole(&over), Err(BodyError::Malformed(_))), "extensions over the limit should be refused");

        // The counted bytes are the name, the colon, the value and the LF.
        let trailer = |bytes: usize| format!("0\r\nX:{}\r\n", "t".repeat(bytes - 3));
        assert!(
            matches!(whole(&format!("{}\r\n", trailer(max))), Ok(Some(_))),
            "trailers at the limit should be accepted"
        );
        assert!(
            matches!(whole(&trailer(max + 1)), Err(BodyError::Malformed(_))),
            "trailers over the limit should be refused"
        );
    }

    proptest! {
        #[test]
        fn encoded_chunks_decode_to_their_content_however_they_are_split(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 0..8),
            mut splits in proptest::collection::vec(0_usize..400, 0..8),
        ) {
            let mut bytes = Vec::new();
            for chunk in &chunks {
                StreamFraming::Chunked.encode(&mut bytes, chunk);
            }
            bytes.extend_from_slice(LAST_CHUNK);
            let end = bytes.len();
            bytes.extend_from_slice(b"GET / HTTP/1.1\r\n");
            splits.iter_mut().for_each(|split| *split %= bytes.len());
            splits.sort_unstable();
            prop_assert_eq!(decode_in_pieces(Framing::Chunked, &bytes, splits, usize::MAX), Ok(Some((chunks.concat(), end))));
        }

        #[test]
        fn any_input_decodes_the_same_however_it_is_split(bytes in "(0|1|5|[0-9a-f]{1,3}|\r\n|\r\n|\r\n|\n|;|X: y|[ -~]{0,5}|\\PC){0,12}") {
            let _ = decode_chunked(bytes);
        }
    }
}
