//! Copies a JSON object or array without some of its parts, preserving all other bytes.
//!
//! A [`SplicePart`] is a member or element with its surrounding whitespace. The output joins the kept parts with
//! commas.
//!
//! The caller decides about a part before its value is scanned, and nested containers are written in the same pass, so
//! the cost does not grow with nesting depth. A [`JsonContainerScan`] holds only offsets, so the pass can pause anywhere.

use crate::wire::json::{self, Kind};

/// A member or element.
#[derive(Debug, Clone, Copy)]
pub(super) struct SplicePart<'a> {
    /// The member's name as written; empty for an element.
    pub(super) name: &'a str,
    pub(super) kind: Kind,
    pub(super) span: PartSpan,
}

/// The offsets of a part (just after the preceding separator) and of its value.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartSpan {
    pub(super) from: usize,
    pub(super) value: usize,
}

/// The scan position in an object or array.
#[derive(Debug, Clone, Copy)]
pub(super) struct JsonContainerScan {
    /// The offset of the opening bracket.
    start: usize,
    /// The offset of the next part or, at the end, of the closing bracket.
    at: usize,
    is_object: bool,
    empty: bool,
}

impl JsonContainerScan {
    /// Starts scanning the container at `start`. `text` must be valid JSON.
    fn scan_from(text: &str, start: usize) -> Self {
        let is_object = text.as_bytes().get(start) == Some(&b'{');
        Self { start, at: start + 1, is_object, empty: true }
    }

    /// Starts scanning the container at `start`, and writes its opening bracket.
    pub(super) fn start_and_write_opening_bracket(text: &str, start: usize, out: &mut Vec<u8>) -> Self {
        let container = Self::scan_from(text, start);
        out.push(if container.is_object { b'{' } else { b'[' });
        container
    }

    /// Returns a copy positioned at the first part.
    pub(super) fn rewound_to_start(&self) -> Self {
        Self { at: self.start + 1, empty: true, ..*self }
    }

    /// Returns the next part. Call [`Self::advance_past_value`] after scanning its value.
    pub(super) fn next_member_or_element<'a>(&mut self, text: &'a str) -> Option<SplicePart<'a>> {
        let bytes = text.as_bytes();
        let from = self.at;
        let mut at = json::skip_white_space(bytes, from);
        if matches!(bytes.get(at)?, b'}' | b']') {
            self.at = at;
            return None;
        }
        let mut name = "";
        if self.is_object {
            let name_end = json::string_end(bytes, at + 1)?;
            name = text.get(at + 1..name_end - 1)?;
            let colon = json::skip_white_space(bytes, name_end);
            at = json::skip_white_space(bytes, colon + 1);
        }
        Some(SplicePart { name, kind: Kind::from_first_byte(*bytes.get(at)?)?, span: PartSpan { from, value: at } })
    }

    /// Advances past a value that ends at `end`. Returns the offset of the following comma or bracket.
    pub(super) fn advance_past_value(&mut self, text: &str, end: usize) -> usize {
        let bytes = text.as_bytes();
        let separator = json::skip_white_space(bytes, end);
        self.at = separator + usize::from(bytes.get(separator) == Some(&b','));
        separator
    }

    /// Writes a comma unless this is the first part in the output.
    pub(super) fn write_comma_unless_first<'o>(&mut self, out: &'o mut Vec<u8>) -> &'o mut Vec<u8> {
        if !self.empty {
            out.push(b',');
        }
        self.empty = false;
        out
    }

    /// Writes the closing bracket and returns the offset after it in `text`. An originally empty container keeps its
    /// whitespace.
    pub(super) fn write_closing_bracket(self, text: &str, out: &mut Vec<u8>) -> usize {
        let inside = text.get(self.start + 1..self.at).unwrap_or_default();
        if self.empty && inside.trim_start().is_empty() {
            out.extend_from_slice(inside.as_bytes());
        }
        out.push(if self.is_object { b'}' } else { b']' });
        self.at + 1
    }
}

pub(super) fn copy_range(text: &str, from: usize, to: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(text.as_bytes().get(from..to).unwrap_or_default());
}
