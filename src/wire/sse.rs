//! Encodes server-sent events (WHATWG HTML §9.2).
//!
//! Lines end in LF, and a space follows each colon. An event has one `data` line. Every event and comment ends with a
//! blank line, and is framed separately by [`StreamFraming`].
//!
//! Invariants: no input can start a new line, and every id sent can be returned unchanged in `Last-Event-ID`. An id
//! that would break either rule is omitted. CR and LF are removed from other text.

use memchr::{memchr2, memchr2_iter};

use super::digits::{decimal_len, push_decimal};
use super::http1::StreamFraming;

/// The `Content-Type` of a stream. SSE is always UTF-8, but some clients, such as Python's `requests`, decode a `text/`
/// response without a charset as ISO-8859-1.
pub(crate) const CONTENT_TYPE: &str = "text/event-stream; charset=utf-8";

/// An SSE event id, written as `text:number:number…`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventId<'a> {
    /// The text before the numbers.
    pub text: &'a str,
    /// The numbers, which may be empty.
    pub numbers: &'a [u64],
}

impl EventId<'_> {
    /// Returns whether a client can return the id unchanged in `Last-Event-ID`.
    ///
    /// CR or LF would end the line, and NUL makes clients ignore it. Other control characters are invalid in a header
    /// (RFC 9110 §5.5), which permanently fails an `EventSource`. Leading and trailing whitespace is trimmed, and an
    /// empty id means no id.
    fn is_valid_as_last_event_id(&self) -> bool {
        let is_forbidden = |b: u8| (b < b' ' && b != b'\t') || b == 0x7f;
        // Avoid short-circuiting, so that the compiler can vectorize the check.
        !self.text.bytes().fold(false, |found, b| found | is_forbidden(b))
            && !self.text.starts_with([' ', '\t'])
            && (!self.numbers.is_empty() || !(self.text.is_empty() || self.text.ends_with([' ', '\t'])))
    }

    /// Returns the length of the `id:` line in bytes.
    fn id_line_len(&self) -> usize {
        let numbers = self.numbers.iter().map(|number| 1 + decimal_len(*number));
        "id: \n".len() + self.text.len() + numbers.sum::<usize>()
    }

    fn append_id_line(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"id: ");
        out.extend_from_slice(self.text.as_bytes());
        for number in self.numbers {
            out.push(b':');
            push_decimal(out, *number);
        }
        out.push(b'\n');
    }
}

/// Appends one event. Omits `id` if it is empty, begins or ends with whitespace, or contains a control character other
/// than a tab.
pub fn encode_event(out: &mut Vec<u8>, framing: StreamFraming, id: Option<EventId<'_>>, kind: &str, data: &[u8]) {
    let id = id.filter(EventId::is_valid_as_last_event_id);
    let id_bytes = id.map_or(0, |id| id.id_line_len());
    let kind_bytes = len_without_line_breaks(kind.as_bytes());
    let data_bytes = len_without_line_breaks(data);
    let content_bytes = id_bytes + "event: \ndata: \n\n".len() + kind_bytes + data_bytes;
    framing.encode_prefix(out, content_bytes);
    let start = out.len();
    if let Some(id) = id {
        id.append_id_line(out);
    }
    out.extend_from_slice(b"event: ");
    append_stripping_line_breaks_if_any(out, kind.as_bytes(), kind_bytes);
    out.extend_from_slice(b"\ndata: ");
    append_stripping_line_breaks_if_any(out, data, data_bytes);
    out.extend_from_slice(b"\n\n");
    debug_assert_eq!(out.len() - start, content_bytes);
    framing.encode_suffix(out, content_bytes);
}

/// Appends one event without HTTP framing. `write` appends the data in place, and must not write CR or LF.
pub(crate) fn write_event(out: &mut Vec<u8>, id: Option<EventId<'_>>, kind: &str, write: impl FnOnce(&mut Vec<u8>)) {
    if let Some(id) = id.filter(EventId::is_valid_as_last_event_id) {
        id.append_id_line(out);
    }
    out.extend_from_slice(b"event: ");
    push_without_line_breaks(out, kind.as_bytes());
    out.extend_from_slice(b"\ndata: ");
    let start = out.len();
    write(out);
    debug_assert!(
        out.get(start..).is_some_and(|data| memchr2(b'\r', b'\n', data).is_none()),
        "SSE data must not contain a line break"
    );
    out.extend_from_slice(b"\n\n");
}

/// Appends a message with only an id, which updates the client's last event id without dispatching an event (WHATWG
/// HTML §9.2.6). Returns false and appends nothing for an id that [`encode_event`] would omit.
pub(crate) fn encode_id(out: &mut Vec<u8>, framing: StreamFraming, id: EventId<'_>) -> bool {
    if !id.is_valid_as_last_event_id() {
        return false;
    }
    let content_bytes = id.id_line_len() + 1;
    framing.encode_prefix(out, content_bytes);
    id.append_id_line(out);
    out.push(b'\n');
    framing.encode_suffix(out, content_bytes);
    true
}

/// Appends one comment.
pub(crate) fn encode_comment(out: &mut Vec<u8>, framing: StreamFraming, text: &[u8]) {
    let content_bytes = ": \n\n".len() + len_without_line_breaks(text);
    framing.encode_prefix(out, content_bytes);
    out.extend_from_slice(b": ");
    push_without_line_breaks(out, text);
    out.extend_from_slice(b"\n\n");
    framing.encode_suffix(out, content_bytes);
}

/// Returns the number of bytes that [`push_without_line_breaks`] writes.
fn len_without_line_breaks(text: &[u8]) -> usize {
    text.len() - memchr2_iter(b'\r', b'\n', text).count()
}

/// Like [`push_without_line_breaks`], but does not search again if `len`, the text's [`len_without_line_breaks`], shows that it has no line break.
fn append_stripping_line_breaks_if_any(out: &mut Vec<u8>, text: &[u8], len: usize) {
    if len == text.len() { out.extend_from_slice(text) } else { push_without_line_breaks(out, text) }
}

/// Appends text without its line breaks.
fn push_without_line_breaks(out: &mut Vec<u8>, mut text: &[u8]) {
    while let Some(at) = memchr2(b'\r', b'\n', text) {
        let (line, rest) = text.split_at(at);
        out.extend_from_slice(line);
        text = rest.get(1..).unwrap_or_default();
    }
    out.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encoded_event(framing: StreamFraming, id: Option<EventId<'_>>, kind: &str, data: &str) -> String {
        let mut out = Vec::new();
        encode_event(&mut out, framing, id, kind, data.as_bytes());
        String::from_utf8(out).unwrap()
    }

    const AT: EventId<'static> = EventId { text: "a:b c", numbers: &[0, 9_223_372_036_854_775_807] };

    #[test]
    fn an_event_has_id_type_data_and_a_blank_line() {
        assert_eq!(
            encoded_event(StreamFraming::UntilClose, Some(AT), "run.started", r#"{"x":1}"#),
            "id: a:b c:0:9223372036854775807\nevent: run.started\ndata: {\"x\":1}\n\n"
        );
        assert_eq!(
            encoded_event(StreamFraming::UntilClose, None, "agent.online", "{}"),
            "event: agent.online\ndata: {}\n\n"
        );
    }

    #[test]
    fn one_chunk_holds_exactly_one_message() {
        assert_eq!(
            encoded_event(StreamFraming::Chunked, None, "agent.online", "{}"),
            "1e\r\nevent: agent.online\ndata: {}\n\n\r\n"
        );
        let mut out = Vec::new();
        encode_comment(&mut out, StreamFraming::Chunked, b"ping");
        encode_comment(&mut out, StreamFraming::UntilClose, b"replay-complete");
        assert_eq!(out, b"8\r\n: ping\n\n\r\n: replay-complete\n\n");
    }

    #[test]
    fn id_that_is_invalid_as_last_event_id_is_omitted() {
        for session in ["a\rb", "a\nevent: x", "a\0", "\n", "a\u{1}b", "\u{1f}", "\u{7f}", "a\u{b}", " a", "\ta", " "] {
            for numbers in [&[][..], &[1, 2]] {
                let id = EventId { text: session, numbers };
                assert!(!id.is_valid_as_last_event_id(), "{id:?}");
                assert_eq!(
                    encoded_event(StreamFraming::Chunked, Some(id), "x.y", "{}"),
                    "15\r\nevent: x.y\ndata: {}\n\n\r\n"
                );
                assert!(!encode_id(&mut Vec::new(), StreamFraming::Chunked, id));
            }
        }
        for session in ["a:b\t\u{85}\u{2028}", "a b", "a ", "a\t", "~", "\u{a0}a"] {
            assert!(EventId { text: session, numbers: &[0, 1] }.is_valid_as_last_event_id(), "{session:?}");
            let is_trimmed = session.ends_with([' ', '\t']);
            assert_eq!(EventId { text: session, numbers: &[] }.is_valid_as_last_event_id(), !is_trimmed, "{session:?}");
        }
    }

    #[test]
    fn id_can_be_any_text_and_can_be_sent_without_an_event() {
        assert!(!EventId { text: "", numbers: &[] }.is_valid_as_last_event_id());
        let id = EventId { text: "evt_01:x", numbers: &[] };
        assert_eq!(
            encoded_event(StreamFraming::UntilClose, Some(id), "a.b", "1"),
            "id: evt_01:x\nevent: a.b\ndata: 1\n\n"
        );
        let mut out = Vec::new();
        assert!(encode_id(&mut out, StreamFraming::UntilClose, id));
        assert!(encode_id(&mut out, StreamFraming::Chunked, EventId { text: "s", numbers: &[0, 12] }));
        assert_eq!(out, b"id: evt_01:x\n\nc\r\nid: s:0:12\n\n\r\n");
    }

    #[test]
    fn line_breaks_in_texts_are_left_out() {
        assert_eq!(
            encoded_event(StreamFraming::Chunked, None, "x\ny", "{\r\n}\n"),
            "14\r\nevent: xy\ndata: {}\n\n\r\n"
        );
        let mut out = Vec::new();
        encode_comment(&mut out, StreamFraming::Chunked, b"a\n\rb\n");
        assert_eq!(out, b"6\r\n: ab\n\n\r\n");
    }

    proptest! {
        #[test]
        fn arbitrary_content_encodes_as_one_message_in_one_chunk(
            session in "[a-c\r\n\0\t \x1b\x7f:]{0,6}", epoch: u64, seq: u64, kind in ".{0,8}", data in "[a{}\r\n]{0,40}",
        ) {
            let mut out = Vec::new();
            let id = EventId { text: &session, numbers: &[epoch, seq] };
            encode_event(&mut out, StreamFraming::Chunked, Some(id), &kind, data.as_bytes());
            prop_assert_eq!(super::super::http1::chunk::chunk_len(&out), Some(out.len()));
            let mut plain = Vec::new();
            encode_event(&mut plain, StreamFraming::UntilClose, Some(id), &kind, data.as_bytes());
            let line: Vec<u8> = data.bytes().filter(|b| !b"\r\n".contains(b)).collect();
            let mut written = Vec::new();
            write_event(&mut written, Some(id), &kind, |out| out.extend_from_slice(&line));
            prop_assert_eq!(&written, &plain);
            prop_assert_eq!(plain.windows(2).position(|w| w == b"\n\n"), Some(plain.len() - 2));
            prop_assert_eq!(plain.iter().filter(|b| **b == b'\n').count(), if id.is_valid_as_last_event_id() { 4 } else { 3 });
            prop_assert!(!plain.contains(&b'\r'));
        }
    }
}
