//! Escapes characters that could move a terminal's cursor, reorder its text or hide part of it.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use crate::base::invisible_characters::is_invisible;

/// Returns `text` on one line, with control, bidirectional and invisible characters written as JSON escapes.
pub(crate) fn escape_unprintable(text: &str) -> Cow<'_, str> {
    escape_matching_characters(text, needs_escape)
}

/// Escapes a question's text. The reader may approve it, so this also escapes the invisible characters of normal prose.
#[cfg(feature = "client")]
pub(crate) fn escape_question_text(text: &str) -> Cow<'_, str> {
    escape_matching_characters(text, is_invisible)
}

/// Spares the joiners, presentation selectors and spaces that scripts and emoji need.
fn needs_escape(character: char) -> bool {
    let is_space = matches!(character, '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{3000}');
    is_invisible(character) && !is_space && !matches!(character, '\u{200c}' | '\u{200d}' | '\u{fe0e}' | '\u{fe0f}')
}

fn escape_matching_characters(text: &str, is_escaped: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !is_escaped(character) => escaped.push(character),
            '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            _ => escaped.extend(character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}"))),
        }
    }
    escaped.into()
}

/// The output of a command. On a terminal, it escapes the unsafe characters that JSON strings may contain literally,
/// so printed JSON is safe and keeps its value. C0 controls pass, because commands use them for colour and layout.
/// Output to a pipe or a file is unchanged.
pub(crate) struct TerminalOutput<'a> {
    out: &'a mut dyn Write,
    is_terminal: bool,
}

impl<'a> TerminalOutput<'a> {
    /// Wraps standard output. Each write must consist of whole UTF-8 characters.
    pub(crate) fn new(out: &'a mut dyn Write) -> Self {
        Self { out, is_terminal: io::stdout().is_terminal() }
    }
}

impl Write for TerminalOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.out.write(bytes);
        }
        let text = String::from_utf8_lossy(bytes);
        self.out.write_all(
            escape_matching_characters(&text, |character| character >= ' ' && needs_escape(character)).as_bytes(),
        )?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
