//! Looks up the members of JSON objects, and writes objects and arrays.

use std::borrow::Cow;

use crate::wire::digits::push_decimal;

use super::string_and_token_helpers::unescape_lossy;
use super::{Kind, Value, unescape, write_string};

impl<'a> Value<'a> {
    /// Returns the first member named `name`, or `None` if it is missing or this is not an object.
    #[must_use]
    pub(crate) fn member(self, name: &str) -> Option<Self> {
        self.members().find(|member| unescape(member.name).is_ok_and(|found| found == name)).map(|m| m.value)
    }

    /// Returns the first member named `name`, unless it is null.
    #[must_use]
    pub(crate) fn non_null_member(self, name: &str) -> Option<Self> {
        self.member(name).filter(|value| value.kind != Kind::Null)
    }

    /// Returns an unescaped string, or `None` for any other type or a lone surrogate.
    #[must_use]
    pub(crate) fn string(self) -> Option<Cow<'a, str>> {
        unescape(self.raw_string()?).ok()
    }

    /// Returns an unescaped string for people to read, or `None` for any other type. A lone surrogate, which is left
    /// when a client cuts a text inside an emoji, becomes U+FFFD. Different strings can give the same result, so use
    /// [`Value::string`] for identifiers.
    pub(crate) fn string_lossy(self) -> Option<Cow<'a, str>> {
        self.raw_string().map(unescape_lossy)
    }
}

/// A builder for a serialized JSON object.
#[derive(Debug)]
pub(crate) struct ObjectWriter(Vec<u8>);

impl Default for ObjectWriter {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl ObjectWriter {
    /// Starts an empty object in a buffer with the given capacity.
    #[must_use]
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        let mut out = Vec::with_capacity(bytes);
        out.push(b'{');
        Self(out)
    }

    fn write_member_name(&mut self, name: &str) {
        if self.0.len() > 1 {
            self.0.push(b',');
        }
        write_string(&mut self.0, name);
        self.0.push(b':');
    }

    /// Adds a string member.
    pub(crate) fn string(&mut self, name: &str, value: &str) {
        self.write_member_name(name);
        write_string(&mut self.0, value);
    }

    /// Adds a string member, or nothing for `None`.
    pub(crate) fn optional(&mut self, name: &str, value: Option<&str>) {
        if let Some(value) = value {
            self.string(name, value);
        }
    }

    /// Adds a string member, or `null` for `None`.
    pub(crate) fn nullable(&mut self, name: &str, value: Option<&str>) {
        match value {
            Some(value) => self.string(name, value),
            None => self.raw(name, b"null"),
        }
    }

    /// Adds an integer member.
    pub(crate) fn number(&mut self, name: &str, value: u64) {
        self.write_member_name(name);
        push_decimal(&mut self.0, value);
    }

    /// Adds a member whose value is valid serialized JSON, or its beginning (see [`ObjectWriter::unfinished`]).
    pub(crate) fn raw(&mut self, name: &str, value: &[u8]) {
        self.write_member_name(name);
        self.0.extend_from_slice(value);
    }

    /// Closes the object, and returns its bytes.
    #[must_use]
    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.0.push(b'}');
        self.0
    }

    /// Returns the bytes without the closing brace, so that a large last value can be sent after them without a copy.
    #[must_use]
    pub(crate) fn unfinished(self) -> Vec<u8> {
        self.0
    }
}

/// Joins serialized JSON values into an array.
#[must_use]
pub(crate) fn array(values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut out = vec![b'['];
    for value in values {
        if out.len() > 1 {
            out.push(b',');
        }
        out.extend_from_slice(value.as_ref());
    }
    out.push(b']');
    out
}

#[cfg(test)]
mod tests {
    use crate::wire::json::scan;

    use super::*;

    #[test]
    fn member_lookup_unescapes_names_and_returns_the_first_match() {
        let document = scan(br#"{"a":1,"\u0061":2,"n":null,"n":3,"s":"x\ny","\ud800":4,"l":"\ud800"}"#).unwrap();
        let text = |value: Option<Value<'_>>| value.map(|value| value.text.to_owned());
        assert_eq!(text(document.root.member("a")).as_deref(), Some("1"));
        assert_eq!(text(document.root.member("n")).as_deref(), Some("null"));
        assert_eq!(text(document.root.non_null_member("n")), None, "the first member with this name is null");
        assert_eq!(text(document.root.non_null_member("a")).as_deref(), Some("1"));
        assert_eq!(text(document.root.member("b")), None);
        assert_eq!(document.root.member("s").and_then(Value::string).as_deref(), Some("x\ny"));
        assert_eq!(document.root.member("l").and_then(Value::string), None, "a lone surrogate");
        assert_eq!(document.root.member("a").and_then(Value::string), None, "a number");
        assert_eq!(scan(b"[1]").unwrap().root.member("a"), None);
    }

    #[test]
    fn an_array_has_a_comma_between_its_values() {
        assert_eq!(array([""; 0]), b"[]");
        assert_eq!(array(["1"]), b"[1]");
        assert_eq!(array([b"1".to_vec(), b"[]".to_vec(), b"\"\"".to_vec()]), b"[1,[],\"\"]");
    }

    #[test]
    fn object_writer_produces_one_valid_object() {
        assert_eq!(ObjectWriter::default().finish(), b"{}");
        let mut object = ObjectWriter::with_capacity(8);
        object.string("s", "a\"\n");
        object.optional("none", None);
        object.optional("some", Some(""));
        object.nullable("null", None);
        object.number("n", u64::MAX);
        object.raw("r", b"[1,");
        let head = object.unfinished();
        let tail = &b"2]}"[..];
        let expected = r#"{"s":"a\"\n","some":"","null":null,"n":18446744073709551615,"r":[1,2]}"#;
        assert_eq!(String::from_utf8([&head, tail].concat()).unwrap(), expected);
    }
}
