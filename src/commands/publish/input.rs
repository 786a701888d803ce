//! Splits the input of `pub` into events as it arrives. The input is any sequence of JSON objects and arrays of
//! objects: NDJSON, pretty-printed events or the output of `jq`.
//!
//! An event on one line keeps its bytes. An event that spans lines loses only the whitespace between its tokens.
//!
//! Blank lines, CRLF and byte order marks are accepted.

use std::io::{self, BufReader, Read};
use std::mem;

use super::read_ahead::ReadAhead;
use crate::base::text_encoding::DecodingReader;
use crate::client::sse_reader::MESSAGE_BYTES_MAX;
use crate::wire::json::{compact, has_line_break, scan};

/// Maximum bytes per read, and therefore the approximate maximum size of a batch.
const READ_BYTES: usize = 1 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InputEvent {
    /// The line on which the event starts, counted from 1.
    pub(crate) line: usize,
    /// The event as one line of JSON, without a line ending.
    pub(crate) json: Vec<u8>,
}

/// Passes the events that each read completes to `publish`. Every event before an error in the input is passed on.
pub(super) fn read_events(
    source: impl Read + Send + 'static,
    mut publish: impl FnMut(Vec<InputEvent>) -> Result<(), String>,
) -> Result<(), String> {
    let unreadable = |error: io::Error| format!("cannot read the input: {error}");
    let text = DecodingReader::new(BufReader::with_capacity(READ_BYTES, source));
    let mut source = ReadAhead::start(text, READ_BYTES).map_err(unreadable)?;
    let mut splitter = EventSplitter::default();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let count = match source.read(&mut buffer) {
            Ok(0) => return splitter.finish(),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(invalid_line_error(splitter.line_breaks + 1, &error.to_string()));
            }
            read => read.map_err(unreadable)?,
        };
        let split = buffer[..count].iter().try_for_each(|byte| splitter.push_byte(*byte));
        publish(mem::take(&mut splitter.complete))?;
        split?;
    }
}

/// Finds where events start and end. The relay validates their contents.
#[derive(Debug, Default)]
struct EventSplitter {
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
}

impl EventSplitter {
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
            // Concatenated files can have a byte order mark before any event.
            _ if byte.is_ascii_whitespace() || "\u{feff}".as_bytes().contains(&byte) => {}
            _ => {
                return Err(invalid_line_error(
                    line,
                    &format!("expected '{{' to start an event, found '{}'", byte.escape_ascii()),
                ));
            }
        }
        Ok(())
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
            _ => {}
        }

        if self.event.len() == MESSAGE_BYTES_MAX {
            return Err(format!("line {}: the event is larger than {} MiB", self.event_line, MESSAGE_BYTES_MAX >> 20));
        }
        self.event.push(byte);
        if self.depth == 0 { self.end_event() } else { Ok(()) }
    }

    fn end_event(&mut self) -> Result<(), String> {
        let mut json = mem::take(&mut self.event);
        if has_line_break(&json) {
            // Validate first: removing whitespace would turn the invalid `1 2` into `12`.
            scan(&json).map_err(|error| {
                let line_breaks = json.iter().take(error.at).filter(|byte| **byte == b'\n').count();
                invalid_line_error(self.event_line + line_breaks, &format!("{error} of the event"))
            })?;
            compact(&mem::take(&mut json), &mut json);
        }
        self.complete.push(InputEvent { line: self.event_line, json });
        Ok(())
    }

    fn finish(&self) -> Result<(), String> {
        if self.depth > 0 {
            return Err(invalid_line_error(self.event_line, "the event is incomplete at the end of the input"));
        }
        self.array_line.map_or(Ok(()), |line| Err(invalid_line_error(line, "the array has no closing ']'")))
    }
}

fn invalid_line_error(line: usize, reason: &str) -> String {
    format!("line {line}: invalid-json: {reason}")
}
