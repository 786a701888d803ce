//! Splits the input of `pub`, or a trace of `aep-load`, into events. The input is any sequence of JSON objects and
//! arrays of objects: NDJSON, pretty-printed events or the output of `jq`.
//!
//! An event on one line keeps its bytes. An event that spans lines loses only the whitespace between its tokens.
//!
//! Blank lines, CRLF and byte order marks are accepted.

use std::mem;

use crate::base::invisible_characters::{InvisibleCharacter, name_if_invisible};
use crate::wire::json::{compact, has_line_break, scan};

/// An event and its place in the input.
#[derive(Debug, PartialEq, Eq)]
pub struct InputEvent {
    /// The line on which the event starts, counted from 1.
    pub line: usize,
    /// The event as one line of JSON, without a line ending.
    pub json: Vec<u8>,
}

/// Finds where events start and end. The relay validates their contents.
#[derive(Debug, Default)]
pub struct EventSplitter {
    event_bytes_max: usize,
    complete: Vec<InputEvent>,
    line_breaks: usize,
    /// The line on which the enclosing array starts.
    array_line: Option<usize>,
    /// The line on which the current event starts.
    event_line: usize,
    event: Vec<u8>,
    /// The number of unclosed braces in the current event.
    depth: usize,
    in_string: bool,
    after_backslash: bool,
    /// Whether the current event has a byte outside its strings that JSON never allows there.
    has_foreign_byte: bool,
    /// The first bytes of a character between events.
    partial_character: Vec<u8>,
}

impl EventSplitter {
    /// Creates a splitter that fails if an event has more than `event_bytes_max` bytes.
    #[must_use]
    pub fn new(event_bytes_max: usize) -> Self {
        Self { event_bytes_max, ..Self::default() }
    }

    /// Reads the next part of the input, which is UTF-8. A part may end within a character.
    ///
    /// # Errors
    /// The input is invalid. The error names the line, and the events before it can still be taken.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), String> {
        bytes.iter().try_for_each(|byte| self.push_byte(*byte))
    }

    /// Returns the events that have been completed since the last call.
    pub fn take_events(&mut self) -> Vec<InputEvent> {
        mem::take(&mut self.complete)
    }

    /// Returns an error for the line that is being read.
    pub(crate) fn error_in_current_line(&self, reason: &str) -> String {
        invalid_line_error(self.line_breaks + 1, reason)
    }

    fn push_byte(&mut self, byte: u8) -> Result<(), String> {
        self.line_breaks += usize::from(byte == b'\n');
        if self.depth == 0 { self.push_byte_between_events(byte) } else { self.push_byte_inside_event(byte) }
    }

    fn push_byte_between_events(&mut self, byte: u8) -> Result<(), String> {
        let line = self.line_breaks + 1;
        match (byte, self.array_line) {
            (b'{', _) => (self.event, self.event_line, self.depth) = (vec![byte], line, 1),
            (b'[', None) => self.array_line = Some(line),
            (b']', Some(_)) => self.array_line = None,
            (b',', Some(_)) => {}
            _ if byte.is_ascii_whitespace() => {}
            _ => return self.push_other_byte_between_events(byte),
        }
        Ok(())
    }

    /// Accepts only a byte order mark, which concatenated files can have before any event.
    fn push_other_byte_between_events(&mut self, byte: u8) -> Result<(), String> {
        self.partial_character.push(byte);
        let Some(character) = str::from_utf8(&self.partial_character).ok().and_then(|text| text.chars().next()) else {
            return Ok(());
        };
        self.partial_character.clear();
        if character == '\u{feff}' {
            return Ok(());
        }

        let found = name_if_invisible(character).unwrap_or_else(|| format!("'{}'", character.escape_debug()));
        Err(self.error_in_current_line(&format!("expected '{{' to start an event, found {found}")))
    }

    fn push_byte_inside_event(&mut self, byte: u8) -> Result<(), String> {
        match (self.in_string, byte) {
            (true, b'\n') => {
                return Err(invalid_line_error(self.line_breaks, "a JSON string in the input has no closing quote"));
            }
            (true, _) if self.after_backslash => self.after_backslash = false,
            (true, b'\\') => self.after_backslash = true,
            (_, b'"') => self.in_string = !self.in_string,
            (false, b'{') if matches!(self.event.trim_ascii_end().last(), Some(b':' | b',' | b'[')) => self.depth += 1,
            // Without this check, one truncated line would swallow the rest of an endless input.
            (false, b'{') => {
                return Err(invalid_line_error(
                    self.event_line,
                    "the event is incomplete, or a comma or colon is missing before a '{'",
                ));
            }
            (false, b'}') => self.depth -= 1,
            (false, b' '..=b'~' | b'\t' | b'\n' | b'\r') | (true, _) => {}
            (false, _) => self.has_foreign_byte = true,
        }

        if self.event.len() == self.event_bytes_max {
            return Err(format!(
                "line {}: the event is larger than {} MiB",
                self.event_line,
                self.event_bytes_max >> 20
            ));
        }
        self.event.push(byte);
        if self.depth == 0 { self.end_event() } else { Ok(()) }
    }

    fn end_event(&mut self) -> Result<(), String> {
        let mut json = mem::take(&mut self.event);
        if has_line_break(&json) || self.has_foreign_byte {
            // Validate first: removing whitespace would turn the invalid `1 2` into `12`.
            scan(&json).map_err(|error| {
                let line_breaks = json.iter().take(error.at).filter(|byte| **byte == b'\n').count();
                let invisible = InvisibleCharacter::find(&String::from_utf8_lossy(&json), Some(error.at));
                let note = invisible.map(|found| format!("; the line has {}", found.name)).unwrap_or_default();
                invalid_line_error(self.event_line + line_breaks, &format!("{error} of the event{note}"))
            })?;
            compact(&mem::take(&mut json), &mut json);
        }
        self.complete.push(InputEvent { line: self.event_line, json });
        Ok(())
    }

    /// Ends the input.
    ///
    /// # Errors
    /// The input ends within an event or an array.
    pub fn finish(&self) -> Result<(), String> {
        if self.depth > 0 {
            return Err(invalid_line_error(self.event_line, "the event is incomplete at the end of the input"));
        }
        self.array_line.map_or(Ok(()), |line| Err(invalid_line_error(line, "the array has no closing ']'")))
    }
}

fn invalid_line_error(line: usize, reason: &str) -> String {
    format!("line {line}: invalid-json: {reason}")
}
