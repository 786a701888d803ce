//! The Server-Sent Events decoder.
//!
//! A relay's stream is checked strictly: a repeated or unknown field, or an unknown comment, is an error. For other
//! servers, unknown fields and comments are ignored, as the standard requires.

use memchr::{memchr, memmem};

use super::http::{BodyDecoder, HeadReader, ResponseHead};
use super::inflate::GzipBody;
use super::{
    MESSAGE_BYTES_MAX, MessageHandler, ProtocolError, ServerMessage, SseLabels, closing_reason, excerpt,
    with_owning_cell,
};

/// A session whose gap notice stands in for `: open`, which the reference relay does not send.
pub(crate) const MARKER_SESSION: &str = "aep-load-marker";

#[derive(Debug)]
pub(crate) struct SseDecoder {
    state: State,
    gzip: Option<Box<GzipBody>>,
    messages: MessageSplitter,
}

#[derive(Debug)]
enum State {
    Head(HeadReader),
    Body(BodyDecoder),
    /// An error response: its status, its body's framing and the text so far.
    Refusal(u16, BodyDecoder, Vec<u8>),
}

impl SseDecoder {
    /// Creates a decoder. A relay's stream opens with the comment `open`, and another server's with its headers.
    pub(crate) fn new(dialect: SseDialect) -> Self {
        let messages = MessageSplitter { dialect, pending: Vec::new(), joined: Vec::new() };
        Self { state: State::Head(HeadReader::default()), gzip: None, messages }
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.gzip.is_some()
    }

    pub(super) fn is_mid_message(&self) -> bool {
        match &self.state {
            State::Head(_) | State::Refusal(..) => true,
            State::Body(body) => body.is_mid_message() || self.messages.is_mid_message(),
        }
    }

    pub(crate) fn feed(&mut self, input: &[u8], on: MessageHandler<'_>) -> Result<(), ProtocolError> {
        let mut rest = input;
        if let State::Head(reader) = &mut self.state {
            let Some((head, after)) = reader.feed(input)? else { return Ok(()) };
            rest = after;
            self.state = self.on_response_head(&head, on)?;
        }

        match &mut self.state {
            State::Head(_) => {}
            State::Body(body) => {
                while !rest.is_empty() && !body.is_done() {
                    let piece = body.next_content(&mut rest)?;
                    match &mut self.gzip {
                        Some(gzip) => gzip.feed(piece, &mut |text| self.messages.feed(text, on))?,
                        None => self.messages.feed(piece, on)?,
                    }
                }
            }
            State::Refusal(status, body, text) => {
                while !rest.is_empty() && !body.is_done() {
                    let piece = body.next_content(&mut rest)?;
                    if text.len() < 1024 {
                        text.extend_from_slice(piece);
                    }
                }
                if body.is_done() {
                    on(ServerMessage::Refused(*status, excerpt(text)));
                }
            }
        }
        Ok(())
    }

    fn on_response_head(&mut self, head: &ResponseHead, on: MessageHandler<'_>) -> Result<State, ProtocolError> {
        let body = head.body_decoder()?;
        if head.status != 200 {
            if body.is_done() {
                on(ServerMessage::Refused(head.status, String::new()));
            }
            return Ok(State::Refusal(head.status, body, Vec::new()));
        }
        if !head.header("content-type").is_some_and(|kind| kind.starts_with("text/event-stream")) {
            return Err(ProtocolError::new("the response is not an SSE stream"));
        }
        self.gzip = (head.header("content-encoding") == Some("gzip")).then(|| Box::new(GzipBody::new()));
        if self.messages.dialect == SseDialect::Any {
            on(ServerMessage::Open);
        }
        Ok(State::Body(body))
    }
}

/// The variant of SSE that the server sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SseDialect {
    /// The activity relay.
    Relay,
    /// The activity relay with cursors: events have no name, and notices are named messages.
    Cursors,
    /// The session transport: events outside the session log have no `id:`, and an `id:` may come alone.
    Sessions,
    /// Any other server.
    Any,
}

/// The fields of one SSE message.
#[derive(Debug, Default)]
struct Fields<'a> {
    data: Option<&'a [u8]>,
    id: Option<&'a [u8]>,
    name: Option<&'a [u8]>,
}

/// Splits a response body into SSE messages.
#[derive(Debug)]
struct MessageSplitter {
    dialect: SseDialect,
    /// An incomplete message.
    pending: Vec<u8>,
    /// Multi-line data, joined.
    joined: Vec<u8>,
}

impl MessageSplitter {
    /// Returns whether a message has begun. In a stream with cursors, no blank line follows a heartbeat.
    fn is_mid_message(&self) -> bool {
        const HEARTBEAT: &[u8] = b": ping\n";
        self.pending.chunks(HEARTBEAT.len()).any(|line| self.dialect != SseDialect::Cursors || line != HEARTBEAT)
    }

    fn feed(&mut self, piece: &[u8], on: MessageHandler<'_>) -> Result<(), ProtocolError> {
        let mut rest = piece;
        if !self.pending.is_empty() {
            // The terminator may start in the last buffered byte, but not earlier.
            let boundary = self.pending.len() - 1;
            self.pending.extend_from_slice(piece);
            let Some(end) = self.pending.get(boundary..).and_then(|tail| memmem::find(tail, b"\n\n")) else {
                return self.check_message_size_limit();
            };

            let message_bytes = boundary + end + 2;
            let mut pending = std::mem::take(&mut self.pending);
            self.on_message(pending.get(..message_bytes).unwrap_or_default(), on)?;
            let after = piece.len() - (pending.len() - message_bytes);
            rest = piece.get(after..).unwrap_or_default();
            pending.clear();
            self.pending = pending;
        }

        while let Some(end) = memmem::find(rest, b"\n\n") {
            let (message, after) = rest.split_at(end + 2);
            self.on_message(message, on)?;
            rest = after;
        }

        self.pending.extend_from_slice(rest);
        self.check_message_size_limit()
    }

    fn check_message_size_limit(&self) -> Result<(), ProtocolError> {
        if self.pending.len() > MESSAGE_BYTES_MAX {
            return Err(ProtocolError::too_large("an SSE message", MESSAGE_BYTES_MAX));
        }
        Ok(())
    }

    /// Handles one message, its blank line included.
    fn on_message(&mut self, message: &[u8], on: MessageHandler<'_>) -> Result<(), ProtocolError> {
        let unrecognized = || ProtocolError::new(format!("received an unrecognized SSE message: {}", excerpt(message)));
        let mut fields = Fields::default();
        let mut is_comment = false;
        let mut has_retry = false;
        let is_relay = self.dialect != SseDialect::Any;
        self.joined.clear();

        let mut rest = message.get(..message.len() - 1).unwrap_or_default();
        while let Some(end) = memchr(b'\n', rest) {
            let (line, after) = rest.split_at(end);
            rest = after.get(1..).unwrap_or_default();
            let (field, value) = line.split_at(memchr(b':', line).map_or(line.len(), |colon| colon + 1));
            let value = match value.strip_prefix(b" ") {
                Some(value) => value,
                None if is_relay => return Err(unrecognized()),
                None => value,
            };

            let first = match field {
                b"data:" => fields.data.replace(value),
                b"id:" => fields.id.replace(value),
                b"event:" => fields.name.replace(value),
                b":" => {
                    is_comment = true;
                    let is_known = on_comment(self.dialect, value, on);
                    if is_relay && !is_known {
                        return Err(unrecognized());
                    }
                    None
                }
                b"retry:" if is_relay => {
                    has_retry = true;
                    None
                }
                _ if is_relay => return Err(unrecognized()),
                _ => None,
            };

            if let Some(first) = first {
                if is_relay {
                    return Err(unrecognized());
                }
                if field == b"data:" {
                    if self.joined.is_empty() {
                        self.joined.extend_from_slice(first);
                    }
                    self.joined.push(b'\n');
                    self.joined.extend_from_slice(value);
                }
            }
        }

        if !is_relay {
            match fields.data {
                Some(line) if self.joined.is_empty() => on(ServerMessage::Event(line, None)),
                Some(_) => on(ServerMessage::Event(&self.joined, None)),
                None => {}
            }
            return Ok(());
        }

        if has_retry && matches!(fields, Fields { data: None, id: None, name: None }) {
            return Ok(());
        }
        if self.dialect == SseDialect::Cursors {
            return on_cursor_message(&fields, is_comment, on).ok_or_else(unrecognized);
        }

        match (fields.data, fields.id, fields.name) {
            (Some(data), Some(id), Some(name)) if !is_comment => {
                on(ServerMessage::Event(data, Some(SseLabels { id, name })))
            }
            (Some(data), None, Some(name)) if !is_comment && self.dialect == SseDialect::Sessions => {
                on(ServerMessage::Event(data, Some(SseLabels { id: b"", name })));
            }
            (None, None, None) if is_comment => {}
            (None, Some(_), None) if !is_comment && self.dialect == SseDialect::Sessions => {}
            _ => return Err(unrecognized()),
        }
        Ok(())
    }
}

/// Handles a message of a stream with cursors. Returns `None` if the protocol has no such message.
fn on_cursor_message(fields: &Fields<'_>, is_comment: bool, on: MessageHandler<'_>) -> Option<()> {
    let mut is_live = false;
    match (fields.name, fields.data) {
        (None, Some(event)) => on(ServerMessage::Event(event, None)),
        (None, None) if is_comment && fields.id.is_none() => {}
        (Some(name), Some(data)) => {
            let notice: serde_json::Value = serde_json::from_slice(data).ok()?;
            match name {
                b"cursor" if notice["cursor"].as_str()?.as_bytes() == fields.id? => is_live = notice["live"] == true,
                b"gap" => on(ServerMessage::Gap),
                b"dropped" => on(ServerMessage::Dropped(notice["count"].as_u64()?)),
                b"closing" => on(ServerMessage::Closing(&closing_reason(&notice)?)),
                _ => return None,
            }
        }
        _ => return None,
    }
    if let Some(cursor) = fields.id {
        on(ServerMessage::Cursor(cursor));
    }
    if is_live {
        on(ServerMessage::Live);
    }
    Some(())
}

/// Handles a comment. Returns whether the protocol defines it.
fn on_comment(dialect: SseDialect, comment: &[u8], on: MessageHandler<'_>) -> bool {
    let comment = std::str::from_utf8(comment).unwrap_or_default();
    let is_session = dialect == SseDialect::Sessions;
    match comment.split_once(' ').unwrap_or((comment, "")) {
        ("open", "") => on(ServerMessage::Open),
        ("heartbeat", "") if is_session => {}
        ("ping" | "replay-complete" | "dropped", _) if is_session => return false,
        ("dropped", count) if count.bytes().all(|byte| byte.is_ascii_digit()) => match count.parse() {
            Ok(count) => on(ServerMessage::Dropped(count)),
            Err(_) => return false,
        },
        ("replay-exhausted", gap) if gap.starts_with(MARKER_SESSION) => on(ServerMessage::Open),
        ("replay-exhausted", gap) => on(ServerMessage::Exhausted(parse_session_and_seq(gap))),
        (reason @ ("shutting-down" | "busy"), "") => on(ServerMessage::Closing(reason)),
        (reason @ "wrong-cell", cell) => on(ServerMessage::Closing(&with_owning_cell(reason, cell))),
        ("ping" | "replay-complete", "") => {}
        _ => return false,
    }
    true
}

/// Parses `SESSION EPOCH:SEQ`.
fn parse_session_and_seq(text: &str) -> Option<(&str, u64)> {
    let (session, position) = text.rsplit_once(' ')?;
    Some((session, position.split_once(':')?.1.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::super::Decoder;
    use super::super::testing::{assert_decodes_at_any_split, decode_in_pieces};
    use super::*;

    fn relay_decoder() -> Decoder {
        Decoder::EventStream(SseDecoder::new(SseDialect::Relay))
    }

    fn any_dialect_decoder() -> Decoder {
        Decoder::EventStream(SseDecoder::new(SseDialect::Any))
    }

    const HEAD: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n";

    /// Builds a response with one chunk per text.
    fn chunked_response(texts: &[&str]) -> Vec<u8> {
        let body: String = texts.iter().map(|text| format!("{:x}\r\n{text}\r\n", text.len())).collect();
        format!("{HEAD}{body}").into_bytes()
    }

    #[test]
    fn events_and_comments_decode_at_any_split() {
        let input = chunked_response(&[
            ": open\n\n",
            "id: s:0:1\nevent: tool.output\ndata: {\"a\":1}\n\n",
            ": ping\n\n: dropped 12\n\nid: s:0:2\nevent: a.b\ndata: {}\n\n",
            ": replay-exhausted s 0:3\n\n: replay-complete\n\n",
            "retry: 700\n\nretry: 700\n: shutting-down\n\n",
        ]);
        let expected = [
            "open",
            "event {\"a\":1} of s:0:1 tool.output",
            "shed 12",
            "event {} of s:0:2 a.b",
            "exhausted",
            "goodbye shutting-down",
        ];
        assert_decodes_at_any_split(relay_decoder, &input, &expected);
    }

    #[test]
    fn relay_streams_reject_nonconforming_messages() {
        for message in [
            "\n\n",
            "x\n\n",
            "data: {}\n\n",
            "id: s:0:1\ndata: {}\n\n",
            "id: s:0:1\nevent: a.b\n\n",
            "id: s:0:1\nevenu: a.b\ndata: {}\n\n",
            "id: s:0:1\nevent:a.b\ndata: {}\n\n",
            "id: s:0:1\nevent: a.b\ndata: {}\ndata: {}\n\n",
            "id: s:0:1\nevent: a.b\n: ping\ndata: {}\n\n",
            ": pinh\n\n",
            ":ping\n\n",
            ": dropped\n\n",
            ": dropped +1\n\n",
            ": open 1\n\n",
        ] {
            let (all, _, result) = decode_in_pieces(relay_decoder(), &chunked_response(&[message]), 1000);
            assert!(result.is_err(), "{message:?}: {all:?}");
        }
    }

    #[test]
    fn session_streams_allow_events_without_id_and_ids_without_data() {
        let stream = || Decoder::EventStream(SseDecoder::new(SseDialect::Sessions));
        let input = chunked_response(&[
            ": open\n\nid: a\n\nevent: session.ready\ndata: {}\n\n",
            "id: b\nevent: task.output\ndata: {}\n\n: heartbeat\n\n",
        ]);
        assert_decodes_at_any_split(
            stream,
            &input,
            &["open", "event {} of  session.ready", "event {} of b task.output"],
        );
        for message in [": ping\n\n", ": dropped 1\n\n", "data: {}\n\n", "event: a.b\n\n", "id: a\nevent: a.b\n\n"] {
            assert!(decode_in_pieces(stream(), &chunked_response(&[message]), 1000).2.is_err(), "{message:?}");
        }
    }

    #[test]
    fn cursor_streams_decode_each_cursor_after_its_event_and_notices_by_name() {
        let stream = || Decoder::EventStream(SseDecoder::new(SseDialect::Cursors));
        let input = chunked_response(&[
            ": open\n\nid: A\nevent: cursor\ndata: {\"cursor\":\"A\"}\n\nevent: gap\ndata: {}\n\ndata: 1\n\n",
            "id: B\nevent: cursor\ndata: {\"cursor\":\"B\",\"live\":true}\n\n: ping\n: ping\nid: C\ndata: 2\n\n",
            "event: dropped\ndata: {\"count\":3}\n\nretry: 10\nevent: closing\ndata: {\"reason\":\"busy\"}\n\n",
        ]);
        let expected =
            ["open", "cursor A", "gap", "event 1", "cursor B", "live", "event 2", "cursor C", "shed 3", "goodbye busy"];
        assert_decodes_at_any_split(stream, &input, &expected);
        for message in
            ["id: s:0:1\nevent: a.b\ndata: {}\n\n", "id: A\n\n", "id: A\nevent: cursor\ndata: {\"cursor\":\"B\"}\n\n"]
        {
            assert!(decode_in_pieces(stream(), &chunked_response(&[message]), 1000).2.is_err(), "{message:?}");
        }

        let mut idle = SseDecoder::new(SseDialect::Cursors);
        idle.messages.feed(b": open\n\n: ping\n: ping\n", &mut |_| {}).unwrap();
        assert!(!idle.messages.is_mid_message());
    }

    #[test]
    fn messages_across_chunks_and_data_of_several_lines_are_joined() {
        let input =
            chunked_response(&["id: 7\ndata: on", "e\ndata: two\n", "\ndata:three\n\nda", "ta: four\n", "\n: hi\n\n"]);
        assert_decodes_at_any_split(
            any_dialect_decoder,
            &input,
            &["open", "event one\ntwo", "event three", "event four"],
        );
    }

    #[test]
    fn partial_messages_are_detected() {
        let input = chunked_response(&[": open\n\n", ": ping\n\n"]);
        let mut decoder = relay_decoder();
        let mut within = Vec::new();
        for byte in &input {
            decoder.feed(&[*byte], &mut Vec::new(), &mut |_| {}).unwrap();
            within.push(decoder.is_mid_message());
        }
        let ends = within.iter().filter(|within| !**within).count();
        assert_eq!((ends, within.last()), (3, Some(&false)), "behind the head and behind each chunk");
    }

    #[test]
    fn error_response_reports_its_status_and_body() {
        let input = b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 24\r\n\r\n{\"error\":\"unauthorized\"}";
        assert_decodes_at_any_split(relay_decoder, input, &["refused 401 {\"error\":\"unauthorized\"}"]);
    }

    #[test]
    fn wrong_content_type_is_an_error() {
        let (_, _, result) =
            decode_in_pieces(relay_decoder(), b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n<html>", 1000);
        assert!(result.is_err());
    }
}
