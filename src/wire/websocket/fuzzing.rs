//! The `websocket_deflate` fuzz target. Two bytes choose the size of reads and the message limit. The rest is used as
//! a client's frames, as the payload of one compressed message, and as a text to compress.

use super::message::{Incoming, MessageDecoder};
use crate::wire::deflate::{SYNC_TAIL, deflate, new_compressor};

/// The memory of the decompressor and of one control frame.
const OVERHEAD_BYTES: usize = (48 << 10) + 2 * 125;
const MASK: [u8; 4] = [1, 2, 3, 4];

#[derive(Debug, PartialEq)]
enum DecoderOutput {
    Text(String),
    Ping(Vec<u8>),
    Pong,
    TooLarge,
    Close(Option<u16>),
    Invalid(u16),
}

/// Checks that compressed input gives the same result however it is split, within the memory limit, and that a
/// compressed text is restored exactly.
pub fn fuzz_websocket_deflate(input: &[u8]) {
    let Some((&[read, limit], bytes)) = input.split_first_chunk() else { return };
    let read = usize::from(read).max(1);
    let first_max = 1 << (4 + limit % 15);
    let limits = (first_max << (limit / 128), first_max);
    for frames in [bytes, &frame_as_compressed_message(bytes, 125)] {
        let whole = decode_frames_in_chunks(frames, usize::MAX, limits, false);
        assert_eq!(decode_frames_in_chunks(frames, 1, limits, false), whole);
        assert_eq!(decode_frames_in_chunks(frames, read, limits, true), whole);
    }

    let text = String::from_utf8_lossy(bytes).into_owned();
    let mut deflated = Vec::new();
    deflate(Some(&mut new_compressor()), text.as_bytes(), &mut deflated);
    let frames =
        frame_as_compressed_message(deflated.strip_suffix(&SYNC_TAIL).expect("deflate flushes"), read.min(125));
    let expected = if text.len() <= first_max { DecoderOutput::Text(text) } else { DecoderOutput::Invalid(1009) };
    assert_eq!(decode_frames_in_chunks(&frames, read, (first_max, first_max), false), [expected]);
}

/// Frames `payload` as one compressed message. `fragment_bytes` must be at most 125.
fn frame_as_compressed_message(payload: &[u8], fragment_bytes: usize) -> Vec<u8> {
    let mut frames = Vec::new();
    for (index, fragment) in payload.chunks(fragment_bytes).enumerate() {
        let compressed_text = if index == 0 { 0x41 } else { 0 };
        let fin = if (index + 1) * fragment_bytes >= payload.len() { 0x80 } else { 0 };
        frames.extend([fin | compressed_text, 0x80 | fragment.len() as u8]);
        frames.extend(MASK);
        frames.extend(fragment.iter().zip(MASK.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    }
    frames
}

fn decode_frames_in_chunks(
    frames: &[u8],
    read: usize,
    (bytes_max, first_max): (usize, usize),
    is_scarce: bool,
) -> Vec<DecoderOutput> {
    let mut decoder = MessageDecoder::new(bytes_max, first_max, usize::MAX);
    decoder.allow_compressed_messages();
    decoder.set_pause_before_inflating(is_scarce);

    let mut outputs = Vec::new();
    for mut rest in frames.to_vec().chunks_mut(read) {
        loop {
            let (consumed, incoming) = decoder.decode(rest);
            let is_done = incoming.is_none() && !decoder.is_inflation_paused();
            outputs.extend(incoming.map(|incoming| to_decoder_output(incoming, bytes_max)));
            rest = &mut rest[consumed..];

            assert!(decoder.held_bytes() <= bytes_max + OVERHEAD_BYTES);
            if is_done {
                assert!(rest.is_empty(), "the decoder left input without pausing");
                break;
            }
        }
    }
    outputs
}

fn to_decoder_output(incoming: Incoming<'_>, bytes_max: usize) -> DecoderOutput {
    match incoming {
        Incoming::Text(text) => {
            assert!(text.len() <= bytes_max);
            DecoderOutput::Text(String::from_utf8(text.into_vec()).expect("a text message is UTF-8"))
        }
        Incoming::Ping(payload) => DecoderOutput::Ping(payload.into_vec()),
        Incoming::Pong => DecoderOutput::Pong,
        Incoming::TooLarge => DecoderOutput::TooLarge,
        Incoming::Close(code) => DecoderOutput::Close(code.map(|code| code.value())),
        Incoming::Invalid(error) => DecoderOutput::Invalid(error.code.value()),
    }
}
