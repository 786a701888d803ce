//! The messages of cursor subscriptions, framed for SSE or a WebSocket (`docs/reference/protocol-activity.md` §10).

use memchr::memchr2;

use crate::protocol::transport_binding::Binding;
use crate::relay::cursor::GapReason;
use crate::relay::frames::message::ClosingNotice;
use crate::wire::http1::chunk::{CHUNK_END, StreamFraming, encode_chunk_head};
use crate::wire::json::ObjectWriter;
use crate::wire::websocket;

/// Appends an SSE event without an `event:` line. `cursor` is its id, if a cursor covers exactly the events so far.
pub(crate) fn append_sse_event(out: &mut Vec<u8>, framing: StreamFraming, cursor: Option<&[u8]>, data: &[u8]) {
    if memchr2(b'\r', b'\n', data).is_some() {
        let line: Vec<u8> = data.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
        return append_sse_event(out, framing, cursor, &line);
    }
    if framing == StreamFraming::Chunked {
        encode_chunk_head(
            out,
            cursor.map_or(0, |cursor| "id: \n".len() + cursor.len()) + "data: \n\n".len() + data.len(),
        );
    }
    if let Some(cursor) = cursor {
        out.extend_from_slice(b"id: ");
        out.extend_from_slice(cursor);
        out.push(b'\n');
    }
    out.extend_from_slice(b"data: ");
    out.extend_from_slice(data);
    out.extend_from_slice(b"\n\n");
    if framing == StreamFraming::Chunked {
        out.extend_from_slice(CHUNK_END);
    }
}

/// Appends a `cursor` notice. `sub` is the JSON text of a subscription's id, or empty if the notice is for all live
/// subscriptions of a connection. `ends_replay` adds the marker that live events follow.
///
/// On SSE, the notice repeats its id as data, because Firefox and several libraries ignore an id without data.
pub(crate) fn append_cursor_message(out: &mut Vec<u8>, binding: Binding, sub: &str, cursor: &[u8], ends_replay: bool) {
    let end: &[u8] = if ends_replay { b"\",\"live\":true}" } else { b"\"}" };
    let parts: [&[u8]; 6] = if binding == Binding::WebSocket {
        let sub_name: &[u8] = if sub.is_empty() { b"" } else { b",\"sub\":" };
        [b"{\"type\":\"cursor\"", sub_name, sub.as_bytes(), b",\"cursor\":\"", cursor, end]
    } else {
        [b"id: ", cursor, b"\nevent: cursor\ndata: {\"cursor\":\"", cursor, end, b"\n\n"]
    };
    append_framed_message(out, binding, &parts);
}

/// Appends the message that consists of `parts`, with the binding's framing.
fn append_framed_message(out: &mut Vec<u8>, binding: Binding, parts: &[&[u8]]) {
    let len = parts.iter().map(|part| part.len()).sum();
    let is_chunked = binding == Binding::Stream(StreamFraming::Chunked);
    if is_chunked {
        encode_chunk_head(out, len);
    } else if binding == Binding::WebSocket {
        websocket::frame::encode_text_head(out, len);
    }
    parts.iter().for_each(|part| out.extend_from_slice(part));
    if is_chunked {
        out.extend_from_slice(CHUNK_END);
    }
}

/// Encodes a `gap` notice.
pub(crate) fn encode_gap(binding: Binding, sub: &str, reason: GapReason) -> Vec<u8> {
    if binding == Binding::WebSocket {
        let mut frame = ObjectWriter::with_capacity(96);
        frame.string("type", "gap");
        if !sub.is_empty() {
            frame.raw("sub", sub.as_bytes());
        }
        frame.string("reason", reason.as_str());
        return encode_framed_message(binding, &frame.finish());
    }
    encode_framed_message(binding, format!("event: gap\ndata: {{\"reason\":\"{}\"}}\n\n", reason.as_str()).as_bytes())
}

/// Encodes the SSE notice that `count` events were dropped.
pub(crate) fn encode_dropped(framing: StreamFraming, count: u64) -> Vec<u8> {
    encode_framed_message(
        Binding::Stream(framing),
        format!("event: dropped\ndata: {{\"count\":{count}}}\n\n").as_bytes(),
    )
}

/// Encodes the last message of an SSE stream, without chunk framing.
pub(crate) fn encode_closing(ClosingNotice { reason, cell, retry_ms }: ClosingNotice<'_>) -> Vec<u8> {
    let mut data = ObjectWriter::default();
    data.string("reason", reason);
    data.optional("cell", cell);
    retry_ms.into_iter().for_each(|ms| data.number("retry_ms", ms));
    let retry = retry_ms.map(|ms| format!("retry: {ms}\n")).unwrap_or_default();
    [retry.as_bytes(), b"event: closing\ndata: ", &data.finish(), b"\n\n"].concat()
}

fn encode_framed_message(binding: Binding, message: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    append_framed_message(&mut out, binding, &[message]);
    out
}
