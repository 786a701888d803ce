//! The WebSocket decoder for clients: the upgrade response, then frames, whose headers `tungstenite` parses.
//!
//! It interprets the activity relay's protocol messages, unless it was created with [`WebSocketDecoder::without_subscriptions`].

use std::io::Cursor;

use memchr::memmem;
use tungstenite::handshake::derive_accept_key;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::http::HeadReader;
use super::inflate::MessageInflater;
use super::{MESSAGE_BYTES_MAX, MessageHandler, PartialMessage, ProtocolError, ServerMessage, closing_reason, excerpt};

/// The masking key. A fixed key is safe without a proxy in front of the server under test.
const MASK: [u8; 4] = [0x5a, 0xc3, 0x17, 0x9e];

/// Longest payload of a control frame (RFC 6455 §5.5).
const CONTROL_BYTES_MAX: usize = 125;

#[derive(Debug)]
pub(crate) struct WebSocketDecoder {
    /// The expected `Sec-WebSocket-Accept`; `None` after the upgrade.
    accept: Option<String>,
    head: HeadReader,
    /// Messages to send after the upgrade.
    greeting: Vec<String>,
    /// The number of `subscribed` replies still expected. `None` passes every message on as an event.
    awaited: Option<usize>,
    pending: PartialMessage,
    /// Set if the server accepted permessage-deflate.
    inflater: Option<Box<MessageInflater>>,
}

impl WebSocketDecoder {
    /// Creates a decoder for an upgrade request with this `key`. It sends `greeting` after the upgrade, and reports
    /// `ServerMessage::Open` after `awaited` `subscribed` replies and for each `pong`.
    pub(crate) fn new(key: &str, greeting: Vec<String>, awaited: usize) -> Self {
        Self { awaited: Some(awaited), ..Self::without_subscriptions(key, greeting) }
    }

    /// Creates a decoder that reports `ServerMessage::Open` after the upgrade, and every text message as an event.
    pub(crate) fn without_subscriptions(key: &str, greeting: Vec<String>) -> Self {
        let accept = Some(derive_accept_key(key.as_bytes()));
        Self {
            accept,
            head: HeadReader::default(),
            greeting,
            awaited: None,
            pending: PartialMessage::default(),
            inflater: None,
        }
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.inflater.is_some()
    }

    pub(crate) fn feed(
        &mut self,
        input: &[u8],
        reply: &mut Vec<u8>,
        on: MessageHandler<'_>,
    ) -> Result<(), ProtocolError> {
        let mut rest = input;
        if let Some(accept) = &self.accept {
            let Some((head, after)) = self.head.feed(input)? else { return Ok(()) };
            if head.status != 101 {
                on(ServerMessage::Refused(head.status, excerpt(after)));
                return Ok(());
            }
            if head.header("sec-websocket-accept") != Some(accept) {
                return Err(ProtocolError::new("the response has a wrong Sec-WebSocket-Accept header"));
            }

            self.accept = None;
            self.inflater =
                head.header("sec-websocket-extensions").and_then(MessageInflater::from_extensions_header).map(Box::new);
            rest = after;

            for text in self.greeting.drain(..) {
                push_masked_text_frame(reply, text.as_bytes());
            }
            if self.awaited.unwrap_or(0) == 0 {
                on(ServerMessage::Open);
            }
        }

        let awaited = &mut self.awaited;
        self.pending.feed(rest, |bytes| decode_frames(bytes, self.inflater.as_deref_mut(), awaited, reply, on))
    }

    pub(super) fn is_mid_message(&self) -> bool {
        self.accept.is_some() || !self.pending.is_empty()
    }
}

/// Handles the complete frames at the start of `input`. Returns their length in bytes.
fn decode_frames(
    input: &[u8],
    mut inflater: Option<&mut MessageInflater>,
    awaited: &mut Option<usize>,
    reply: &mut Vec<u8>,
    on: MessageHandler<'_>,
) -> Result<usize, ProtocolError> {
    let mut used = 0;
    loop {
        let rest = input.get(used..).unwrap_or_default();
        let mut cursor = Cursor::new(rest);
        let parsed = FrameHeader::parse(&mut cursor).map_err(|error| ProtocolError::new(error.to_string()))?;
        let Some((header, bytes)) = parsed else { return Ok(used) };
        let bytes = usize::try_from(bytes)
            .ok()
            .filter(|&bytes| bytes <= MESSAGE_BYTES_MAX)
            .ok_or_else(|| ProtocolError::too_large("a WebSocket frame", MESSAGE_BYTES_MAX))?;
        let start = usize::try_from(cursor.position()).unwrap_or(usize::MAX);
        let Some(payload) = rest.get(start..start.saturating_add(bytes)) else { return Ok(used) };

        if header.mask.is_some() || !header.is_final {
            return Err(ProtocolError::new("received a masked or fragmented WebSocket frame"));
        }
        let payload = match (&mut inflater, header.rsv1, header.rsv2 || header.rsv3) {
            (_, false, false) => payload,
            (Some(inflater), true, false) if matches!(header.opcode, OpCode::Data(_)) => inflater.inflate(payload)?,
            _ => return Err(ProtocolError::new("a WebSocket frame has reserved bits set")),
        };
        if matches!(header.opcode, OpCode::Control(_)) && bytes > CONTROL_BYTES_MAX {
            return Err(ProtocolError::too_large("a WebSocket control frame", CONTROL_BYTES_MAX));
        }

        match header.opcode {
            OpCode::Data(Data::Text) => match awaited {
                Some(awaited) => on_text_message(payload, awaited, on)?,
                None => on(ServerMessage::Event(payload, None)),
            },
            OpCode::Control(Control::Ping) => push_frame(reply, OpCode::Control(Control::Pong), payload),
            OpCode::Control(Control::Pong) => {}
            OpCode::Control(Control::Close) => {
                on(ServerMessage::Closing(&excerpt(payload.get(2..).unwrap_or_default())));
                push_frame(reply, OpCode::Control(Control::Close), payload.get(..2).unwrap_or_default());
            }
            other => return Err(ProtocolError::new(format!("received an unexpected {other} frame"))),
        }
        used += start + bytes;
    }
}

/// Returns whether a message is an event. A trace's events may have their attributes in any order, but an event's
/// type contains a dot and a protocol frame's does not.
fn is_event(text: &[u8]) -> bool {
    let has_dot = |rest: &[u8]| rest.iter().take_while(|&&byte| byte != b'"').any(|&byte| byte == b'.');
    text.starts_with(b"{\"aep\":")
        || (text.strip_prefix(b"{\"type\":\"").is_none_or(has_dot)
            && memmem::find(text, b"\"seq\"").is_some()
            && memmem::find(text, b"\"aep\"").is_some())
}

/// Handles an event or a protocol frame.
fn on_text_message(text: &[u8], awaited: &mut usize, on: MessageHandler<'_>) -> Result<(), ProtocolError> {
    if is_event(text) {
        on(ServerMessage::Event(text, None));
        return Ok(());
    }

    // This frame follows every burst of events, so it is worth recognizing without a JSON parser.
    let cursor = text.strip_prefix(br#"{"type":"cursor","cursor":""#).and_then(|rest| rest.strip_suffix(b"\"}"));
    if let Some(cursor) = cursor.filter(|cursor| !cursor.contains(&b'"')) {
        on(ServerMessage::Cursor(cursor));
        return Ok(());
    }

    let unrecognized = || ProtocolError::new(format!("received an unrecognized WebSocket message: {}", excerpt(text)));
    let frame: serde_json::Value = serde_json::from_slice(text).map_err(|_| unrecognized())?;
    match frame["type"].as_str().unwrap_or_default() {
        // The reference relay sends `ping` as a heartbeat and needs no reply.
        "hello" | "ping" => {}
        "subscribed" if *awaited > 0 => {
            *awaited -= 1;
            if *awaited == 0 {
                on(ServerMessage::Open);
            }
        }
        // A publisher sends a ping after its hello and after every batch, so a pong confirms those.
        "pong" => on(ServerMessage::Open),
        "dropped" => on(ServerMessage::Dropped(frame["count"].as_u64().ok_or_else(unrecognized)?)),
        "cursor" => {
            on(ServerMessage::Cursor(frame["cursor"].as_str().ok_or_else(unrecognized)?.as_bytes()));
            if frame["live"] == true {
                on(ServerMessage::Live);
            }
        }
        "gap" => on(ServerMessage::Gap),
        "replay-exhausted" => {
            on(ServerMessage::Exhausted(frame["session"].as_str().zip(frame["earliest"]["seq"].as_u64())))
        }
        "closing" => on(ServerMessage::Closing(closing_reason(&frame).as_deref().unwrap_or("closing"))),
        "error" => on(ServerMessage::Refused(0, excerpt(text))),
        _ => return Err(unrecognized()),
    }
    Ok(())
}

/// Appends a masked text frame.
pub(crate) fn push_masked_text_frame(out: &mut Vec<u8>, text: &[u8]) {
    push_frame(out, OpCode::Data(Data::Text), text);
}

/// Appends a close frame without a status code.
pub(crate) fn push_close_frame(out: &mut Vec<u8>) {
    push_frame(out, OpCode::Control(Control::Close), b"");
}

fn push_frame(out: &mut Vec<u8>, opcode: OpCode, payload: &[u8]) {
    let header = FrameHeader { opcode, mask: Some(MASK), ..FrameHeader::default() };
    // Writing into a vector does not fail.
    let written = header.format(payload.len() as u64, out);
    debug_assert!(written.is_ok());
    out.extend(payload.iter().zip(MASK.iter().cycle()).map(|(byte, mask)| byte ^ mask));
}

#[cfg(test)]
mod tests {
    use super::super::Decoder;
    use super::super::testing::{assert_decodes_at_any_split, decode_in_pieces};
    use super::*;

    const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
    const UPGRADE: &str = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                           Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";

    fn websocket_decoder() -> Decoder {
        Decoder::WebSocket(WebSocketDecoder::new(KEY, vec!["hi".into()], 1))
    }

    fn upgrade_response_with_text_frames(texts: &[&str]) -> Vec<u8> {
        let mut input = UPGRADE.as_bytes().to_vec();
        for text in texts {
            input.extend_from_slice(&[0x81, u8::try_from(text.len()).unwrap()]);
            input.extend_from_slice(text.as_bytes());
        }
        input
    }

    #[test]
    fn events_and_frames_decode_at_any_split() {
        let input = upgrade_response_with_text_frames(&[
            r#"{"type":"hello"}"#,
            r#"{"type":"subscribed","id":"0"}"#,
            r#"{"aep":"0.1","n":1}"#,
            r#"{"type":"dropped","count":3}"#,
            r#"{"type":"closing","reason":"slow-consumer"}"#,
        ]);
        assert_decodes_at_any_split(
            websocket_decoder,
            &input,
            &["open", r#"event {"aep":"0.1","n":1}"#, "shed 3", "goodbye slow-consumer"],
        );
    }

    #[test]
    fn the_greeting_and_pongs_are_sent_masked() {
        let mut input = upgrade_response_with_text_frames(&[]);
        input.extend_from_slice(&[0x89, 1, b'x']);
        let reply = decode_in_pieces(websocket_decoder(), &input, 1000).1;
        let mut expected = vec![0x81, 0x82];
        expected.extend_from_slice(&MASK);
        expected.extend_from_slice(&[b'h' ^ MASK[0], b'i' ^ MASK[1]]);
        expected.extend_from_slice(&[0x8a, 0x81]);
        expected.extend_from_slice(&MASK);
        expected.push(b'x' ^ MASK[0]);
        assert_eq!(reply, expected);
    }

    #[test]
    fn rejected_upgrades_and_invalid_responses_are_reported() {
        assert_eq!(decode_in_pieces(websocket_decoder(), b"HTTP/1.1 503 Busy\r\n\r\n", 100).0, ["refused 503 "]);
        let wrong = UPGRADE.replace("s3pP", "xxxx");
        assert!(decode_in_pieces(websocket_decoder(), wrong.as_bytes(), 1000).2.is_err());
        let mut fragmented = upgrade_response_with_text_frames(&[]);
        fragmented.extend_from_slice(&[0x01, 1, b'x']);
        assert!(decode_in_pieces(websocket_decoder(), &fragmented, 1000).2.is_err());
        for text in ["", "x", r#"{"type":"droppee","count":1}"#, r#"{"type":"dropped","cnt":1}"#, r#"{"bep":"0.1"}"#] {
            assert!(
                decode_in_pieces(websocket_decoder(), &upgrade_response_with_text_frames(&[text]), 1000).2.is_err(),
                "{text}"
            );
        }
    }
}
