//! Validates a JSON text incrementally, so that a large text does not block the event loop.
//!
//! Each call resumes at the last token boundary. Progress through long runs of whitespace, digits or string content is
//! saved ([`ScanSlice`]), so few bytes are scanned twice.
//!
//! Invariants: the result does not depend on the budgets. A call scans at most its budget plus the last token. In the
//! UTF-8 check, [`UTF8_BYTES_PER_COST`] bytes count as one.

use std::ops::Range;

use super::{
    Document, JsonError, JsonErrorKind, MemberSpan, ScanPosition, ScanSlice, ScanStop, Scanner, locate_utf8_error,
};
use crate::wire::json::{Kind, Value};

/// The next step of a [`SlicedScan`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextPart {
    /// Check UTF-8 from this offset.
    Utf8(usize),
    Beginning,
    Value,
    AfterValue,
    Separator,
    End,
    Nothing,
}

/// An incremental [`scan_members`](super::scan_members). Every call must pass the same text.
#[derive(Debug)]
pub(crate) struct SlicedScan {
    next: NextPart,
    place: ScanPosition,
    pub(super) slice: ScanSlice,
    /// The top-level members found so far.
    members: Vec<MemberSpan>,
    kind: Kind,
    start: usize,
    end: usize,
}

impl Default for SlicedScan {
    fn default() -> Self {
        Self {
            next: NextPart::Utf8(0),
            place: ScanPosition::BEGINNING,
            slice: ScanSlice::default(),
            members: Vec::new(),
            kind: Kind::Null,
            start: 0,
            end: 0,
        }
    }
}

impl SlicedScan {
    /// Scans about `budget` more bytes, and subtracts the work done from it. Returns whether the scan is complete.
    ///
    /// # Errors
    /// As for [`scan()`](super::scan()).
    pub(crate) fn walk(&mut self, text: &[u8], budget: &mut usize) -> Result<bool, JsonError> {
        if u32::try_from(text.len()).is_err() {
            return Err(JsonError { kind: JsonErrorKind::TooLong, at: u32::MAX as usize });
        }
        while let NextPart::Utf8(from) = self.next {
            if *budget == 0 {
                return Ok(false);
            }
            self.next = validate_next_utf8_piece(text, from, budget)?;
        }
        if *budget == 0 {
            return Ok(false);
        }
        let before = self.slice.stop;
        self.slice.stop = before.saturating_add(*budget).min(text.len());
        let is_complete = self.scan_syntax(text)?;
        let reached = if is_complete { text.len() } else { self.slice.stop };
        *budget = budget.saturating_sub(reached.saturating_sub(before));
        Ok(is_complete)
    }

    fn scan_syntax(&mut self, text: &[u8]) -> Result<bool, JsonError> {
        let members = &mut self.members;
        let slice = std::mem::take(&mut self.slice);
        let mut scanner =
            Scanner::<_, true> { bytes: text, place: self.place, on_member: |member| members.push(member), slice };

        let result = loop {
            self.place = scanner.place;
            if self.next == NextPart::Nothing {
                break Ok(true);
            }
            if scanner.place.at >= scanner.slice.stop && scanner.place.at < text.len() {
                break Ok(false);
            }

            let step = match self.next {
                NextPart::Utf8(_) | NextPart::Beginning => scanner.skip_to_root_value().map(|(kind, start)| {
                    self.kind = kind;
                    self.start = start;
                    NextPart::Value
                }),
                NextPart::Value => {
                    scanner.scan_value().map(|more| if more { NextPart::Value } else { NextPart::AfterValue })
                }
                NextPart::AfterValue if scanner.place.depth == 0 => {
                    self.end = scanner.place.at;
                    Ok(NextPart::End)
                }
                NextPart::AfterValue => {
                    scanner.report_member();
                    Ok(NextPart::Separator)
                }
                NextPart::Separator => {
                    scanner.scan_separator().map(|more| if more { NextPart::Value } else { NextPart::AfterValue })
                }
                NextPart::End | NextPart::Nothing => scanner.expect_end_of_input().map(|()| NextPart::Nothing),
            };

            match step {
                Ok(next) => {
                    self.next = next;
                    scanner.slice.runs.clear();
                }
                Err(ScanStop::Pause) => break Ok(false),
                Err(ScanStop::Invalid(error)) => break Err(error),
            }
        };

        self.slice = scanner.slice;
        result
    }

    /// Returns the number of top-level members found so far.
    #[must_use]
    pub(crate) fn members(&self) -> usize {
        self.members.len()
    }

    /// Returns the top-level value's type, once the scan is complete.
    #[must_use]
    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the top-level value's byte range, once the scan is complete.
    #[must_use]
    pub(crate) fn range(&self) -> Range<usize> {
        self.start..self.end
    }

    /// Returns the document and its top-level members, once the scan is complete.
    ///
    /// # Errors
    /// The value is invalid UTF-8, which is possible only if `text` is not the scanned text.
    pub(crate) fn finish<'a>(&self, text: &'a [u8]) -> Result<(Document<'a>, &[MemberSpan]), JsonError> {
        let value = text.get(self.start..self.end).unwrap_or_default();
        let Ok(text) = simdutf8::basic::from_utf8(value) else { return Err(locate_utf8_error(text)) };
        Ok((Document { root: Value { kind: self.kind, text, start: self.start } }, &self.members))
    }
}

/// Checks the UTF-8 of the next piece, which starts at `from` and ends on a character boundary.
fn validate_next_utf8_piece(text: &[u8], from: usize, budget: &mut usize) -> Result<NextPart, JsonError> {
    let mut end = from.saturating_add(budget.saturating_mul(UTF8_BYTES_PER_COST)).min(text.len());
    // Back up to a character boundary. A character has at most three continuation bytes.
    for _ in 0..3 {
        if text.get(end).is_some_and(|byte| byte & 0xC0 == 0x80) && end > from + 1 {
            end -= 1;
        }
    }
    let piece = text.get(from..end).unwrap_or_default();
    if simdutf8::basic::from_utf8(piece).is_err() {
        return Err(locate_utf8_error(text));
    }
    *budget = budget.saturating_sub(1 + piece.len() / UTF8_BYTES_PER_COST);
    Ok(if end == text.len() { NextPart::Beginning } else { NextPart::Utf8(end) })
}

/// The number of bytes whose UTF-8 check costs as much as scanning one byte.
const UTF8_BYTES_PER_COST: usize = 8;
