//! Finds the characters that an editor does not show, so that a parse error can name them.
//!
//! Text that is pasted from a web page or a chat often has one. A description reveals no other part of the text, which
//! may be a secret.

use std::fmt;

/// Returns whether a character is not drawn or looks like a space, except the space itself. The watch page's `text.js`
/// has the same rule.
pub(crate) fn is_invisible(character: char) -> bool {
    match character {
        ' '..='~' => false,
        // The default-ignorable letters and marks, and the blank Braille pattern.
        '\u{34f}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}' | '\u{180b}'..='\u{180f}' | '\u{2800}' => true,
        '\u{3164}' | '\u{fe00}'..='\u{fe0f}' | '\u{ffa0}' | '\u{e0100}'..='\u{e01ef}' => true,
        // `escape_debug` escapes the categories Other and Separator, and also a combining mark that starts a string.
        _ => character.escape_debug().len() > 1 && String::from_iter(['a', character]).escape_debug().count() > 2,
    }
}

/// Returns the name and the code point of an invisible character, unless it is a tab or a line ending.
pub(crate) fn name_if_invisible(character: char) -> Option<String> {
    let name = match character {
        '\t' | '\n' | '\r' => return None,
        _ if !is_invisible(character) => return None,
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
        '\u{ad}' => "a soft hyphen",
        '\u{200b}' => "a zero-width space",
        '\u{feff}' => "a byte order mark",
        _ if character.is_control() => "a control character",
        _ if character.is_whitespace() => "a special space",
        _ => "an invisible character",
    };
    Some(format!("{name} (U+{:04X})", u32::from(character)))
}

/// An invisible character in a text. Its line and its column count from 1.
#[derive(Debug)]
pub(crate) struct InvisibleCharacter {
    pub(crate) name: String,
    pub(crate) line: usize,
    pub(crate) column: usize,
}

impl InvisibleCharacter {
    /// Finds the one that is nearest to the byte offset `error_at` within its line. Without an offset, finds the first.
    pub(crate) fn find(text: &str, error_at: Option<usize>) -> Option<Self> {
        let line_start = |at: usize| text[..at].rfind('\n').map_or(0, |line_break| line_break + 1);
        let error_at = error_at.map(|at| text.floor_char_boundary(at));
        let start = error_at.map_or(0, line_start);
        let end = error_at.and_then(|at| Some(at + text[at..].find('\n')?)).unwrap_or(text.len());

        let characters = text[start..end].char_indices();
        let named = characters.filter_map(|(at, character)| Some((start + at, name_if_invisible(character)?)));
        let (at, name) = named.min_by_key(|(at, _)| at.abs_diff(error_at.unwrap_or(0)))?;

        let line = text[..at].matches('\n').count() + 1;
        Some(Self { name, line, column: text[line_start(at)..at].chars().count() + 1 })
    }
}

impl fmt::Display for InvisibleCharacter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} has {} at column {}", self.line, self.name, self.column)
    }
}

/// Returns a parse error's `problem`, followed by any invisible character in the line of the byte offset `error_at`.
/// If the parser gives no offset, a character in any line of `text` counts.
pub fn with_invisible_character(problem: impl fmt::Display, text: &str, error_at: Option<usize>) -> String {
    match InvisibleCharacter::find(text, error_at) {
        Some(found) => format!("{problem}; {found}"),
        None => problem.to_string(),
    }
}
