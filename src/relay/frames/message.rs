//! Protocol messages other than events: WebSocket frames and SSE comments
//! (docs/reference/protocol-activity.md §4, §6, §9).
//!
//! Encoders return bytes that are framed and ready to send.

use std::fmt::Write as _;

use crate::protocol::transport_binding::Binding;
use crate::relay::query_warnings::{QueryWarnings, ReadRoute};
use crate::wire::http1::chunk::StreamFraming;
use crate::wire::json::{self, ObjectWriter, Value};
use crate::wire::{sse, websocket};

use crate::relay::error::ErrorCode;
use crate::relay::event::{Position, js_coercion};

/// A client's protocol message.
#[derive(Debug)]
pub(crate) enum ClientFrame<'a> {
    /// `subscribe`
    Subscribe(Value<'a>),
    /// `unsubscribe`
    Unsubscribe(Value<'a>),
    /// `ping`, with its `t` as written
    Ping(Option<&'a str>),
    /// `roster`
    Roster(Value<'a>),
    /// Any other type, which the relay ignores.
    Other,
}

impl<'a> ClientFrame<'a> {
    /// Classifies an object by its first `type` member.
    #[must_use]
    pub(crate) fn classify(object: Value<'a>) -> Self {
        let Some(kind) = object.member("type").and_then(Value::string) else { return Self::Other };
        match &*kind {
            "subscribe" => Self::Subscribe(object),
            "unsubscribe" => Self::Unsubscribe(object),
            "ping" => Self::Ping(object.member("t").map(|value| value.text)),
            "roster" => Self::Roster(object),
            _ => Self::Other,
        }
    }
}

/// Returns the length of queued bytes as `u32`. Queue limits are far below 4 GiB.
#[must_use]
pub(crate) fn length_as_u32(bytes: &[u8]) -> u32 {
    debug_assert!(u32::try_from(bytes.len()).is_ok(), "a queued message must be shorter than 4 GiB");
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

fn encode_text_frame(json: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len() + 10);
    websocket::frame::encode_text(&mut out, json);
    out
}

fn encode_sse_comment(framing: StreamFraming, text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + 16);
    sse::encode_comment(&mut out, framing, text);
    out
}

/// Starts a JSON object with this `type`.
fn begin_typed_object(kind: &str) -> ObjectWriter {
    /// Enough for a pong or a confirmation, so that writing it does not reallocate.
    const CAPACITY_BYTES: usize = 64;
    let mut frame = ObjectWriter::with_capacity(CAPACITY_BYTES);
    frame.string("type", kind);
    frame
}

/// Returns the `id` of a client's frame as JSON text, or an empty string if it has none. Any JSON value is a valid id.
/// The encoders below take request and subscription ids in this form.
#[must_use]
pub(crate) fn request_id(frame: Value<'_>) -> String {
    let Some(id) = frame.member("id") else { return String::new() };
    match (id.string(), js_coercion::parse_whole_number(id.text)) {
        (Some(text), _) => String::from_utf8_lossy(&json::quoted(&text)).into_owned(),
        (None, Some(number)) => number.to_string(),
        (None, None) => id.text.to_owned(),
    }
}

fn write_id_unless_empty(frame: &mut ObjectWriter, name: &str, id: &str) {
    if !id.is_empty() {
        frame.raw(name, id.as_bytes());
    }
}

/// Frames the JSON from `discovery::hello_json`.
#[must_use]
pub(crate) fn encode_hello(json: &str) -> Vec<u8> {
    encode_text_frame(json.as_bytes())
}

/// Encodes `subscribed`.
#[must_use]
pub(crate) fn encode_subscribed(id: &str, warnings: QueryWarnings) -> Vec<u8> {
    let mut frame = begin_typed_object("subscribed");
    write_id_unless_empty(&mut frame, "id", id);
    warnings.write_json_member(&mut frame, ReadRoute::Subscribe);
    encode_text_frame(&frame.finish())
}

/// Encodes `unsubscribed`.
#[must_use]
pub(crate) fn encode_unsubscribed(id: &str) -> Vec<u8> {
    let mut frame = begin_typed_object("unsubscribed");
    write_id_unless_empty(&mut frame, "id", id);
    encode_text_frame(&frame.finish())
}

/// Encodes `roster`. `entries` are comma-separated JSON objects, and `truncated` reports that some were omitted.
#[must_use]
pub(crate) fn encode_roster(id: &str, entries: &[u8], truncated: bool) -> Vec<u8> {
    let mut frame = begin_typed_object("roster");
    write_id_unless_empty(&mut frame, "id", id);
    frame.raw("entries", b"[");
    let head = frame.unfinished();
    let tail = json_list_suffix(truncated);
    let payload_bytes = head.len() + entries.len() + tail.len();
    // The entries can be large, so copy them only once.
    let mut out = Vec::with_capacity(payload_bytes + 10);
    websocket::frame::encode_text_head(&mut out, payload_bytes);
    for piece in [&head, entries, tail] {
        out.extend_from_slice(piece);
    }
    out
}

/// Returns the bytes that close a list and its enclosing object, adding `truncated` if needed.
#[must_use]
pub(crate) fn json_list_suffix(truncated: bool) -> &'static [u8] {
    if truncated { b"],\"truncated\":true}" } else { b"]}" }
}

/// Builds the `error` frame for a request (§6). `id` is the JSON text of the request's id, or empty if it has none.
#[must_use]
pub(crate) fn encode_error(id: &str, code: ErrorCode, detail: &str) -> Vec<u8> {
    encode_error_with_id("id", id, code, detail)
}

/// Encodes the `error` for an invalid event or an unroutable command. `cause` is the event's id, if it has one.
#[must_use]
pub(crate) fn encode_event_error(cause: Option<&str>, code: ErrorCode, detail: &str) -> Vec<u8> {
    let cause = cause.map(json::quoted).unwrap_or_default();
    encode_error_with_id("cause", &String::from_utf8_lossy(&cause), code, detail)
}

/// Encodes an `error` whose `member` holds a [`request_id`].
#[must_use]
pub(crate) fn encode_error_with_id(member: &str, id: &str, code: ErrorCode, detail: &str) -> Vec<u8> {
    let mut frame = begin_typed_object("error");
    write_id_unless_empty(&mut frame, member, id);
    frame.string("code", code.as_str());
    frame.string("detail", detail);
    encode_text_frame(&frame.finish())
}

/// Encodes the `error` for a `hello` without a supported version.
#[must_use]
pub(crate) fn encode_version_unsupported(detail: &str) -> Vec<u8> {
    let mut frame = begin_typed_object("error");
    frame.string("code", ErrorCode::VersionUnsupported.as_str());
    frame.raw("versions", br#"["0.1"]"#);
    frame.string("detail", detail);
    encode_text_frame(&frame.finish())
}

/// Why the relay ends a stream or a WebSocket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClosingNotice<'a> {
    pub(crate) reason: &'a str,
    /// The owner of a refused key.
    pub(crate) cell: Option<&'a str>,
    /// The suggested reconnect delay.
    pub(crate) retry_ms: Option<u64>,
}

impl<'a> ClosingNotice<'a> {
    pub(crate) const fn new(reason: &'a str) -> Self {
        Self { reason, cell: None, retry_ms: None }
    }
}

/// Encodes `closing`. `delivered` lists (subscription, session, last delivered position), and `is_truncated` says that
/// it may omit sessions.
#[must_use]
pub(crate) fn encode_closing(
    ClosingNotice { reason, cell, retry_ms }: ClosingNotice<'_>,
    delivered: &[(&str, &str, Position)],
    is_truncated: bool,
) -> Vec<u8> {
    let list = json::array(delivered.iter().map(|(sub, session, position)| {
        let mut entry = ObjectWriter::with_capacity(96 + sub.len() + session.len());
        write_id_unless_empty(&mut entry, "sub", sub);
        entry.string("session", session);
        entry.number("epoch", position.epoch);
        entry.number("seq", position.seq);
        entry.finish()
    }));
    let mut frame = begin_typed_object("closing");
    frame.string("reason", reason);
    frame.optional("cell", cell);
    frame.raw("delivered", &list);
    if is_truncated {
        frame.raw("truncated", b"true");
    }
    if let Some(retry_ms) = retry_ms {
        frame.number("retry_ms", retry_ms);
    }
    encode_text_frame(&frame.finish())
}

/// Encodes the notice that a slow consumer missed `count` events.
#[must_use]
pub(crate) fn encode_dropped(binding: Binding, count: u64) -> Vec<u8> {
    match binding {
        Binding::Stream(framing) => encode_sse_comment(framing, format!("dropped {count}").as_bytes()),
        Binding::WebSocket => encode_text_frame(format!("{{\"type\":\"dropped\",\"count\":{count}}}").as_bytes()),
    }
}

/// Encodes `replay-exhausted`. In an SSE comment, a session name with control characters is written as a JSON string.
#[must_use]
pub(crate) fn encode_replay_exhausted(
    binding: Binding,
    sub: Option<&str>,
    session: &str,
    earliest: Position,
) -> Vec<u8> {
    let Binding::Stream(framing) = binding else {
        let mut frame = begin_typed_object("replay-exhausted");
        write_id_unless_empty(&mut frame, "sub", sub.unwrap_or_default());
        frame.string("session", session);
        frame.raw("earliest", format!("{{\"epoch\":{},\"seq\":{}}}", earliest.epoch, earliest.seq).as_bytes());
        return encode_text_frame(&frame.finish());
    };
    let mut line = b"replay-exhausted ".to_vec();
    if session.chars().any(char::is_control) {
        write_escaped(&mut line, session);
    } else {
        line.extend_from_slice(session.as_bytes());
    }
    let mut at = String::new();
    let _ = write!(at, " {earliest}");
    line.extend_from_slice(at.as_bytes());
    encode_sse_comment(framing, &line)
}

/// Writes a JSON string with all control characters escaped, including DEL and C1, which JSON allows unescaped.
fn write_escaped(out: &mut Vec<u8>, text: &str) {
    let start = out.len();
    json::write_string(out, text);
    let escaped = String::from_utf8_lossy(&out.split_off(start)).into_owned();
    for c in escaped.chars() {
        if c.is_control() {
            out.extend_from_slice(format!("\\u{:04x}", u32::from(c)).as_bytes());
        } else {
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
}
