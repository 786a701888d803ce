//! Extracts the attributes that commands need from an event, in one pass.

use std::borrow::Cow;
use std::fmt;

use siphasher::sip128::SipHasher;

use crate::wire::json::{Value, unescape, value_at};
use crate::wire::timestamp;

/// The type of the event by which a hook reports whether the user has reacted to a question at the desk.
pub(crate) const PRESENCE: &str = "x.aep-relay.attention.presence";

/// An event's position within its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventPosition {
    pub(crate) epoch: u64,
    pub(crate) seq: u64,
}

impl fmt::Display for EventPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.epoch {
            0 => write!(f, "{}", self.seq),
            epoch => write!(f, "{epoch}:{}", self.seq),
        }
    }
}

/// An event's attributes. Absent strings are empty.
#[derive(Debug, Default)]
pub(crate) struct EventAttributes<'a> {
    pub(crate) id: Cow<'a, str>,
    pub(crate) source: Cow<'a, str>,
    pub(crate) kind: Cow<'a, str>,
    pub(crate) time: Cow<'a, str>,
    pub(crate) agent: Cow<'a, str>,
    pub(crate) session: Cow<'a, str>,
    pub(crate) severity: Cow<'a, str>,
    pub(crate) cause: Cow<'a, str>,
    /// `subject`, or else `run`.
    pub(crate) about: Cow<'a, str>,
    /// `None` if the event has no `seq`.
    pub(crate) position: Option<EventPosition>,
    pub(crate) data: Option<Value<'a>>,
}

impl<'a> EventAttributes<'a> {
    /// Reads an event. An attribute of the wrong type counts as absent.
    pub(crate) fn read(text: &'a str) -> Self {
        let mut attrs = Self::default();
        let mut epoch = 0;
        let mut seq = None;

        for member in value_at(text.trim_start(), 0).into_iter().flat_map(|event| event.members()) {
            let word = || attribute_text(member.value);
            let number = || parse_position_number(member.value);
            match &*unescape(member.name).unwrap_or_default() {
                "id" => attrs.id = word(),
                "source" => attrs.source = word(),
                "type" => attrs.kind = word(),
                "time" => attrs.time = word(),
                "agent" => attrs.agent = word(),
                "session" => attrs.session = word(),
                "severity" => attrs.severity = word(),
                "cause" => attrs.cause = word(),
                "subject" if !word().is_empty() => attrs.about = word(),
                "run" if attrs.about.is_empty() => attrs.about = word(),
                "epoch" => epoch = number().unwrap_or(0),
                "seq" => seq = number(),
                "data" => attrs.data = Some(member.value),
                _ => {}
            }
        }

        attrs.position = seq.map(|seq| EventPosition { epoch, seq });
        attrs
    }

    /// Returns `time` in milliseconds since 1970, as the relay reads it, or `None` if it is not a timestamp.
    pub(crate) fn time_ms(&self) -> Option<i64> {
        timestamp::parse_unix_ms(&self.time)
    }
}

impl EventPosition {
    /// Reads an object with `seq` and, optionally, `epoch`.
    pub(crate) fn read(object: Value<'_>) -> Option<Self> {
        let number = |name| object.member(name).and_then(parse_position_number);
        Some(Self { epoch: number("epoch").unwrap_or(0), seq: number("seq")? })
    }
}

/// Marks text that stands in for a string which Rust cannot represent.
pub(crate) const SUBSTITUTE: char = char::REPLACEMENT_CHARACTER;

/// A longer session name is remembered by its hash, which bounds memory and the size of `from`.
const NAME_BYTES_MAX: usize = 256;

/// Returns the name under which a session is remembered.
pub(crate) fn session_key(session: &str) -> Cow<'_, str> {
    if session.len() <= NAME_BYTES_MAX {
        return session.into();
    }
    format!("{SUBSTITUTE}{:032x}", SipHasher::new().hash(session.as_bytes()).as_u128()).into()
}

/// Returns whether a session's name, as [`attribute_text`] returns it, begins with `prefix`.
pub(crate) fn has_session_prefix(session: &str, prefix: &str) -> bool {
    session.starts_with(prefix)
        || session.strip_prefix(SUBSTITUTE).is_some_and(|raw| raw.starts_with(prefix) && unescape(raw).is_err())
}

/// Returns the text of a string, or "" for any other value. A string with a lone surrogate keeps its escapes and is
/// prefixed with [`SUBSTITUTE`], so that different ids and session names stay different.
pub(crate) fn attribute_text(value: Value<'_>) -> Cow<'_, str> {
    let raw = value.raw_string().unwrap_or_default();
    unescape(raw).unwrap_or_else(|_| format!("{SUBSTITUTE}{raw}").into())
}

/// Returns the text of a string for people to read, or "" for any other value. A lone surrogate becomes U+FFFD.
pub(crate) fn string_value_lossy(value: Value<'_>) -> Cow<'_, str> {
    value.string_lossy().unwrap_or_default()
}

/// Reads a `seq` or an `epoch` as the relay does. It may be written as `1.0`, `1e3` or `"2"`, and is rounded down.
fn parse_position_number(value: Value<'_>) -> Option<u64> {
    u64::try_from(value.to_i64_floor()?).ok()
}
