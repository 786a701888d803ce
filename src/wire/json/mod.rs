//! Validates, navigates and writes JSON as text, without building a tree.
//!
//! Validation follows RFC 8259, requires UTF-8 without a byte order mark, and limits nesting to
//! [`JSON_DEPTH_MAX`](crate::limits::JSON_DEPTH_MAX). Values are slices of the source, so numbers are forwarded with
//! their exact digits.
//!
//! Invariants: a [`Value`] spans exactly one value of validated text. Every offset fits in `u32`, because [`scan()`]
//! rejects longer texts. Navigating unvalidated text gives meaningless results, but never panics. Nothing recurses.

mod object;
mod scan;
mod string_and_token_helpers;

use std::ops::Range;

pub(crate) use object::{ObjectWriter, array};
pub use scan::scan_members;
pub(crate) use scan::{Document, JsonError, JsonErrorKind, MemberSpan, SlicedScan, scan};
pub(crate) use string_and_token_helpers::{
    ValueWalk, compact, compact_some, has_line_break, integer, quoted, skip_white_space, string_end, unescape,
    unescape_into, write_number, write_string,
};

use string_and_token_helpers::find_value_end;

/// The type of a JSON value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// `{…}`
    Object,
    /// `[…]`
    Array,
    /// `"…"`
    String,
    /// A number of any size and precision.
    Number,
    /// `true`
    True,
    /// `false`
    False,
    /// `null`
    Null,
}

impl Kind {
    /// Returns the type of a value that begins with the byte `first`, if any can.
    #[must_use]
    pub(crate) fn from_first_byte(first: u8) -> Option<Self> {
        Some(match first {
            b'{' => Self::Object,
            b'[' => Self::Array,
            b'"' => Self::String,
            b'-' | b'0'..=b'9' => Self::Number,
            b't' => Self::True,
            b'f' => Self::False,
            b'n' => Self::Null,
            _ => return None,
        })
    }
}

/// One value in validated JSON text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Value<'a> {
    /// The value's type.
    pub kind: Kind,
    /// The exact source text, including quotes and brackets.
    pub text: &'a str,
    /// The byte offset in the source.
    pub start: usize,
}

/// Returns the value at offset `start` of validated text.
#[must_use]
pub(crate) fn value_at(text: &str, start: usize) -> Option<Value<'_>> {
    let kind = Kind::from_first_byte(*text.as_bytes().get(start)?)?;
    let end = find_value_end(text.as_bytes(), start)?;
    Some(Value { kind, text: text.get(start..end)?, start })
}

impl<'a> Value<'a> {
    /// Returns the value's byte range in the source.
    #[must_use]
    pub(crate) fn range(&self) -> Range<usize> {
        self.start..self.start + self.text.len()
    }

    /// Returns a string's content without unescaping it, or `None` for any other type.
    #[must_use]
    pub(crate) fn raw_string(&self) -> Option<&'a str> {
        match self.kind {
            Kind::String => self.text.get(1..self.text.len().checked_sub(1)?),
            _ => None,
        }
    }

    /// Returns a number or a numeric string, rounded down and clamped to 64 bits.
    pub(crate) fn to_i64_floor(self) -> Option<i64> {
        let number = self.raw_string().unwrap_or(self.text);
        let rounded = || number.parse::<f64>().ok().filter(|value| value.is_finite()).map(|value| value.floor() as i64);
        integer(number).or_else(rounded)
    }

    /// Iterates over an object's members in source order, including duplicates. Empty for any other type.
    #[must_use]
    pub(crate) fn members(&self) -> Members<'a> {
        Members { walk: ContainerCursor::new(self, Kind::Object) }
    }

    /// Iterates over an array's elements. Empty for any other type.
    #[must_use]
    pub(crate) fn elements(&self) -> Elements<'a> {
        Elements { walk: ContainerCursor::new(self, Kind::Array) }
    }
}

/// A member of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Member<'a> {
    /// The name without quotes, still escaped. Call [`unescape`] before comparing it.
    pub name: &'a str,
    /// The byte offset of `name` in the source, after the opening quote.
    pub(crate) name_start: usize,
    /// The member's value.
    pub value: Value<'a>,
}

impl Member<'_> {
    /// Returns the byte range in the source, from the name's opening quote to the end of the value.
    #[must_use]
    pub(crate) fn range(&self) -> Range<usize> {
        self.name_start.saturating_sub(1)..self.value.range().end
    }
}

/// Iterator of [`Value::members`].
#[derive(Debug, Clone)]
pub(crate) struct Members<'a> {
    walk: ContainerCursor<'a>,
}

impl<'a> Iterator for Members<'a> {
    type Item = Member<'a>;

    fn next(&mut self) -> Option<Member<'a>> {
        let walk = &mut self.walk;
        walk.skip_separator()?;
        let name_start = walk.at + 1;
        let name_end = string_end(walk.text.as_bytes(), name_start)?;
        let name = walk.text.get(name_start..name_end - 1)?;
        walk.at = skip_white_space(walk.text.as_bytes(), name_end) + 1;
        let value = walk.next_value()?;
        Some(Member { name, name_start: walk.origin + name_start, value })
    }
}

/// Iterator of [`Value::elements`].
#[derive(Debug, Clone)]
pub(crate) struct Elements<'a> {
    walk: ContainerCursor<'a>,
}

impl<'a> Iterator for Elements<'a> {
    type Item = Value<'a>;

    fn next(&mut self) -> Option<Value<'a>> {
        self.walk.skip_separator()?;
        self.walk.next_value()
    }
}

/// A position inside a container's text.
#[derive(Debug, Clone)]
struct ContainerCursor<'a> {
    /// The container's text, or empty if the value has the wrong type.
    text: &'a str,
    /// The container's offset in the source.
    origin: usize,
    /// The next offset in `text`, at most `text.len() + 1`.
    at: usize,
}

impl<'a> ContainerCursor<'a> {
    fn new(value: &Value<'a>, kind: Kind) -> Self {
        let text = if value.kind == kind { value.text } else { "" };
        Self { text, origin: value.start, at: 0 }
    }

    /// Skips the opening bracket or a comma, and any whitespace. Returns `None` at the closing bracket.
    fn skip_separator(&mut self) -> Option<()> {
        let bytes = self.text.as_bytes();
        self.at = skip_white_space(bytes, self.at);
        if !matches!(bytes.get(self.at)?, b'{' | b'[' | b',') {
            return None;
        }
        self.at = skip_white_space(bytes, self.at + 1);
        if matches!(bytes.get(self.at)?, b'}' | b']') {
            return None;
        }
        Some(())
    }

    /// Returns the next value, and advances past it.
    fn next_value(&mut self) -> Option<Value<'a>> {
        let bytes = self.text.as_bytes();
        let start = skip_white_space(bytes, self.at);
        let kind = Kind::from_first_byte(*bytes.get(start)?)?;
        let end = find_value_end(bytes, start)?;
        self.at = end;
        Some(Value { kind, text: self.text.get(start..end)?, start: self.origin + start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member_pairs(text: &str) -> Vec<(&str, &str)> {
        let document = scan(text.as_bytes()).unwrap();
        document.root.members().map(|m| (m.name, m.value.text)).collect()
    }

    #[test]
    fn members_come_in_order_with_their_exact_text() {
        assert_eq!(
            member_pairs(" { \"a\" : [1, {\"]\":2}] ,\"b\\u0041\":\"x\\\"}\", \"a\":-1.5e+3 , \"\":{} } "),
            [("a", "[1, {\"]\":2}]"), ("b\\u0041", "\"x\\\"}\""), ("a", "-1.5e+3"), ("", "{}")]
        );
        assert_eq!(member_pairs("{}"), []);
        assert_eq!(member_pairs("{ }"), []);
        assert_eq!(member_pairs("[1]"), [], "an array has no members");
    }

    #[test]
    fn elements_come_in_order_with_their_kinds() {
        let document = scan(b"[ {} , [],\"s\",1,true,false,null ]").unwrap();
        let kinds: Vec<Kind> = document.root.elements().map(|value| value.kind).collect();
        let expected = [Kind::Object, Kind::Array, Kind::String, Kind::Number, Kind::True, Kind::False, Kind::Null];
        assert_eq!(kinds, expected);
        assert_eq!(scan(b"[\t]").unwrap().root.elements().count(), 0);
        assert_eq!(scan(b"{\"a\":1}").unwrap().root.elements().count(), 0, "an object has no elements");
    }

    #[test]
    fn ranges_point_into_the_source_at_any_nesting() {
        let source = "  {\"a\":{\"b\":[ 10, \"ü\" , {\"c\":null}]}}\n";
        let document = scan(source.as_bytes()).unwrap();
        let mut values = vec![document.root];
        let mut seen = 0;
        while let Some(value) = values.pop() {
            seen += 1;
            assert_eq!(&source[value.range()], value.text);
            for member in value.members() {
                assert_eq!(&source[member.name_start..][..member.name.len()], member.name);
                assert!(source[member.range()].starts_with('"'));
                assert!(source[member.range()].ends_with(member.value.text));
                values.push(member.value);
            }
            values.extend(value.elements());
        }
        assert_eq!(seen, 7);
    }

    #[test]
    fn iterating_over_truncated_json_ends_without_panic() {
        let text = "{\"a\":[1,{\"b\":\"\\u00fc\"}],\"c\":tru";
        for end in 0..=text.len() {
            for kind in [Kind::Object, Kind::Array] {
                let value = Value { kind, text: &text[..end], start: 0 };
                assert!(value.members().count() <= 2);
                assert!(value.elements().count() <= 2);
            }
        }
    }

    #[test]
    fn raw_string_returns_the_content_between_the_quotes() {
        assert_eq!(scan(b"\"a\\n\"").unwrap().root.raw_string(), Some("a\\n"));
        assert_eq!(scan(b"\"\"").unwrap().root.raw_string(), Some(""));
        assert_eq!(scan(b"1").unwrap().root.raw_string(), None);
    }
}
