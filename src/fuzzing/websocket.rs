//! Decodes arbitrary WebSocket input, both whole and in chunks. The messages must be the same, texts must be UTF-8, and
//! memory use must be proportional to the bytes received.
//!
//! The first input byte selects the chunk sizes, and the rest is the client's data.

use crate::wire::websocket::{Incoming, MessageDecoder};

const MESSAGE_BYTES_MAX: usize = 4096;
const FIRST_BYTES_MAX: usize = 512;
const FRAGMENTS_MAX: usize = 8;
/// The allowance for fixed overhead: the minimum allocation for a partial message, and a partial control frame.
const HELD_BYTES_EXTRA: usize = 64 + 2 * 125;

#[derive(Debug, PartialEq)]
enum DecodedItem {
    Text(String),
    TooLarge,
    Ping(Vec<u8>),
    Pong,
    Close(Option<u16>),
    Invalid(u16),
}

/// Runs the checks of the `websocket` fuzz target.
pub fn fuzz_websocket(input: &[u8]) {
    let Some((&chunk_bytes, sent)) = input.split_first() else { return };
    let whole = decode(std::iter::once(sent));
    assert_eq!(decode(sent.chunks(1)), whole);
    assert_eq!(decode(sent.chunks(usize::from(chunk_bytes).max(1))), whole);
}

fn decode<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Vec<DecodedItem> {
    let mut decoder = MessageDecoder::new(MESSAGE_BYTES_MAX, FIRST_BYTES_MAX, FRAGMENTS_MAX);
    let mut all = Vec::new();
    let mut came = 0;
    for chunk in chunks {
        let mut chunk = chunk.to_vec();
        came += chunk.len();
        let mut at = 0;
        loop {
            let (consumed, incoming) = decoder.decode(&mut chunk[at..]);
            at += consumed;
            let Some(incoming) = incoming else { break };
            all.push(to_decoded_item(incoming));
        }
        assert_eq!(at, chunk.len(), "without a message everything is taken");
        assert!(decoder.held_bytes() <= (2 * came).min(MESSAGE_BYTES_MAX) + HELD_BYTES_EXTRA);
    }
    all
}

fn to_decoded_item(incoming: Incoming<'_>) -> DecodedItem {
    match incoming {
        Incoming::Text(text) => DecodedItem::Text(String::from_utf8(text.to_vec()).expect("texts are UTF-8")),
        Incoming::TooLarge => DecodedItem::TooLarge,
        Incoming::Ping(payload) => {
            assert!(payload.len() <= 125);
            DecodedItem::Ping(payload.to_vec())
        }
        Incoming::Pong => DecodedItem::Pong,
        Incoming::Close(code) => DecodedItem::Close(code.map(|code| code.value())),
        Incoming::Invalid(error) => DecodedItem::Invalid(error.code.value()),
    }
}
