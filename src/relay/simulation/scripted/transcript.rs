//! Abbreviates each message that a consumer received to one word.
//!
//! | Word | Message |
//! |---|---|
//! | `s1` | The event with this id |
//! | `s1+cursor` | An SSE event whose id is a cursor |
//! | `cursor`, `cursor:x` | A cursor for all subscriptions, or for the subscription `x` |
//! | `live`, `live:x` | The cursor that ends a replay |
//! | `dropped:2`, `gap:x:evicted` | Another message, with its most important values |
//! | `closing:slow-consumer:x=s3` | A `closing` frame, with each subscription's positions |
//! | `+retry` | The suffix of a message that suggests a reconnect delay |

use serde_json::Value;

use crate::protocol::simulation::socket::{Socket, SocketKind};
use crate::wire::http1::chunk::chunk_len;
use crate::wire::websocket::frame::frame_len;

#[derive(Debug, Default)]
pub(super) struct Transcript {
    pub(super) words: Vec<String>,
    pub(super) last_cursor: Option<String>,
}

impl Transcript {
    pub(super) fn take_from(socket: &mut Socket) -> Self {
        let is_websocket = socket.kind == SocketKind::WebSocket;
        let message_len = if is_websocket { frame_len } else { chunk_len };
        let received = std::mem::take(&mut socket.received);

        let mut transcript = Self::default();
        let mut rest = &received[..];
        while let Some(len) = message_len(rest).filter(|len| *len <= rest.len()) {
            let message = &rest[..len];
            let word = if is_websocket { transcript.read_frame(message) } else { transcript.read_chunk(message) };
            transcript.words.push(word);
            rest = &rest[len..];
        }

        // The simulation, unlike the engine, appends an SSE comment to a WebSocket whose token lapses.
        assert!(rest.is_empty() || (is_websocket && rest.ends_with(b"\n\n\r\n")), "{}", rest.escape_ascii());
        transcript
    }

    /// Returns the words other than cursors.
    pub(super) fn without_cursors(&self) -> String {
        let words = self.words.iter().filter(|word| !word.starts_with("cursor"));
        words.map(|word| word.trim_end_matches("+cursor")).collect::<Vec<_>>().join(" ")
    }

    fn read_frame(&mut self, frame: &[u8]) -> String {
        let head_bytes = if frame[1] == 126 { 4 } else { 2 };
        let message: Value = serde_json::from_slice(&frame[head_bytes..]).unwrap();
        if let Some(cursor) = message["cursor"].as_str() {
            self.last_cursor = Some(cursor.to_owned());
        }
        abbreviate(message["type"].as_str().unwrap(), &message)
    }

    fn read_chunk(&mut self, chunk: &[u8]) -> String {
        let text = std::str::from_utf8(chunk).unwrap();
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
        // The other ids are positions.
        let cursor = field("id: ").filter(|id| !id.contains(':'));
        if let Some(cursor) = cursor {
            self.last_cursor = Some(cursor.to_owned());
        }

        if let Some(data) = field("data: ") {
            let name = field("event: ").unwrap_or_default();
            let word = abbreviate(name, &serde_json::from_str(data).unwrap());
            return if cursor.is_some() && name != "cursor" { word + "+cursor" } else { word };
        }
        let word = field(": ").unwrap().replace(' ', ":");
        if field("retry: ").is_some() { word + "+retry" } else { word }
    }
}

fn abbreviate(kind: &str, message: &Value) -> String {
    let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if message.get("aep").is_some() {
        return plain(&message["id"]);
    }

    let mut parts = vec![if message["live"] == true { "live" } else { kind }.to_owned()];
    let values = ["id", "sub", "session", "reason", "count", "code"].into_iter().filter_map(|name| message.get(name));
    parts.extend(values.map(plain));
    for position in message["delivered"].as_array().into_iter().flatten() {
        parts.push(format!("{}={}{}", plain(&position["sub"]), &plain(&position["session"])[..1], position["seq"]));
    }
    if message["truncated"] == true {
        parts.push("truncated".to_owned());
    }
    parts.join(":") + if message.get("retry_ms").is_some() { "+retry" } else { "" }
}
