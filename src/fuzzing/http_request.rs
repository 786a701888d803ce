//! Decodes arbitrary bytes as HTTP requests. The results and errors must not depend on how the input is split.
//!
//! The first input bytes select the split, and the rest is the peer's data. The target looks for panics, for framing
//! that differs between two splits (request smuggling), and for a decoder that exceeds its limits.

use crate::wire::Decoded;
use crate::wire::http1::HeadError;
use crate::wire::http1::body::{BodyDecoder, BodyError};
use crate::wire::http1::head::{HeadLimits, HeadSearch};
use crate::wire::url::Target;

const HEAD_LIMITS: HeadLimits = HeadLimits { head_bytes_max: 2048 };
const BODY_BYTES_MAX: usize = 512;
const PIECE_LENGTHS: usize = 4;

/// One result of the decoder.
#[derive(Debug, PartialEq)]
enum DecodedItem {
    /// The debug form of a request head and its parsed target.
    Head(String),
    Body(Vec<u8>),
    HeadError(HeadError),
    BodyError(BodyError),
}

enum ReadState {
    Head(HeadSearch),
    Body(BodyDecoder, Vec<u8>),
    Over,
}

/// Decodes `input` as a connection would, in reads whose sizes cycle through `lengths`.
fn decode_in_pieces(input: &[u8], lengths: &[usize]) -> Vec<DecodedItem> {
    let mut seen = Vec::new();
    let mut reading = ReadState::Head(HeadSearch::default());
    let mut start = 0;
    let mut end = 0;
    let mut lengths = lengths.iter().cycle();
    loop {
        let piece = &input[start..end];
        let more = match &mut reading {
            ReadState::Head(search) => match search.decode(piece, &HEAD_LIMITS) {
                Decoded::Done { value: head, consumed } => {
                    assert!(consumed <= piece.len() && consumed <= HEAD_LIMITS.head_bytes_max);
                    let target = Target::parse(head.target);
                    seen.push(DecodedItem::Head(format!(
                        "{head:?} {target:?} {:?}",
                        target.pairs().collect::<Vec<_>>()
                    )));
                    reading = ReadState::Body(BodyDecoder::new(head.framing), Vec::new());
                    start += consumed;
                    false
                }
                Decoded::Need => {
                    assert!(piece.len() < HEAD_LIMITS.head_bytes_max, "a head that never ends");
                    true
                }
                Decoded::Invalid(error) => {
                    seen.push(DecodedItem::HeadError(error));
                    reading = ReadState::Over;
                    false
                }
            },
            ReadState::Body(decoder, content) => match decoder.decode(piece, BODY_BYTES_MAX, content) {
                Ok(progress) => {
                    assert!(progress.consumed <= piece.len() && content.len() <= BODY_BYTES_MAX);
                    assert!(progress.done || progress.consumed == piece.len());
                    start += progress.consumed;
                    if progress.done {
                        seen.push(DecodedItem::Body(std::mem::take(content)));
                        reading = ReadState::Head(HeadSearch::default());
                    }
                    !progress.done
                }
                Err(error) => {
                    seen.push(DecodedItem::BodyError(error));
                    reading = ReadState::Over;
                    false
                }
            },
            ReadState::Over => return seen,
        };
        if more {
            if end == input.len() {
                return seen;
            }
            let length = lengths.next().copied().unwrap_or(usize::MAX);
            end = end.saturating_add(length).min(input.len());
        }
    }
}

/// Runs the checks of the `http_request` fuzz target.
pub fn fuzz_http_request(data: &[u8]) {
    let Some((lengths, input)) = data.split_at_checked(PIECE_LENGTHS) else { return };
    let whole = decode_in_pieces(input, &[usize::MAX]);
    assert_eq!(decode_in_pieces(input, &[1]), whole);
    let lengths: Vec<usize> = lengths.iter().map(|&n| usize::from(n).max(1)).collect();
    assert_eq!(decode_in_pieces(input, &lengths), whole);
}
