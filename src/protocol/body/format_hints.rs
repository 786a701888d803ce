//! Recognizes the usual ways of sending several events in the wrong format, so that an error can name the remedy.
//!
//! This runs only for input that is being refused, and examines a limited number of bytes.

use crate::wire::json::{JsonError, JsonErrorKind, scan};

/// Maximum bytes examined at one place in a text.
const WINDOW_BYTES: usize = 4096;

/// A wrong format for a batch of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchFormatError {
    Array,
    CommaSeparated,
    /// Several events without a line break between them.
    OneLine,
    /// Several lines of events where one event is expected.
    SeveralLines,
    /// The text ends inside an event.
    Unfinished,
}

impl BatchFormatError {
    /// Examines a text that should have been one event. `error` is its JSON error, if it has one.
    #[cold]
    pub(crate) fn detect_in_event(text: &[u8], error: Option<&JsonError>) -> Option<Self> {
        match prefix_to_inspect(text).trim_ascii_start().split_first()? {
            // A log line such as `[INFO] started` is not an array.
            (b'[', rest) if error.is_none() || matches!(rest.trim_ascii_start(), [] | [b'{', ..]) => Some(Self::Array),
            (b'{', _) => Self::detect_in_object(text, error?),
            _ => None,
        }
    }

    /// Examines the first line of an NDJSON body that has not been parsed.
    #[cold]
    pub(super) fn detect_in_first_line(body: &[u8]) -> Option<Self> {
        let start = prefix_to_inspect(body).trim_ascii_start();
        let line = start.get(..memchr::memchr(b'\n', start)?)?;
        Self::detect_in_event(line, scan(line).err().as_ref())
    }

    fn detect_in_object(text: &[u8], error: &JsonError) -> Option<Self> {
        let (before, after) = text.split_at_checked(error.at)?;
        let mut gap = before.iter().rev().take(WINDOW_BYTES).take_while(|byte| byte.is_ascii_whitespace());
        match (error.kind, after.first()) {
            (JsonErrorKind::Trailing, Some(b',')) => Some(Self::CommaSeparated),
            (JsonErrorKind::Trailing, Some(b'{')) if gap.any(|byte| *byte == b'\n') => Some(Self::SeveralLines),
            (JsonErrorKind::Trailing, Some(b'{')) => Some(Self::OneLine),
            (JsonErrorKind::Syntax(_), None) => Some(Self::Unfinished),
            _ => None,
        }
    }

    /// Returns the cause and the remedy, for a POST.
    pub(crate) fn advice(self) -> String {
        let cause = match self {
            Self::Array => "a JSON array is not accepted (jq -c '.[]' converts it)",
            Self::CommaSeparated => "events must not be separated by commas",
            Self::OneLine => "several events are on one line (curl -d removes line breaks, so use --data-binary)",
            Self::SeveralLines => "an application/json body holds only one event",
            Self::Unfinished => "the line ends inside an event (if it is pretty-printed, jq -c converts it)",
        };
        format!("{cause}; send NDJSON: one event per line, with Content-Type: application/x-ndjson")
    }
}

fn prefix_to_inspect(text: &[u8]) -> &[u8] {
    text.get(..WINDOW_BYTES).unwrap_or(text)
}
