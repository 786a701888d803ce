//! Looks up the top-level members of a JSON object by their unescaped names.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

use crate::wire::json::{Document, Kind, MemberSpan, Value, scan_members, unescape};

/// Maximum members per object. The check for duplicates is quadratic.
pub(crate) const MEMBERS_MAX: usize = 64;
/// Maximum escaped length of a member name. Every known name fits, however it is escaped.
const NAME_BYTES_MAX: usize = 256;
/// Maximum escaped length of a string that is decoded. Decoding is not split into slices.
const TEXT_BYTES_MAX: usize = 256 << 10;

/// Decodes a string. Returns `None` for other values, and for strings above 256 KiB.
#[must_use]
#[inline]
pub(crate) fn decode_string(value: Value<'_>) -> Option<Cow<'_, str>> {
    if value.text.len() > TEXT_BYTES_MAX { None } else { value.string() }
}

/// Decodes a string for people to read, like [`decode_string`], but replaces each lone surrogate with U+FFFD.
pub(in crate::devices) fn decode_string_lossy(value: Value<'_>) -> Option<Cow<'_, str>> {
    if value.text.len() > TEXT_BYTES_MAX { None } else { value.string_lossy() }
}

/// A JSON object with at most [`MEMBERS_MAX`] members, which have distinct names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlatObject<'a> {
    root: Value<'a>,
    members: &'a [MemberSpan],
}

impl<'a> FlatObject<'a> {
    /// Parses an object, overwriting `members` with its members' positions.
    #[must_use]
    pub(crate) fn read(text: &'a [u8], members: &'a mut Vec<MemberSpan>) -> Option<Self> {
        members.clear();
        let keep = |member| {
            if members.len() <= MEMBERS_MAX {
                members.push(member);
            }
        };
        let document = scan_members(text, keep).ok()?;
        Self::from_members(document, members)
    }

    /// Validates the result of a scan.
    #[must_use]
    pub(crate) fn from_members(document: Document<'a>, members: &'a [MemberSpan]) -> Option<Self> {
        let object = Self { root: document.root, members };
        let is_short = |member: &MemberSpan| (member.name_end - member.name_start) as usize <= NAME_BYTES_MAX;
        let is_flat = object.root.kind == Kind::Object && members.len() <= MEMBERS_MAX && members.iter().all(is_short);
        (is_flat && !object.has_duplicates()).then_some(object)
    }

    fn has_duplicates(&self) -> bool {
        if self.members.iter().any(|member| member.name_escaped) {
            // The set unescapes each name only once.
            let mut names = BTreeSet::new();
            return !self.members.iter().all(|member| names.insert(self.member_name(member)));
        }
        let is_before = |index: usize, member: &MemberSpan| {
            let name = self.member_name(member);
            self.members.iter().take(index).any(|other| self.member_has_name(other, &name))
        };
        self.members.iter().enumerate().any(|(index, member)| is_before(index, member))
    }

    fn member_has_name(&self, member: &MemberSpan, name: &str) -> bool {
        // Most names differ in length.
        let may_be = member.name_escaped || (member.name_end - member.name_start) as usize == name.len();
        may_be && self.member_name(member) == name
    }

    fn member_name(&self, member: &MemberSpan) -> Cow<'a, str> {
        let name = self.text_between_offsets(member.name_start, member.name_end);
        // A name with a lone surrogate stays escaped, and matches no known name.
        if member.name_escaped { unescape(name).unwrap_or(Cow::Borrowed(name)) } else { Cow::Borrowed(name) }
    }

    fn text_between_offsets(&self, start: u32, end: u32) -> &'a str {
        let range = (start as usize - self.root.start)..(end as usize - self.root.start);
        self.root.text.get(range).unwrap_or_default()
    }

    fn member_index(&self, name: &str) -> Option<usize> {
        self.members.iter().position(|member| self.member_has_name(member, name))
    }

    /// Returns a member's value.
    #[must_use]
    pub(crate) fn get(&self, name: &str) -> Option<Value<'a>> {
        let member = self.members.get(self.member_index(name)?)?;
        let text = self.text_between_offsets(member.value_start, member.value_end);
        Some(Value { kind: member.kind, text, start: member.value_start as usize })
    }

    /// Returns an optional member. Null counts as absent.
    pub(crate) fn non_null_member(&self, name: &str) -> Option<Value<'a>> {
        self.get(name).filter(|value| value.kind != Kind::Null)
    }

    /// Returns a string member, decoded.
    #[must_use]
    pub(crate) fn string(&self, name: &str) -> Option<Cow<'a, str>> {
        decode_string(self.get(name)?)
    }

    /// Returns the range to delete to remove a member and its comma.
    #[must_use]
    pub(crate) fn member_removal_range(&self, name: &str) -> Option<Range<usize>> {
        let index = self.member_index(name)?;
        let member = self.members.get(index)?;
        let start = member.name_start as usize - 1;
        if let Some(next) = self.members.get(index + 1) {
            return Some(start..next.name_start as usize - 1);
        }
        let before = index.checked_sub(1).and_then(|before| self.members.get(before));
        Some(before.map_or(start, |before| before.value_end as usize)..member.value_end as usize)
    }

    /// Returns the offset of the closing brace.
    #[must_use]
    pub(crate) fn end(&self) -> usize {
        self.root.range().end - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_can_be_found_and_removed_at_any_position() {
        let text = r#" { "a" : 1 , "\u0062":"x" ,"c":[{"a":2}] } "#;
        let mut members = Vec::new();
        let object = FlatObject::read(text.as_bytes(), &mut members).unwrap();
        assert_eq!((object.get("a").unwrap().text, object.string("b").as_deref()), ("1", Some("x")));
        assert_eq!((object.get("d"), &text[object.end()..=object.end()]), (None, "}"));
        let without = |name| {
            let mut text = text.to_owned();
            text.replace_range(object.member_removal_range(name).unwrap(), "");
            let json: serde_json::Value = serde_json::from_str(&text).expect(&text);
            json.as_object().unwrap().keys().cloned().collect::<String>()
        };
        assert_eq!(["a", "b", "c"].map(without), ["bc", "ac", "ab"]);
        let mut members = Vec::new();
        let only = FlatObject::read(br#"{"a":1}"#, &mut members).unwrap();
        assert_eq!(only.member_removal_range("a"), Some(1..6));
    }

    #[test]
    fn non_objects_duplicates_and_oversized_objects_are_rejected() {
        let many = |count: usize| {
            let members: Vec<String> = (0..count).map(|number| format!("\"{number}\":0")).collect();
            format!("{{{}}}", members.join(","))
        };
        let reads = |text: &str| FlatObject::read(text.as_bytes(), &mut Vec::new()).is_some();
        for text in ["", "1", "[]", "{", r#"{"a":1,"a":2}"#, r#"{"a":1,"\u0061":2}"#, "{}{}", "null"] {
            assert!(!reads(text), "{text}");
        }
        assert!(reads("{}") && reads(r#"{"a":{"a":1}}"#));
        assert!(reads(&many(MEMBERS_MAX)) && !reads(&many(MEMBERS_MAX + 1)));
        let named = |bytes| format!("{{\"{}\":0}}", "n".repeat(bytes));
        assert!(reads(&named(256)) && !reads(&named(257)));
    }
}
