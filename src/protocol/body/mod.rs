//! Checks the headers of a publish request, and splits its JSON or NDJSON body into lines.
//!
//! A body of the maximum size may consist only of newlines, so counting lines spends a work budget and can continue in
//! a later event loop iteration. The protocol interprets each line.
//!
//! Invariant: each line is returned once and in order, whatever the budgets.

mod format_hints;

use std::fmt::Display;
use std::ops::Range;

use memchr::memchr;

use crate::wire::http1::gzip::has_content_encoding;
use crate::wire::http1::{Framing, RequestHead};
use crate::wire::json::JsonError;
use crate::wire::ndjson::LineCount;

pub(crate) use format_hints::BatchFormatError;

const CONTENT_TYPE_RULE: &str = "content-type: must be application/json for one event, or application/x-ndjson for \
                                 one event per line; with curl, set it with -H and send a file with --data-binary";

/// The format of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// One JSON value.
    Single,
    /// One JSON value per line.
    Lines,
}

/// Why a body is refused before it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyRejection {
    /// 415: unsupported content type or encoding. Holds the error detail.
    Unsupported(&'static str),
    /// 413: `Content-Length` exceeds the limit.
    TooLarge,
}

impl BodyKind {
    /// Determines a body's format from the request headers.
    ///
    /// # Errors
    /// Fails for an unsupported type or encoding first, and then for a declared length above `bytes_max`.
    pub(crate) fn from_headers(head: &RequestHead<'_>, bytes_max: usize) -> Result<Self, BodyRejection> {
        let kind = match head.field("content-type").map(media_type) {
            Some(kind) if kind.eq_ignore_ascii_case(b"application/json") => Self::Single,
            Some(kind) if kind.eq_ignore_ascii_case(b"application/x-ndjson") => Self::Lines,
            Some(kind) if kind.eq_ignore_ascii_case(b"application/jsonl") => Self::Lines,
            _ => return Err(BodyRejection::Unsupported(CONTENT_TYPE_RULE)),
        };
        // The engine inflates gzip. Values that name no compression, such as `utf-8`, are ignored.
        if has_content_encoding(head, &["br", "compress", "deflate", "x-compress", "zstd"]) {
            return Err(BodyRejection::Unsupported("content-encoding: not supported; use gzip or no compression"));
        }
        match head.framing {
            Framing::Length(length) if length > bytes_max as u64 => Err(BodyRejection::TooLarge),
            _ => Ok(kind),
        }
    }

    /// Encodes the format as the tag that the engine passes back to `on_body`.
    #[must_use]
    pub(crate) const fn to_body_callback_tag(self) -> u32 {
        self as u32
    }

    /// Decodes a [`BodyKind::to_body_callback_tag`].
    #[must_use]
    pub(crate) const fn from_body_callback_tag(tag: u32) -> Self {
        if tag == Self::Lines.to_body_callback_tag() { Self::Lines } else { Self::Single }
    }
}

/// Strips the parameters from a media type.
fn media_type(field: &[u8]) -> &[u8] {
    field.split(|b| *b == b';').next().unwrap_or_default().trim_ascii()
}

/// A cursor over the lines of a body. A [`BodyKind::Single`] body is one line.
#[derive(Debug)]
pub(crate) struct BodyLines {
    kind: BodyKind,
    body: Vec<u8>,
    /// The state of counting the lines, or `None` once they are counted.
    count: Option<LineCount>,
    /// The current line, without its newline.
    line: Range<usize>,
    /// The current line's 1-based number.
    number: u64,
}

impl BodyLines {
    #[must_use]
    pub(crate) fn new(kind: BodyKind, body: Vec<u8>) -> Self {
        let mut lines = Self { kind, body, count: Some(LineCount::default()), line: 0..0, number: 1 };
        lines.seek_to_line_at(0);
        lines
    }

    /// Counts non-blank lines while `budget` lasts, stopping at `most + 1`, or at 1 for a single value. Returns the
    /// count only from the call that finishes it.
    pub(crate) fn count(&mut self, most: usize, budget: &mut usize) -> Option<usize> {
        let enough = match self.kind {
            BodyKind::Single => 1,
            BodyKind::Lines => most.saturating_add(1),
        };
        let lines = self.count.as_mut()?.count_within_budget(&self.body, enough, budget)?;
        self.count = None;
        Some(lines)
    }

    #[must_use]
    pub(crate) const fn is_line_counting_finished(&self) -> bool {
        self.count.is_none()
    }

    /// Returns the current line and its 1-based number, or `None` after the last line.
    #[must_use]
    pub(crate) fn current_line(&self) -> Option<(u64, &[u8])> {
        let line = self.body.get(self.line.clone())?;
        (self.line.start < self.body.len()).then_some((self.number, line))
    }

    /// Returns whether the body ends with the current line or its newline.
    pub(crate) fn is_last(&self) -> bool {
        self.line.end + 1 >= self.body.len()
    }

    /// Describes the current line's `error`, with advice if the body is a batch in the wrong format. `json_error` is
    /// the line's JSON error, if it has one.
    #[cold]
    pub(crate) fn describe_error(&self, error: &dyn Display, json_error: Option<&JsonError>) -> String {
        match self.current_line().and_then(|(_, line)| BatchFormatError::detect_in_event(line, json_error)) {
            // No line continues the event, so it is truncated.
            Some(BatchFormatError::Unfinished) if self.is_last() => error.to_string(),
            Some(mistake) => format!("{error}: {}", mistake.advice()),
            None => error.to_string(),
        }
    }

    /// Describes a body with more than `events_max` lines. If it is pretty-printed, its lines are not events.
    #[cold]
    pub(crate) fn describe_too_many_lines(&self, events_max: usize) -> String {
        match BatchFormatError::detect_in_first_line(&self.body) {
            Some(mistake) => format!("AEP_MAX_BATCH: more than {events_max} lines in one batch: {}", mistake.advice()),
            None => format!("AEP_MAX_BATCH: more than {events_max} events in one batch; split the batch"),
        }
    }

    pub(crate) fn into_body(self) -> Vec<u8> {
        self.body
    }

    pub(crate) fn advance_to_next_line(&mut self) {
        self.number += 1;
        self.seek_to_line_at((self.line.end + 1).min(self.body.len()));
    }

    fn seek_to_line_at(&mut self, start: usize) {
        let rest = self.body.get(start..).unwrap_or_default();
        let end = if self.kind == BodyKind::Lines { memchr(b'\n', rest) } else { None };
        self.line = start..start + end.unwrap_or(rest.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_lines(kind: BodyKind, body: &str) -> Vec<(u64, String)> {
        let mut lines = BodyLines::new(kind, body.as_bytes().to_vec());
        let mut seen = Vec::new();
        while let Some((number, line)) = lines.current_line() {
            seen.push((number, String::from_utf8(line.to_vec()).unwrap()));
            lines.advance_to_next_line();
        }
        seen
    }

    #[test]
    fn ndjson_splits_into_lines_and_json_is_one_line() {
        let text = |number, text: &str| (number, text.to_owned());
        assert_eq!(split_lines(BodyKind::Lines, "a\n\nb"), [text(1, "a"), text(2, ""), text(3, "b")]);
        assert_eq!(split_lines(BodyKind::Lines, "a\n"), [text(1, "a")]);
        assert_eq!(split_lines(BodyKind::Lines, ""), []);
        assert_eq!(split_lines(BodyKind::Single, "{\n}\n"), [text(1, "{\n}\n")]);
    }

    #[test]
    fn non_blank_lines_are_counted_once_with_any_budget() {
        for budget in [1, 7, 1000] {
            let mut lines = BodyLines::new(BodyKind::Lines, b"a\n \nb\nc\n".to_vec());
            let counted = loop {
                if let Some(count) = lines.count(9, &mut { budget }) {
                    break count;
                }
                assert!(!lines.is_line_counting_finished());
            };
            assert_eq!((counted, lines.is_line_counting_finished(), lines.count(9, &mut 1000)), (3, true, None));
        }
        let mut lines = BodyLines::new(BodyKind::Lines, b"a\nb\nc\nd\n".to_vec());
        assert_eq!(lines.count(2, &mut 1000), Some(3), "counting should stop one line above the limit");
    }

    #[test]
    fn body_kind_round_trips_through_its_tag() {
        assert_eq!(
            [BodyKind::Single, BodyKind::Lines]
                .map(|kind| BodyKind::from_body_callback_tag(kind.to_body_callback_tag())),
            [BodyKind::Single, BodyKind::Lines]
        );
    }
}
