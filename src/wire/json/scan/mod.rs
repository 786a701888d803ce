//! Validates a JSON text in one pass without recursion. [`SlicedScan`] does so incrementally, for texts large enough to
//! block the event loop.
//!
//! Every published byte passes through here, so speed matters. `simdutf8` checks UTF-8 first, and strings are skipped
//! eight bytes at a time. The stack of open containers is the bits of one `u128`, which limits the depth to 128.
//!
//! The grammar is exactly RFC 8259, without a byte order mark. Escaped lone surrogates are valid JSON and pass; they
//! fail only when unescaped.

mod incremental;

use std::fmt;

pub(crate) use incremental::SlicedScan;

use super::string_and_token_helpers::{skip_plain_string_bytes, skip_white_space};
use super::{Kind, Value};
use crate::limits::JSON_DEPTH_MAX;

const _: () =
    assert!(JSON_DEPTH_MAX == u128::BITS as usize, "the stack of open containers must fit the bits of a u128");

/// A validated JSON text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Document<'a> {
    /// The top-level value, without surrounding whitespace.
    pub(crate) root: Value<'a>,
}

/// A JSON validation error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JsonError {
    /// The cause.
    pub kind: JsonErrorKind,
    /// The byte offset in the text.
    pub at: usize,
}

/// The cause of a [`JsonError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonErrorKind {
    /// The text is empty or only whitespace.
    Empty,
    /// A byte order mark (U+FEFF) outside a string.
    ByteOrderMark,
    /// A raw NUL byte.
    Nul,
    /// Invalid UTF-8.
    InvalidUtf8,
    /// More than [`JSON_DEPTH_MAX`] levels.
    TooDeep,
    /// A syntax error, with its description.
    Syntax(&'static str),
    /// Data after the top-level value.
    Trailing,
    /// The text is too long for 32-bit offsets.
    TooLong,
}

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.at;
        match self.kind {
            JsonErrorKind::Empty => f.write_str("no JSON value"),
            JsonErrorKind::ByteOrderMark => write!(f, "unexpected byte order mark at byte {at}"),
            JsonErrorKind::Nul => write!(f, "NUL byte at byte {at}"),
            JsonErrorKind::InvalidUtf8 => write!(f, "invalid UTF-8 at byte {at}"),
            JsonErrorKind::TooDeep => {
                write!(f, "nesting deeper than {JSON_DEPTH_MAX} at byte {at}")
            }
            JsonErrorKind::Syntax(rule) => write!(f, "{rule} at byte {at}"),
            JsonErrorKind::Trailing => write!(f, "unexpected data after the JSON value at byte {at}"),
            JsonErrorKind::TooLong => write!(f, "the JSON text is longer than {} bytes", u32::MAX),
        }
    }
}

impl std::error::Error for JsonError {}

/// The byte offsets of a top-level object member, recorded during validation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberSpan {
    /// The name's first byte, after the opening quote.
    pub(crate) name_start: u32,
    /// The name's closing quote.
    pub(crate) name_end: u32,
    /// The value's first byte.
    pub(crate) value_start: u32,
    /// The offset after the value's last byte.
    pub(crate) value_end: u32,
    /// The value's type.
    pub kind: Kind,
    /// Whether the name holds escapes.
    pub(crate) name_escaped: bool,
    /// Whether the value is a string that holds escapes.
    pub(crate) value_escaped: bool,
}

/// Validates a complete JSON text.
///
/// # Errors
/// Returns the first error, except that invalid UTF-8 takes precedence over syntax errors.
pub(crate) fn scan(text: &[u8]) -> Result<Document<'_>, JsonError> {
    scan_members(text, |_| {})
}

/// Validates like [`scan()`], and calls `on_member` for each member of the top-level object.
///
/// # Errors
/// As for [`scan()`]. `on_member` may already have been called.
// A real call adds 3 % to the instructions for a large event, and the compiler does not inline it reliably.
#[inline(always)]
pub fn scan_members(text: &[u8], on_member: impl FnMut(MemberSpan)) -> Result<Document<'_>, JsonError> {
    if u32::try_from(text.len()).is_err() {
        return Err(JsonError { kind: JsonErrorKind::TooLong, at: u32::MAX as usize });
    }
    let utf8 = match simdutf8::basic::from_utf8(text) {
        Ok(utf8) => utf8,
        Err(_) => return Err(locate_utf8_error(text)),
    };
    let mut scanner =
        Scanner::<_, false> { bytes: text, place: ScanPosition::BEGINNING, on_member, slice: ScanSlice::default() };
    let (kind, start, end) = match scanner.scan_document() {
        Ok(document) => document,
        Err(ScanStop::Invalid(error)) => return Err(error),
        // Unreachable: only a sliced scan pauses.
        Err(ScanStop::Pause) => return Err(scanner.error_at_position(JsonErrorKind::Empty)),
    };
    // Both ends are next to ASCII bytes, so they are character boundaries.
    let text = utf8.get(start..end).unwrap_or_default();
    Ok(Document { root: Value { kind, text, start } })
}

/// Locates invalid UTF-8 with a slower second pass.
#[cold]
fn locate_utf8_error(text: &[u8]) -> JsonError {
    let at = std::str::from_utf8(text).err().map_or(0, |error| error.valid_up_to());
    JsonError { kind: JsonErrorKind::InvalidUtf8, at }
}

const NO_MEMBER: MemberSpan = MemberSpan {
    name_start: 0,
    name_end: 0,
    value_start: 0,
    value_end: 0,
    kind: Kind::Null,
    name_escaped: false,
    value_escaped: false,
};

/// Why a scanner stops.
enum ScanStop {
    Invalid(JsonError),
    /// The slice is exhausted. The scan will resume from the last token boundary.
    Pause,
}

/// A scanner's position and nesting state.
#[derive(Debug, Clone, Copy)]
struct ScanPosition {
    /// The next offset, at most the text's length.
    at: usize,
    /// Open containers, at most [`JSON_DEPTH_MAX`].
    depth: usize,
    /// A stack with one bit per open container, set for an object. Bit 0 is the innermost.
    objects: u128,
    /// The top-level member being read.
    member: MemberSpan,
}

impl ScanPosition {
    const BEGINNING: Self = Self { at: 0, depth: 0, objects: 0, member: NO_MEMBER };
}

/// One pass over a text. Only a `SLICED` scanner can pause, so the other has no overhead for pausing.
struct Scanner<'a, F, const SLICED: bool> {
    bytes: &'a [u8],
    place: ScanPosition,
    on_member: F,
    slice: ScanSlice,
}

// Every method is inlined. One call that took `self` would move the scanner's state from registers to memory.
impl<F: FnMut(MemberSpan), const SLICED: bool> Scanner<'_, F, SLICED> {
    /// Scans one value and its surrounding whitespace. Returns the value's type, start and end.
    #[inline(always)]
    fn scan_document(&mut self) -> Result<(Kind, usize, usize), ScanStop> {
        let (kind, start) = self.skip_to_root_value()?;
        while self.scan_value()? || self.close_ended_containers()? {}
        let end = self.place.at;
        self.expect_end_of_input()?;
        Ok((kind, start, end))
    }

    /// Skips to the top-level value. Returns its type and offset.
    #[inline(always)]
    fn skip_to_root_value(&mut self) -> Result<(Kind, usize), ScanStop> {
        self.skip_white_space()?;
        if self.place.at == self.bytes.len() {
            return Err(self.stop_with_error(JsonErrorKind::Empty));
        }
        Ok((Kind::from_first_byte(self.peek()).unwrap_or(Kind::Null), self.place.at))
    }

    /// Checks that only whitespace remains.
    #[inline(always)]
    fn expect_end_of_input(&mut self) -> Result<(), ScanStop> {
        self.skip_white_space()?;
        match self.bytes.get(self.place.at) {
            None => Ok(()),
            Some(0) => Err(self.stop_with_error(JsonErrorKind::Nul)),
            Some(_) => Err(self.stop_with_error(JsonErrorKind::Trailing)),
        }
    }

    /// Scans a scalar or an empty container, or enters a container. Returns whether a value comes next.
    #[inline(always)]
    fn scan_value(&mut self) -> Result<bool, ScanStop> {
        let first = self.peek();
        if self.place.depth == 1 {
            self.place.member.value_start = self.place.at as u32;
            self.place.member.kind = Kind::from_first_byte(first).unwrap_or(Kind::Null);
            self.place.member.value_escaped = false;
        }
        match first {
            b'"' => {
                let escaped = self.scan_string()?;
                if self.place.depth == 1 {
                    self.place.member.value_escaped = escaped;
                }
            }
            b'-' | b'0'..=b'9' => self.scan_number()?,
            b'{' => return self.enter_container(b'}'),
            b'[' => return self.enter_container(b']'),
            b't' => self.scan_literal(b"true")?,
            b'f' => self.scan_literal(b"false")?,
            b'n' => self.scan_literal(b"null")?,
            _ => return Err(self.unexpected_byte_error("expected a value")),
        }
        Ok(false)
    }

    /// Enters a container, or skips it if it is empty. Returns whether a value comes next.
    #[inline(always)]
    fn enter_container(&mut self, close: u8) -> Result<bool, ScanStop> {
        if self.place.depth == JSON_DEPTH_MAX {
            return Err(self.stop_with_error(JsonErrorKind::TooDeep));
        }
        self.place.at += 1;
        self.skip_white_space()?;
        if self.peek() == close {
            self.place.at += 1;
            return Ok(false);
        }
        self.place.depth += 1;
        let object = close == b'}';
        self.place.objects = self.place.objects << 1 | u128::from(object);
        if object {
            self.scan_member_name("expected a member name or `}`")?;
        }
        Ok(true)
    }

    /// Closes every container that ends after a value. Returns whether a value comes next.
    #[inline(always)]
    fn close_ended_containers(&mut self) -> Result<bool, ScanStop> {
        while self.place.depth > 0 {
            self.report_member();
            if self.scan_separator()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `on_member` if the value just scanned belongs to a top-level member.
    #[inline(always)]
    fn report_member(&mut self) {
        if self.place.depth == 1 && self.place.objects & 1 == 1 {
            self.place.member.value_end = self.place.at as u32;
            (self.on_member)(self.place.member);
        }
    }

    /// Scans a comma and any member name after it, or a closing bracket. Returns whether a value comes next.
    #[inline(always)]
    fn scan_separator(&mut self) -> Result<bool, ScanStop> {
        let object = self.place.objects & 1 == 1;
        self.skip_white_space()?;
        match (self.peek(), object) {
            (b',', _) => {
                self.place.at += 1;
                self.skip_white_space()?;
                if object {
                    self.scan_member_name("expected a member name")?;
                }
                Ok(true)
            }
            (b'}', true) | (b']', false) => {
                self.place.at += 1;
                self.place.depth -= 1;
                self.place.objects >>= 1;
                Ok(false)
            }
            (_, true) => Err(self.unexpected_byte_error("expected `,` or `}`")),
            (_, false) => Err(self.unexpected_byte_error("expected `,` or `]`")),
        }
    }

    /// Scans a member's name and colon, up to its value.
    #[inline(always)]
    fn scan_member_name(&mut self, expected: &'static str) -> Result<(), ScanStop> {
        if self.peek() != b'"' {
            return Err(self.unexpected_byte_error(expected));
        }
        let start = self.place.at + 1;
        let escaped = self.scan_string()?;
        if self.place.depth == 1 {
            self.place.member.name_start = start as u32;
            self.place.member.name_end = (self.place.at - 1) as u32;
            self.place.member.name_escaped = escaped;
        }
        self.skip_white_space()?;
        if self.peek() != b':' {
            return Err(self.unexpected_byte_error("expected `:`"));
        }
        self.place.at += 1;
        self.skip_white_space()?;
        Ok(())
    }

    /// Scans a string, including its quotes. Returns whether it contains escapes.
    #[inline(always)]
    fn scan_string(&mut self) -> Result<bool, ScanStop> {
        let start = self.place.at;
        let mut escaped = false;
        self.place.at += 1;
        if SLICED {
            (self.place.at, escaped) = self.slice.saved_progress(start).unwrap_or((start + 1, false));
        }
        loop {
            self.place.at = skip_plain_string_bytes(self.text_within_scan_budget(), self.place.at);
            self.pause_if_scan_budget_spent(start, escaped)?;
            match self.peek() {
                b'"' => {
                    self.place.at += 1;
                    return Ok(escaped);
                }
                b'\\' => {
                    escaped = true;
                    self.scan_escape()?;
                }
                _ => return Err(self.unexpected_byte_error("a control character must be escaped in a string")),
            }
        }
    }

    /// Scans an escape sequence from its backslash.
    #[inline(always)]
    fn scan_escape(&mut self) -> Result<(), ScanStop> {
        self.place.at += 1;
        match self.peek() {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => self.place.at += 1,
            b'u' => {
                self.place.at += 1;
                for _ in 0..4 {
                    if !self.peek().is_ascii_hexdigit() {
                        return Err(self.unexpected_byte_error("expected four hexadecimal digits after \\u"));
                    }
                    self.place.at += 1;
                }
            }
            _ => return Err(self.unexpected_byte_error("invalid escape sequence")),
        }
        Ok(())
    }

    /// Scans a number of any length without computing its value.
    #[inline(always)]
    fn scan_number(&mut self) -> Result<(), ScanStop> {
        if self.peek() == b'-' {
            self.place.at += 1;
        }
        if self.peek() == b'0' {
            self.place.at += 1;
            if self.peek().is_ascii_digit() {
                return Err(self.unexpected_byte_error("a number must not have a leading zero"));
            }
        } else {
            self.scan_digits()?;
        }

        if self.peek() == b'.' {
            self.place.at += 1;
            self.scan_digits()?;
        }

        if matches!(self.peek(), b'e' | b'E') {
            self.place.at += 1;
            if matches!(self.peek(), b'+' | b'-') {
                self.place.at += 1;
            }
            self.scan_digits()?;
        }
        Ok(())
    }

    #[inline(always)]
    fn scan_digits(&mut self) -> Result<(), ScanStop> {
        if !self.peek().is_ascii_digit() {
            return Err(self.unexpected_byte_error("expected a digit"));
        }
        let start = self.place.at;
        if SLICED {
            (self.place.at, _) = self.slice.saved_progress(start).unwrap_or((start, false));
        }
        while self.peek().is_ascii_digit() && !(SLICED && self.place.at >= self.slice.stop) {
            self.place.at += 1;
        }
        self.pause_if_scan_budget_spent(start, false)
    }

    #[inline(always)]
    fn scan_literal(&mut self, word: &'static [u8]) -> Result<(), ScanStop> {
        if !self.bytes.get(self.place.at..).is_some_and(|rest| rest.starts_with(word)) {
            return Err(self.unexpected_byte_error("expected a value"));
        }
        self.place.at += word.len();
        Ok(())
    }

    /// Returns the next byte, or 0 at the end. No rule accepts 0, and [`Scanner::unexpected_byte_error`] distinguishes it from
    /// NUL.
    #[inline(always)]
    fn peek(&self) -> u8 {
        self.bytes.get(self.place.at).copied().unwrap_or(0)
    }

    #[inline(always)]
    fn skip_white_space(&mut self) -> Result<(), ScanStop> {
        let start = self.place.at;
        // Resume only if whitespace starts here. Otherwise a run saved at this offset is a string's or a number's.
        if SLICED && matches!(self.peek(), b' ' | b'\t' | b'\n' | b'\r') {
            (self.place.at, _) = self.slice.saved_progress(start).unwrap_or((start, false));
        }
        self.place.at = skip_white_space(self.text_within_scan_budget(), self.place.at);
        self.pause_if_scan_budget_spent(start, false)
    }

    /// Returns the text up to the end of the current slice.
    #[inline(always)]
    fn text_within_scan_budget(&self) -> &[u8] {
        if SLICED { self.bytes.get(..self.slice.stop).unwrap_or(self.bytes) } else { self.bytes }
    }

    /// Pauses if the slice ended within the run that began at `start`. Saves the progress through a long run, so that
    /// resuming does not rescan it.
    #[inline(always)]
    fn pause_if_scan_budget_spent(&mut self, start: usize, escaped: bool) -> Result<(), ScanStop> {
        if SLICED {
            let at = self.place.at;
            if at - start >= SAVED_RUN_BYTES_MIN {
                self.slice.save_progress(start, at, escaped);
            }
            if at >= self.slice.stop && at < self.bytes.len() {
                return Err(ScanStop::Pause);
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn stop_with_error(&self, kind: JsonErrorKind) -> ScanStop {
        ScanStop::Invalid(self.error_at_position(kind))
    }

    #[inline(always)]
    fn error_at_position(&self, kind: JsonErrorKind) -> JsonError {
        JsonError { kind, at: self.place.at }
    }

    /// Returns the error for the next byte, which breaks `rule`.
    #[inline(always)]
    fn unexpected_byte_error(&self, rule: &'static str) -> ScanStop {
        self.stop_with_error(classify_unexpected_byte(self.bytes, self.place.at, rule))
    }
}

/// Classifies the unexpected byte at `at`. `rule` is the reason unless there is a more specific one.
#[cold]
fn classify_unexpected_byte(bytes: &[u8], at: usize, rule: &'static str) -> JsonErrorKind {
    match bytes.get(at..).unwrap_or_default() {
        [] => JsonErrorKind::Syntax("the JSON text ends too early"),
        [0, ..] => JsonErrorKind::Nul,
        [0xEF, 0xBB, 0xBF, ..] => JsonErrorKind::ByteOrderMark,
        _ => JsonErrorKind::Syntax(rule),
    }
}

/// Shorter runs are rescanned after a pause instead of being saved.
const SAVED_RUN_BYTES_MIN: usize = if cfg!(test) { 3 } else { 256 };

/// The end of the current slice, and the long runs of whitespace, digits or string content scanned since the last token
/// boundary.
#[derive(Debug, Default)]
struct ScanSlice {
    stop: usize,
    /// There are few, because only whitespace, a name, a colon and a value fit between two boundaries.
    runs: Vec<SavedRun>,
}

#[derive(Debug)]
struct SavedRun {
    start: usize,
    /// The offset that the scan has reached.
    at: usize,
    escaped: bool,
}

impl ScanSlice {
    /// Returns the offset reached in the run that begins at `start`, and whether it contains escapes.
    fn saved_progress(&self, start: usize) -> Option<(usize, bool)> {
        self.runs.iter().find(|run| run.start == start).map(|run| (run.at, run.escaped))
    }

    fn save_progress(&mut self, start: usize, at: usize, escaped: bool) {
        self.runs.retain(|run| run.start != start);
        self.runs.push(SavedRun { start, at, escaped });
    }
}

#[cfg(test)]
mod tests;
