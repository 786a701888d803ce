//! Parses request targets and their query strings (RFC 9112 §3.2; WHATWG URL §5.1).
//!
//! An invalid escape fails only the name or value that contains it, so the caller can report that parameter and ignore
//! unknown ones. Paths are not decoded: `/%65vents` is not `/events`, so an alternative spelling of a route cannot
//! bypass a proxy's rules.

use std::borrow::Cow;

use memchr::memchr2;

/// A request target's path and query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Target<'a> {
    /// The undecoded path, which begins with `/` or is `*`.
    pub path: &'a str,
    /// The undecoded text after the first `?`.
    pub query: &'a str,
}

impl<'a> Target<'a> {
    /// Splits a target into its path and query, ignoring any scheme and authority.
    #[must_use]
    pub(crate) fn parse(target: &'a str) -> Self {
        let local = path_and_query(target);
        let (path, query) = local.split_once('?').unwrap_or((local, ""));
        Self { path: if path.is_empty() { "/" } else { path }, query }
    }

    /// Iterates over the decoded query parameters in order, skipping empty ones.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = Pair<'a>> + use<'a> {
        self.undecoded_parameters().map(|parameter| {
            let (name, value) = split_parameter(parameter);
            Pair { name: form_decode(name), value: form_decode(value) }
        })
    }

    /// Returns the decoded value of the first parameter named `name`.
    #[must_use]
    pub(crate) fn first(&self, name: &str) -> Option<Result<Cow<'a, str>, QueryError>> {
        self.find_parameter(name).map(|parameter| form_decode(split_parameter(parameter).1))
    }

    /// Returns the first value of a parameter, decoded as browsers do: a stray `%` stays, and invalid UTF-8 is
    /// replaced.
    pub(crate) fn first_query_value_lossy(&self, name: &str) -> Option<Cow<'a, str>> {
        form_urlencoded::parse(self.find_parameter(name)?.as_bytes()).next().map(|(_, value)| value)
    }

    /// Returns the undecoded text of the first parameter named `name`. It decodes no value, because one can be long.
    fn find_parameter(&self, name: &str) -> Option<&'a str> {
        self.undecoded_parameters().find(|parameter| form_decode(split_parameter(parameter).0).as_deref() == Ok(name))
    }

    fn undecoded_parameters(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.query.split('&').filter(|parameter| !parameter.is_empty())
    }
}

/// Splits a parameter into its name and its value, which is empty if there is no `=`.
fn split_parameter(parameter: &str) -> (&str, &str) {
    parameter.split_once('=').unwrap_or((parameter, ""))
}

/// A query parameter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pair<'a> {
    /// The decoded name.
    pub name: Result<Cow<'a, str>, QueryError>,
    /// The decoded value, which is empty if there is no `=`.
    pub value: Result<Cow<'a, str>, QueryError>,
}

/// Why a query parameter's name or value cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryError {
    /// A `%` is not followed by two hexadecimal digits.
    Escape,
    /// The decoded bytes are invalid UTF-8.
    Utf8,
}

/// Decodes `+` to a space and `%XX` to a byte.
///
/// # Errors
/// An escape or the resulting UTF-8 is invalid.
pub(crate) fn form_decode(text: &str) -> Result<Cow<'_, str>, QueryError> {
    let Some(first) = memchr2(b'+', b'%', text.as_bytes()) else {
        return Ok(Cow::Borrowed(text));
    };

    let (plain, mut rest) = text.as_bytes().split_at(first);
    let mut decoded = Vec::with_capacity(text.len());
    decoded.extend_from_slice(plain);
    while let Some((&b, after)) = rest.split_first() {
        rest = after;
        match b {
            b'+' => decoded.push(b' '),
            b'%' => {
                let high = hex_digit_value(rest.first());
                let low = hex_digit_value(rest.get(1));
                let (Some(high), Some(low)) = (high, low) else {
                    return Err(QueryError::Escape);
                };
                decoded.push(high << 4 | low);
                rest = rest.get(2..).unwrap_or_default();
            }
            _ => decoded.push(b),
        }
    }

    String::from_utf8(decoded).map(Cow::Owned).map_err(|_| QueryError::Utf8)
}

fn hex_digit_value(b: Option<&u8>) -> Option<u8> {
    char::from(*b?).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

/// Strips the scheme and authority from an absolute-form target.
fn path_and_query(target: &str) -> &str {
    split_absolute_form(target).map_or(target, |(_, local)| if local.is_empty() { "/" } else { local })
}

/// Returns the host and port of an absolute-form target, or `None` for any other form.
#[must_use]
pub(crate) fn authority(target: &str) -> Option<&str> {
    split_absolute_form(target).map(|(authority, _)| authority)
}

/// Splits an absolute-form target into its authority and the rest.
fn split_absolute_form(target: &str) -> Option<(&str, &str)> {
    if target.starts_with(['/', '*']) {
        return None;
    }
    let (_, rest) = target.split_once("://")?;
    Some(rest.split_at(memchr2(b'/', b'?', rest.as_bytes()).unwrap_or(rest.len())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn targets_split_into_path_and_query() {
        for (target, path, query) in [
            ("/", "/", ""),
            ("/events", "/events", ""),
            ("/stream?", "/stream", ""),
            ("/stream?a=b?c", "/stream", "a=b?c"),
            ("/%65vents", "/%65vents", ""),
            ("//host/x?y", "//host/x", "y"),
            ("*", "*", ""),
            // RFC 9112 §3.2.2
            ("http://relay:8787/stream?live=0", "/stream", "live=0"),
            ("HTTPS://relay", "/", ""),
            ("http://relay?live=0", "/", "live=0"),
            ("http://relay?u=/x", "/", "u=/x"),
            ("http://relay/x://y", "/x://y", ""),
        ] {
            assert_eq!(Target::parse(target), Target { path, query }, "{target}");
        }

        for (target, host) in [
            ("/http://a/", None),
            ("*", None),
            ("http://a:1/x", Some("a:1")),
            ("HTTPS://a?x/", Some("a")),
            ("http://a", Some("a")),
        ] {
            assert_eq!(authority(target), host, "{target}");
        }
    }

    fn parse_query_pairs(query: &str) -> Vec<Pair<'_>> {
        Target { path: "/", query }.pairs().collect()
    }

    fn expected_query_pair<'a>(name: &'a str, value: &'a str) -> Pair<'a> {
        Pair { name: Ok(name.into()), value: Ok(value.into()) }
    }

    #[test]
    fn query_parameters_are_form_decoded() {
        assert_eq!(
            parse_query_pairs("filter=%7B%22a+b%22%3A1%7d&&live=0&from&=x&q=a=b%26c&k%65y=%C3%a9&raw=é{\"x\":1}"),
            [
                expected_query_pair("filter", r#"{"a b":1}"#),
                expected_query_pair("live", "0"),
                expected_query_pair("from", ""),
                expected_query_pair("", "x"),
                expected_query_pair("q", "a=b&c"),
                expected_query_pair("key", "é"),
                expected_query_pair("raw", r#"é{"x":1}"#),
            ]
        );
        assert_eq!(parse_query_pairs(""), []);
    }

    #[test]
    fn decoding_error_affects_only_its_parameter() {
        let invalid = |error| Pair { name: Ok("a".into()), value: Err(error) };
        for (query, error) in [
            ("a=%", QueryError::Escape),
            ("a=%4", QueryError::Escape),
            ("a=%4g", QueryError::Escape),
            ("a=%+1", QueryError::Escape),
            ("a=%é", QueryError::Escape),
            ("a=x%FF", QueryError::Utf8),
            ("a=%C3", QueryError::Utf8),
            ("a=%ED%A0%80", QueryError::Utf8),
        ] {
            assert_eq!(
                parse_query_pairs(&format!("b=1&{query}&c=2")),
                [expected_query_pair("b", "1"), invalid(error), expected_query_pair("c", "2")],
                "{query}"
            );
        }
        assert_eq!(parse_query_pairs("%zz=1"), [Pair { name: Err(QueryError::Escape), value: Ok("1".into()) }]);
    }

    #[test]
    fn first_of_repeated_parameters_wins() {
        let target = Target { path: "/", query: "%zz=0&b=&%61=1+2&a=3&c=%" };
        assert_eq!(target.first("a"), Some(Ok("1 2".into())));
        assert_eq!(target.first("b"), Some(Ok("".into())));
        assert_eq!(target.first("c"), Some(Err(QueryError::Escape)));
        assert_eq!(target.first("d"), None);
    }

    #[test]
    fn query_text_without_escapes_is_borrowed_not_copied() {
        assert!(matches!(form_decode("abc"), Ok(Cow::Borrowed("abc"))));
    }

    proptest! {
        #[test]
        fn form_encoding_round_trips(text in ".{0,40}") {
            let encoded: String = text.bytes().map(|b| if b == b' ' { "+".into() } else { format!("%{b:02X}") }).collect();
            prop_assert_eq!(form_decode(&encoded), Ok(Cow::Owned::<str>(text)));
        }

        #[test]
        fn lossy_lookup_agrees_with_decoding_the_whole_query(query in "(a|b|%61|%20|%26|%3D|%FF|%|é|[+=&=&]){0,16}") {
            for name in ["a", "ab", "a ", "a=", "é", ""] {
                let expected = form_urlencoded::parse(query.as_bytes()).find(|(found, _)| found == name);
                let value = Target { path: "/", query: &query }.first_query_value_lossy(name);
                prop_assert_eq!(value, expected.map(|(_, value)| value));
            }
        }

        #[test]
        fn arbitrary_target_does_not_panic(target in "(https?:)?[/?*%+&=:0-9a-fé]{0,30}") {
            let target = Target::parse(&target);
            prop_assert!(!target.path.is_empty());
            for pair in target.pairs() {
                prop_assert!(pair.name.is_ok() || target.query.contains('%'));
            }
        }
    }
}
