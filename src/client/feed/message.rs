//! Parses a subscription's SSE and WebSocket messages into one type.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use crate::client::event_attributes::EventPosition;
use crate::wire::json::{Value, integer, value_at};

const TOKEN_LAPSED: &str = "the token has expired, was revoked or lost some of its permissions";
const BUSY: &str = "the relay is busy";
const WRONG_CELL: &str = "another cell now owns the sessions";

/// A message from the relay to a subscriber.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServerMessage<'a> {
    /// An event's JSON.
    Event(Cow<'a, str>),
    /// Events of the session before `earliest` may be missing.
    Gap { session: Cow<'a, str>, earliest: EventPosition },
    /// Events after the cursor are or may be missing.
    CursorGap(GapReason),
    /// The number of events dropped because the client read too slowly.
    Dropped(u64),
    /// The relay is closing the feed, for this reason.
    Ending(&'static str),
    /// A message that clients ignore, such as a heartbeat.
    Other,
}

/// Why events after a cursor are or may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapReason {
    Evicted,
    /// The relay has lost all earlier events. A reason that this version does not know counts as this one.
    UnknownCursor,
}

impl fmt::Display for GapReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Evicted => "events may be missing, because some are no longer retained",
            Self::UnknownCursor => "events may be missing, because the relay has lost its buffers or was replaced",
        })
    }
}

impl<'a> ServerMessage<'a> {
    /// Parses an SSE message.
    pub(crate) fn from_sse(message: &'a [u8]) -> Self {
        let Ok(text) = std::str::from_utf8(message) else { return Self::Other };
        let mut data: Option<Cow<'a, str>> = None;
        let mut name = "";
        for line in text.lines() {
            let (field, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match (field, &mut data) {
                ("data", None) => data = Some(value.into()),
                ("data", Some(data)) => *data = format!("{data}\n{value}").into(),
                ("event", _) => name = value,
                ("", _) if !value.is_empty() => return Self::from_sse_comment(value),
                _ => {}
            }
        }
        match data {
            // In a stream with cursors, notices are named events. The type of a real event contains a dot.
            Some(data) if ["cursor", "gap", "dropped", "closing"].contains(&name) => {
                value_at(&data, 0).map_or(Self::Other, |notice| Self::from_notice(name, notice))
            }
            data => data.map_or(Self::Other, Self::Event),
        }
    }

    /// Reads a notice that has the same JSON in both bindings.
    fn from_notice(name: &str, notice: Value<'_>) -> Self {
        let reason = notice.member("reason").and_then(Value::string).unwrap_or_default();
        let count = || u64::try_from(integer(notice.member("count")?.text)?).ok();
        match (name, &*reason) {
            ("dropped", _) => count().map_or(Self::Other, Self::Dropped),
            ("gap", "evicted") => Self::CursorGap(GapReason::Evicted),
            ("gap", _) => Self::CursorGap(GapReason::UnknownCursor),
            ("closing", "replay-complete") => Self::Other,
            ("closing", reason) if reason.starts_with("token-") => Self::Ending(TOKEN_LAPSED),
            ("closing", "slow-consumer") => {
                Self::Ending("the relay closed the connection because this client read too slowly")
            }
            ("closing", "busy") => Self::Ending(BUSY),
            ("closing", "wrong-cell") => Self::Ending(WRONG_CELL),
            ("closing", _) => Self::Ending("the relay is shutting down"),
            _ => Self::Other,
        }
    }

    fn from_sse_comment(text: &'a str) -> Self {
        let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
        let gap = || {
            let (session, position) = rest.rsplit_once(' ')?;
            let (epoch, seq) = position.split_once(':')?;
            let earliest = EventPosition { epoch: epoch.parse().ok()?, seq: seq.parse().ok()? };
            Some(Self::Gap { session: session.into(), earliest })
        };
        match word {
            "dropped" => rest.parse().map_or(Self::Other, Self::Dropped),
            "replay-exhausted" => gap().unwrap_or(Self::Other),
            _ if word.starts_with("token-") => Self::Ending(TOKEN_LAPSED),
            "busy" => Self::Ending(BUSY),
            "wrong-cell" => Self::Ending(WRONG_CELL),
            "shutting-down" => Self::Ending("the relay is shutting down"),
            _ => Self::Other,
        }
    }

    /// Parses a WebSocket message.
    pub(in crate::client) fn from_websocket(text: &'a str) -> Self {
        let Some(message) = value_at(text, 0) else { return Self::Other };
        let kind = message.member("type").and_then(Value::string).unwrap_or_default();
        if kind.contains('.') {
            return Self::Event(text.into());
        }
        let gap = || {
            let earliest = EventPosition::read(message.member("earliest")?)?;
            Some(Self::Gap { session: message.member("session")?.string()?, earliest })
        };
        if kind == "replay-exhausted" { gap().unwrap_or(Self::Other) } else { Self::from_notice(&kind, message) }
    }
}

/// Returns the reconnect delay in an SSE message that starts with `retry:`.
pub(crate) fn parse_retry_delay(message: &[u8]) -> Option<Duration> {
    let line = std::str::from_utf8(message.strip_prefix(b"retry:")?).ok()?.lines().next()?;
    line.trim().parse().ok().map(Duration::from_millis)
}

/// A cursor that the relay has sent.
pub(crate) struct ReceivedCursor<'a> {
    pub(crate) cursor: Cow<'a, str>,
    /// Whether it marks the end of the replay.
    pub(crate) ends_replay: bool,
}

impl<'a> ReceivedCursor<'a> {
    /// Finds the cursor in a message of either binding. The subscription must be one with cursors.
    pub(crate) fn from_message(message: &'a [u8], parsed: &ServerMessage<'_>) -> Option<Self> {
        let is_event = matches!(parsed, ServerMessage::Event(_));
        let is_live = |notice: Value<'_>| notice.member("live").is_some_and(|live| live.text == "true");
        if let Some(rest) = message.strip_prefix(b"id: ") {
            let (cursor, rest) = rest.split_at(memchr::memchr(b'\n', rest)?);
            let notice = rest.strip_prefix(b"\nevent: cursor\ndata: ");
            let notice = notice.and_then(|data| value_at(std::str::from_utf8(data).ok()?, 0));
            let ends_replay = notice.is_some_and(is_live) || rest.starts_with(b"\nevent: closing");
            return Some(Self { cursor: std::str::from_utf8(cursor).ok()?.into(), ends_replay });
        }
        if is_event {
            return None;
        }
        let frame = value_at(std::str::from_utf8(message).ok().filter(|text| text.starts_with('{'))?, 0)?;
        frame.member("type")?.string().filter(|kind| kind == "cursor")?;
        Some(Self { cursor: frame.member("cursor")?.string()?, ends_replay: is_live(frame) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_notice_is_no_event_and_may_end_the_replay() {
        for (fields, is_event, ends_replay) in [
            ("event: cursor\ndata: {\"cursor\":\"A\"}", false, false),
            ("event: cursor\ndata: {\"cursor\":\"A\",\"live\":true}", false, true),
            ("event: closing\ndata: {\"reason\":\"replay-complete\"}", false, true),
            ("data: {\"type\":\"run.started\",\"live\":true}", true, false),
        ] {
            let message = format!("id: A\n{fields}\n\n");
            let parsed = ServerMessage::from_sse(message.as_bytes());
            let mark = ReceivedCursor::from_message(message.as_bytes(), &parsed).unwrap();
            let found = (matches!(parsed, ServerMessage::Event(_)), &*mark.cursor, mark.ends_replay);
            assert_eq!(found, (is_event, "A", ends_replay), "{fields}");
        }
    }

    #[test]
    fn sse_and_websocket_messages_parse_alike() {
        let gap = || ServerMessage::Gap { session: "a b".into(), earliest: EventPosition { epoch: 1, seq: 7 } };
        let event = r#"{"type":"run.started"}"#;
        for (stream, socket, parsed) in [
            (": open", r#"{"type":"subscribed","id":"x"}"#, ServerMessage::Other),
            ("event: dropped\ndata: {\"count\":3}", r#"{"type":"dropped","count":3}"#, ServerMessage::Dropped(3)),
            (": dropped 12", r#"{"type":"dropped","count":12}"#, ServerMessage::Dropped(12)),
            (
                ": replay-exhausted a b 1:7",
                r#"{"type":"replay-exhausted","sub":"x","session":"a b","earliest":{"epoch":1,"seq":7}}"#,
                gap(),
            ),
            (
                ": shutting-down",
                r#"{"type":"closing","reason":"shutting-down"}"#,
                ServerMessage::Ending("the relay is shutting down"),
            ),
            (": busy", r#"{"type":"closing","reason":"busy"}"#, ServerMessage::Ending(BUSY)),
            (": wrong-cell east", r#"{"type":"closing","reason":"wrong-cell"}"#, ServerMessage::Ending(WRONG_CELL)),
            (&format!("id: s:0:1\nevent: run.started\ndata: {event}"), event, ServerMessage::Event(event.into())),
        ] {
            assert_eq!(ServerMessage::from_sse(format!("{stream}\n\n").as_bytes()), parsed, "{stream}");
            assert_eq!(ServerMessage::from_websocket(socket), parsed, "{socket}");
        }

        assert_eq!(parse_retry_delay(b"retry: 1500\n\n"), Some(Duration::from_millis(1500)));
        assert_eq!(ServerMessage::from_sse(b"data: {\r\ndata: }\r\n\r\n"), ServerMessage::Event("{\n}".into()));
    }
}
