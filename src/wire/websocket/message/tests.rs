//! Tests of the message decoder: invalid frames by RFC section, input split at every byte, and a third-party client.

use std::io::{self, Read, Write};

use proptest::prelude::*;
use tungstenite::protocol::{CloseFrame, Role, WebSocket};
use tungstenite::{Message, Utf8Bytes};

use super::*;
use crate::wire::websocket::frame;

const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];
const LIMIT: usize = 1 << 20;
const TEXT: u8 = 0x1;
const BINARY: u8 = 0x2;
const CONTINUATION: u8 = 0x0;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;
const FIN: u8 = 0x80;

/// Encodes a client frame independently of the code under test.
fn client_frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![first];
    match payload.len() {
        0..=125 => frame.push(0x80 | payload.len() as u8),
        126..=0xffff => {
            frame.push(0x80 | 126);
            frame.extend((payload.len() as u16).to_be_bytes());
        }
        _ => {
            frame.push(0x80 | 127);
            frame.extend((payload.len() as u64).to_be_bytes());
        }
    }
    frame.extend(MASK);
    frame.extend(payload.iter().zip(MASK.iter().cycle()).map(|(byte, key)| byte ^ key));
    frame
}

/// An owned copy of an [`Incoming`].
#[derive(Debug, Clone, PartialEq, Eq)]
enum OwnedIncoming {
    Text(Vec<u8>),
    TooLarge,
    Ping(Vec<u8>),
    Pong,
    Close(Option<u16>),
    Invalid(u16),
}

fn to_owned_incoming(incoming: &Incoming<'_>) -> OwnedIncoming {
    match incoming {
        Incoming::Text(text) => OwnedIncoming::Text(text.to_vec()),
        Incoming::TooLarge => OwnedIncoming::TooLarge,
        Incoming::Ping(payload) => OwnedIncoming::Ping(payload.to_vec()),
        Incoming::Pong => OwnedIncoming::Pong,
        Incoming::Close(code) => OwnedIncoming::Close(code.map(CloseCode::value)),
        Incoming::Invalid(error) => OwnedIncoming::Invalid(error.code.value()),
    }
}

fn feed_decoder(decoder: &mut MessageDecoder, bytes: &[u8], into: &mut Vec<OwnedIncoming>) {
    let mut bytes = bytes.to_vec();
    let mut at = 0;
    loop {
        let (consumed, incoming) = decoder.decode(&mut bytes[at..]);
        at += consumed;
        let Some(incoming) = incoming else { break };
        into.push(to_owned_incoming(&incoming));
    }
    assert_eq!(at, bytes.len(), "all input should be consumed unless a message is returned");
}

fn decode_pieces<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<OwnedIncoming> {
    let mut decoder = MessageDecoder::new(LIMIT, LIMIT, 1_000);
    let mut all = Vec::new();
    for piece in pieces {
        feed_decoder(&mut decoder, piece, &mut all);
    }
    all
}

fn decode_all(bytes: &[u8]) -> Vec<OwnedIncoming> {
    decode_pieces([bytes])
}

fn text_message(text: &str) -> OwnedIncoming {
    OwnedIncoming::Text(text.into())
}

/// Returns a stream with each frame type, fragments with control frames between them and a close, and its decoding.
fn mixed_frames_and_expected_messages() -> (Vec<u8>, Vec<OwnedIncoming>) {
    let long = "€".repeat(60);
    let frames = [
        client_frame(FIN | TEXT, b"one"),
        client_frame(FIN | TEXT, b""),
        client_frame(TEXT, b"fr\xe2"),
        client_frame(PING, b"between"),
        client_frame(CONTINUATION, b""),
        client_frame(PONG, b""),
        client_frame(FIN | CONTINUATION, b"\x82\xac."),
        client_frame(FIN | TEXT, long.as_bytes()),
        client_frame(TEXT, b"two"),
        client_frame(FIN | CONTINUATION, b""),
        client_frame(PING, &[b'p'; 125]),
        client_frame(CLOSE, b"\x03\xe8done"),
        client_frame(FIN | TEXT, b"behind the close"),
    ];

    let expected = vec![
        text_message("one"),
        text_message(""),
        OwnedIncoming::Ping(b"between".into()),
        OwnedIncoming::Pong,
        text_message("fr€."),
        text_message(&long),
        text_message("two"),
        OwnedIncoming::Ping(vec![b'p'; 125]),
        OwnedIncoming::Close(Some(1000)),
    ];
    (frames.concat(), expected)
}

#[test]
fn stream_of_every_frame_type_decodes_when_split_at_any_byte() {
    let (stream, expected) = mixed_frames_and_expected_messages();
    assert_eq!(decode_all(&stream), expected);
    for split in 0..stream.len() {
        let (head, tail) = stream.split_at(split);
        assert_eq!(decode_pieces([head, tail]), expected, "split at {split}");
    }
    for size in [1, 2, 3, 7, 64] {
        assert_eq!(decode_pieces(stream.chunks(size)), expected, "pieces of {size}");
    }
}

#[test]
fn every_length_form_decodes_when_its_header_is_split() {
    for len in [0, 1, 125, 126, 65_535, 65_536, 200_000] {
        let message = "a".repeat(len);
        let stream = client_frame(FIN | TEXT, message.as_bytes());
        for split in (0..16.min(stream.len())).chain([stream.len() - 1]) {
            let (head, tail) = stream.split_at(split);
            assert_eq!(decode_pieces([head, tail]), [text_message(&message)], "{len} bytes split at {split}");
        }
    }
}

#[test]
fn invalid_frames_get_the_rfc_close_code() {
    let start = client_frame(TEXT, b"a");
    let cases: [(&str, Vec<Vec<u8>>, u16); 24] = [
        ("5.2 RSV1", vec![client_frame(FIN | 0x40 | TEXT, b"a")], 1002),
        ("5.2 RSV2", vec![client_frame(FIN | 0x20 | TEXT, b"a")], 1002),
        ("5.2 RSV3", vec![client_frame(FIN | 0x10 | TEXT, b"a")], 1002),
        ("5.2 RSV1 on a continuation", vec![start.clone(), client_frame(FIN | 0x40, b"a")], 1002),
        ("5.2 data opcode 3", vec![client_frame(FIN | 0x3, b"a")], 1002),
        ("5.2 control opcode b", vec![client_frame(FIN | 0xb, b"a")], 1002),
        ("5.1 no mask", vec![b"\x81\x01a".to_vec()], 1002),
        ("5.2 length not minimal", vec![b"\x81\xfe\x00\x01".to_vec()], 1002),
        ("5.2 length of 64 bits", vec![b"\x81\xff\xff\xff\xff\xff\xff\xff\xff\xff".to_vec()], 1002),
        ("5.4 continuation of nothing", vec![client_frame(FIN | CONTINUATION, b"a")], 1002),
        ("5.4 continuation after the end", vec![client_frame(FIN | TEXT, b""), client_frame(CONTINUATION, b"")], 1002),
        ("5.4 text inside a text", vec![start.clone(), client_frame(FIN | TEXT, b"a")], 1002),
        ("5.4 binary inside a text", vec![start.clone(), client_frame(BINARY, b"a")], 1002),
        ("5.4 text after an empty fragment", vec![client_frame(TEXT, b""), client_frame(FIN | TEXT, b"a")], 1002),
        ("5.5 fragmented ping", vec![client_frame(0x09, b"a")], 1002),
        ("5.5 ping over 125 bytes", vec![client_frame(PING, &[0; 126])], 1002),
        ("5.5.1 close of one byte", vec![client_frame(CLOSE, b"\x03")], 1002),
        ("7.4 close 999", vec![client_frame(CLOSE, &999_u16.to_be_bytes())], 1002),
        ("5.5.1 close reason", vec![client_frame(CLOSE, b"\x03\xe8\xff\xfe")], 1007),
        ("8.1 text", vec![client_frame(FIN | TEXT, b"\xff")], 1007),
        ("8.1 text in fragments", vec![start.clone(), client_frame(CONTINUATION, b"\xff")], 1007),
        ("7.4.1 binary", vec![client_frame(FIN | BINARY, b"")], 1003),
        ("7.4.1 binary in fragments", vec![client_frame(BINARY, b"a")], 1003),
        ("10.4 too big", vec![client_frame(FIN | TEXT, &vec![b'a'; LIMIT + 1])], 1009),
    ];

    for (section, frames, code) in cases {
        // Input after an error is discarded, and no part of the message is delivered.
        let stream = [frames.concat(), client_frame(FIN | TEXT, b"behind")].concat();
        let came: Vec<_> = decode_all(&stream).into_iter().filter(|owned| *owned != text_message("")).collect();
        assert_eq!(came, [OwnedIncoming::Invalid(code)], "{section}");

        let came: Vec<_> =
            decode_pieces(stream.chunks(3)).into_iter().filter(|owned| *owned != text_message("")).collect();
        assert_eq!(came, [OwnedIncoming::Invalid(code)], "{section} in pieces");
    }
}

#[test]
fn reserved_close_codes_are_answered_as_protocol_errors() {
    assert_eq!(decode_all(b"\x88\x80\0\0\0\0"), [OwnedIncoming::Close(None)]);
    for code in [1005_u16, 1006, 1015, 999, 5000] {
        assert_eq!(decode_all(&client_frame(CLOSE, &code.to_be_bytes())), [OwnedIncoming::Invalid(1002)], "{code}");
    }
    assert_eq!(decode_all(&client_frame(CLOSE, b"\x03")), [OwnedIncoming::Invalid(1002)]);
}

#[test]
fn an_empty_close_is_answered_with_an_empty_one() {
    let mut answer = Vec::new();
    let mut bytes = *b"\x88\x80\0\0\0\0";
    let mut decoder = MessageDecoder::new(LIMIT, LIMIT, 10);
    let (_, Some(Incoming::Close(code))) = decoder.decode(&mut bytes) else { panic!("expected a close frame") };
    frame::encode_close(&mut answer, code, "");
    assert_eq!(answer, b"\x88\x00");
}

#[test]
fn thousands_of_one_byte_fragments_are_stored_as_joined_bytes() {
    let mut decoder = MessageDecoder::new(LIMIT, LIMIT, 200_000);
    let mut all = Vec::new();
    feed_decoder(&mut decoder, &client_frame(TEXT, b"a"), &mut all);
    let one = client_frame(CONTINUATION, b"a");
    for fragment in 0..100_000_usize {
        feed_decoder(&mut decoder, &one, &mut all);
        assert!(decoder.held_bytes() <= (2 * (fragment + 2)).max(64));
    }
    assert_eq!(all, []);
    feed_decoder(&mut decoder, &client_frame(FIN | CONTINUATION, b"z"), &mut all);
    assert_eq!(all, [text_message(&format!("{}z", "a".repeat(100_001)))]);
    assert_eq!(decoder.held_bytes(), 0);
}

#[test]
fn message_is_rejected_only_above_the_fragment_limit() {
    for (fragments, fits) in [(9, true), (10, true), (11, false)] {
        for payload in [&b""[..], b"a"] {
            let mut stream = client_frame(TEXT, payload);
            for _ in 2..fragments {
                stream.extend(client_frame(CONTINUATION, payload));
            }
            stream.extend(client_frame(FIN | CONTINUATION, payload));
            let mut decoder = MessageDecoder::new(LIMIT, LIMIT, 10);
            let mut all = Vec::new();
            feed_decoder(&mut decoder, &stream, &mut all);
            let expected =
                if fits { OwnedIncoming::Text(payload.repeat(fragments)) } else { OwnedIncoming::Invalid(1009) };
            assert_eq!(all, [expected], "{fragments} fragments");
        }
    }
}

#[test]
fn character_split_across_fragments_decodes_despite_pings_between() {
    let message = "€😀";
    let bytes: Vec<u8> = message.bytes().collect();
    let mut stream = client_frame(TEXT, &[]);
    let mut expected = Vec::new();
    for (nth, byte) in bytes.iter().enumerate() {
        stream.extend(client_frame(PING, &[nth as u8]));
        expected.push(OwnedIncoming::Ping(vec![nth as u8]));
        stream.extend(client_frame(if nth + 1 == bytes.len() { FIN } else { CONTINUATION }, &[*byte]));
    }
    expected.push(text_message(message));
    assert_eq!(decode_all(&stream), expected);
    for size in 1..9 {
        assert_eq!(decode_pieces(stream.chunks(size)), expected, "pieces of {size}");
    }
}

#[test]
fn invalid_utf8_is_never_delivered() {
    for bad in [&b"\xed\xa0\x80"[..], b"\xf4\x90\x80\x80", b"\xc0\xaf", b"\xe2\x82"] {
        assert_eq!(decode_all(&client_frame(FIN | TEXT, bad)), [OwnedIncoming::Invalid(1007)], "{bad:02x?}");
        for split in 0..=bad.len() {
            let (one, two) = bad.split_at(split);
            let stream = [client_frame(TEXT, one), client_frame(FIN | CONTINUATION, two)].concat();
            assert_eq!(decode_all(&stream), [OwnedIncoming::Invalid(1007)], "{bad:02x?} in fragments split at {split}");
        }
    }
}

#[test]
fn a_bad_byte_is_reported_before_its_frame_or_message_ends() {
    let mut frame = client_frame(FIN | TEXT, &[b"good \xed\xa0".as_slice(), &[b'a'; 100]].concat());
    frame.truncate(6 + 7);
    assert_eq!(decode_pieces([&frame[..12], &frame[12..]]), [OwnedIncoming::Invalid(1007)]);
    assert_eq!(decode_all(&frame), [OwnedIncoming::Invalid(1007)]);
    assert_eq!(decode_all(&frame[..12]), [], "0xed can still begin a valid character");
}

#[test]
fn oversized_message_is_rejected_at_its_frame_header() {
    let mut decoder = MessageDecoder::new(1_000, 1_000, 10);
    let mut all = Vec::new();
    feed_decoder(&mut decoder, &client_frame(FIN | TEXT, &[b'a'; 1_000]), &mut all);
    feed_decoder(&mut decoder, &client_frame(TEXT, &[b'a'; 600]), &mut all);
    feed_decoder(&mut decoder, &client_frame(PING, &[b'a'; 125]), &mut all);
    feed_decoder(&mut decoder, &client_frame(CONTINUATION, &[b'a'; 400]), &mut all);
    feed_decoder(&mut decoder, &client_frame(CONTINUATION, &[]), &mut all);
    assert_eq!(all.len(), 2);
    assert_eq!(decoder.held_bytes(), 1_000);
    feed_decoder(&mut decoder, &client_frame(FIN | CONTINUATION, b"a")[..2], &mut all);
    assert_eq!(all[2..], [OwnedIncoming::Invalid(1009)]);
    assert_eq!(decoder.held_bytes(), 0);

    let mut huge = b"\x81\xff\x7f\xff\xff\xff\xff\xff\xff\xff".to_vec();
    huge.extend(MASK);
    assert_eq!(decode_all(&huge), [OwnedIncoming::Invalid(1009)]);
}

#[test]
fn unacceptable_frame_fails_before_its_mask_arrives() {
    for (bytes, code) in [
        (&b"\x02"[..], 1003),
        (b"\x82", 1003),
        (b"\x80", 1002),
        (b"\x81\xff\0\0\0\0\0\x10\0\x01", 1009),
        (b"\x01\xff\x7f\xff\xff\xff\xff\xff\xff\xff", 1009),
    ] {
        assert_eq!(decode_all(bytes), [OwnedIncoming::Invalid(code)], "{bytes:02x?}");
        assert_eq!(decode_pieces(bytes.chunks(1)), [OwnedIncoming::Invalid(code)], "{bytes:02x?}");
        assert_eq!(decode_all(&bytes[..bytes.len() - 1]), [], "{bytes:02x?}");
    }
}

#[test]
fn oversized_first_message_is_reported_at_once_and_discarded() {
    let first = |frames: &[Vec<u8>], size: usize, held_max: usize| {
        let mut decoder = MessageDecoder::new(1_000, 300, 10);
        let mut all = Vec::new();
        for piece in frames.concat().chunks(size) {
            feed_decoder(&mut decoder, piece, &mut all);
            assert!(decoder.held_bytes() <= held_max);
        }
        all
    };
    let long = |len| "a".repeat(len);

    for size in [1, 7, 5_000] {
        // A first message at its limit passes, and the general limit applies to the next.
        let fits = [client_frame(FIN | TEXT, long(300).as_bytes()), client_frame(FIN | TEXT, long(1_000).as_bytes())];
        assert_eq!(first(&fits, size, 1_000), [text_message(&long(300)), text_message(&long(1_000))]);

        let too_large = [
            client_frame(TEXT, long(200).as_bytes()),
            client_frame(PING, b""),
            client_frame(CONTINUATION, long(101).as_bytes()),
            client_frame(PING, b"still there"),
            client_frame(FIN | CONTINUATION, b"end"),
            client_frame(FIN | TEXT, b"another"),
            client_frame(CLOSE, b"\x03\xf0"),
        ];
        let expected = [
            OwnedIncoming::Ping(Vec::new()),
            OwnedIncoming::TooLarge,
            OwnedIncoming::Ping(b"still there".into()),
            OwnedIncoming::Close(Some(1008)),
        ];
        assert_eq!(first(&too_large, size, 300), expected, "pieces of {size}");

        let expected = [OwnedIncoming::TooLarge, OwnedIncoming::Close(None)];
        let announced = [client_frame(FIN | TEXT, long(301).as_bytes()), client_frame(CLOSE, b"")];
        assert_eq!(first(&announced, size, 0), expected, "pieces of {size}");

        // Exceeding the general limit is a protocol error.
        assert_eq!(first(&[client_frame(FIN | TEXT, long(1_001).as_bytes())], size, 0), [OwnedIncoming::Invalid(1009)]);
    }

    // The declared length is enough, even before the mask has arrived.
    assert_eq!(first(&[b"\x81\xfe\x01\x2d".to_vec()], 4, 0), [OwnedIncoming::TooLarge]);
}

#[test]
fn declared_length_allocates_no_memory() {
    let mut decoder = MessageDecoder::new(16 << 20, 16 << 20, 10);
    let mut all = Vec::new();
    let mut head = b"\x81\xff\0\0\0\0\x01\0\0\0".to_vec();
    head.extend(MASK);
    feed_decoder(&mut decoder, &head, &mut all);
    assert_eq!(decoder.held_bytes(), 0);
    feed_decoder(&mut decoder, &[MASK[0] ^ b'a'], &mut all);
    assert!(decoder.held_bytes() <= 64);
    assert_eq!(all, []);
}

#[test]
fn unfragmented_message_is_borrowed_from_the_input() {
    let mut bytes = client_frame(FIN | TEXT, b"lent");
    bytes.extend(client_frame(FIN | TEXT, b"next"));
    let place = bytes.as_ptr_range();
    let mut decoder = MessageDecoder::new(LIMIT, LIMIT, 10);
    let (consumed, incoming) = decoder.decode(&mut bytes);
    let Some(Incoming::Text(Payload::Lent(text))) = incoming else { panic!("expected a borrowed message") };
    assert_eq!(text, b"lent");
    assert!(place.contains(&text.as_ptr()));
    assert_eq!(consumed, 10);
    assert!(decoder.partial.is_none());
}

#[test]
fn decoder_holds_no_memory_between_messages() {
    let (stream, _) = mixed_frames_and_expected_messages();
    let mut decoder = MessageDecoder::new(LIMIT, LIMIT, 10);
    let mut all = Vec::new();
    let mut between = 0;
    for byte in stream.chunks(1) {
        let before = all.len();
        feed_decoder(&mut decoder, byte, &mut all);
        if all.len() > before && !matches!(all.last(), Some(OwnedIncoming::Ping(_) | OwnedIncoming::Pong)) {
            assert!(decoder.partial.is_none());
            between += 1;
        }
    }
    assert_eq!(between, 6);
    assert!(size_of::<MessageDecoder>() <= 32, "the decoder must stay small, because every connection has one");
}

#[test]
fn frames_from_a_third_party_client_decode() {
    let mut client = WebSocket::from_raw_socket(MemorySocket::default(), Role::Client, None);
    let long = "ä".repeat(70_000);
    client.send(Message::text("hello")).unwrap();
    client.send(Message::text(long.as_str())).unwrap();
    client.send(Message::Ping("are you there".into())).unwrap();
    client.send(Message::Pong("unasked".into())).unwrap();
    client.close(Some(CloseFrame { code: 4001.into(), reason: Utf8Bytes::from_static("bye") })).unwrap();
    let expected = [
        text_message("hello"),
        text_message(&long),
        OwnedIncoming::Ping(b"are you there".into()),
        OwnedIncoming::Pong,
        OwnedIncoming::Close(Some(4001)),
    ];
    let sent = client.get_ref().sent.clone();
    assert_eq!(decode_all(&sent), expected);
    assert_eq!(decode_pieces(sent.chunks(1_009)), expected);
}

#[test]
fn third_party_client_decodes_our_frames() {
    let long = "ä".repeat(70_000);
    let mut received = Vec::new();
    frame::encode_text(&mut received, b"hello");
    frame::encode_text(&mut received, &[b'a'; 300]);
    frame::encode_text(&mut received, long.as_bytes());
    frame::encode_ping(&mut received, b"1");
    frame::encode_pong(&mut received, b"2");
    frame::encode_close(&mut received, Some(CloseCode::GOING_AWAY), "shutting down");
    let mut client =
        WebSocket::from_raw_socket(MemorySocket { received, ..MemorySocket::default() }, Role::Client, None);
    assert_eq!(client.read().unwrap(), Message::text("hello"));
    assert_eq!(client.read().unwrap(), Message::text("a".repeat(300)));
    assert_eq!(client.read().unwrap(), Message::text(long));
    assert_eq!(client.read().unwrap(), Message::Ping("1".into()));
    assert_eq!(client.read().unwrap(), Message::Pong("2".into()));
    let Message::Close(Some(close)) = client.read().unwrap() else { panic!("expected a close frame") };
    assert_eq!((u16::from(close.code), close.reason.as_str()), (1001, "shutting down"));
}

/// An in-memory socket.
#[derive(Debug, Default)]
struct MemorySocket {
    received: Vec<u8>,
    sent: Vec<u8>,
}

impl Read for MemorySocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = into.len().min(self.received.len());
        into[..len].copy_from_slice(&self.received[..len]);
        self.received.drain(..len);
        Ok(len)
    }
}

impl Write for MemorySocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.sent.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Generates mostly valid frames, often in a valid order.
fn arbitrary_frames() -> impl Strategy<Value = Vec<u8>> {
    let first = prop_oneof![
        6 => Just(FIN | TEXT),
        3 => Just(TEXT),
        3 => Just(BINARY),
        6 => Just(CONTINUATION),
        6 => Just(FIN | CONTINUATION),
        3 => Just(PING),
        2 => Just(PONG),
        1 => Just(CLOSE),
        1 => any::<u8>(),
    ];
    let payload = prop_oneof![
        4 => "[a€😀]{0,30}".prop_map(String::into_bytes),
        2 => Just("€".as_bytes()[..2].to_vec()),
        2 => Just("€".as_bytes()[2..].to_vec()),
        1 => prop::collection::vec(any::<u8>(), 0..10),
        1 => prop::collection::vec(Just(b'x'), 120..300),
    ];
    prop::collection::vec((first, payload).prop_map(|(first, payload)| client_frame(first, &payload)), 0..12)
        .prop_map(|frames| frames.concat())
}

proptest! {
    #[test]
    fn outcome_does_not_depend_on_how_input_is_split(stream in arbitrary_frames(), sizes in prop::collection::vec(1_usize..40, 1..20)) {
        let whole = decode_all(&stream);
        let mut pieces = Vec::new();
        let mut rest = stream.as_slice();
        for size in sizes.iter().cycle() {
            if rest.is_empty() {
                break;
            }
            let (piece, behind) = rest.split_at((*size).min(rest.len()));
            pieces.push(piece);
            rest = behind;
        }
        // Splitting may reveal an error before its frame ends, but never changes the outcome.
        prop_assert_eq!(decode_pieces(pieces), whole);
    }

    #[test]
    fn arbitrary_input_does_not_panic_and_decoded_texts_are_utf8(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        for owned in decode_all(&bytes) {
            if let OwnedIncoming::Text(text) = owned {
                prop_assert!(String::from_utf8(text).is_ok());
            }
        }
    }
}

#[test]
fn reassembled_message_converts_to_a_vec_without_copying() {
    let mut decoder = MessageDecoder::new(LIMIT, LIMIT, 10);
    let mut frame = client_frame(0x81, b"hello");
    let (first, rest) = frame.split_at_mut(8);
    assert!(decoder.decode(first).1.is_none());
    let Some(Incoming::Text(payload)) = decoder.decode(rest).1 else { panic!("expected a complete text message") };
    let place = payload.as_ptr();
    let text = payload.into_vec();
    assert_eq!((text.as_slice(), text.as_ptr()), (b"hello".as_slice(), place));
}

#[test]
fn decoder_does_not_stay_paused_after_a_compressed_message_is_too_big() {
    use crate::wire::deflate::{deflate, new_compressor};

    let limit = PAUSE_WORK as usize;
    let mut deflated = Vec::new();
    deflate(Some(&mut new_compressor()), &vec![b' '; 2 * limit], &mut deflated);
    let mut decoder = MessageDecoder::new(limit, limit, 1);
    decoder.allow_compressed_messages();
    let mut all = Vec::new();
    feed_decoder(&mut decoder, &client_frame(FIN | 0x40 | TEXT, &deflated), &mut all);
    assert_eq!(all, [OwnedIncoming::Invalid(1009)]);
    assert!(!decoder.is_inflation_paused());
}
