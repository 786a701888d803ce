//! Reads loosely typed JSON values the way the reference relay, a JavaScript program, does.
//!
//! Events, filters and resume positions all use these functions, so a value means the same in each.

use std::borrow::Cow;

use crate::wire::json::{self, Kind, Value};

/// Prefix of a [`scalar_to_filter_text`]. A string in a filter cannot contain `*`, so it never equals a key.
const KEY_PREFIX: &str = "*\0";

/// Returns the text of a string. A string with a lone surrogate has no UTF-8 form and keeps its escaped spelling.
pub(in crate::relay) fn unescaped_string(value: Value<'_>) -> Option<Cow<'_, str>> {
    value.raw_string().map(|raw| json::unescape(raw).unwrap_or(Cow::Borrowed(raw)))
}

/// Returns the value of a whole number in any notation (`1`, `1.0`, `1e2`), if it fits in 64 bits.
pub(in crate::relay) fn parse_whole_number(number: &str) -> Option<i64> {
    json::integer(number).or_else(|| {
        let value: f64 = number.parse().ok()?;
        (value.fract() == 0.0 && value.abs() < i64::MAX as f64).then_some(value as i64)
    })
}

/// Returns whether JavaScript treats the value as true.
pub(in crate::relay) fn is_truthy(value: Value<'_>) -> bool {
    match value.kind {
        Kind::Null | Kind::False => false,
        Kind::Number => parse_whole_number(value.text) != Some(0),
        Kind::String => value.raw_string() != Some(""),
        Kind::True | Kind::Object | Kind::Array => true,
    }
}

/// Encodes a JSON number or boolean as text, so that filters can match it where the schema expects another type.
pub(in crate::relay) fn scalar_to_filter_text(scalar: &str) -> String {
    match (parse_whole_number(scalar), scalar.parse::<f64>()) {
        (Some(integer), _) => format!("{KEY_PREFIX}{integer}"),
        (None, Ok(number)) => format!("{KEY_PREFIX}{:?}", number.clamp(f64::MIN, f64::MAX)),
        (None, Err(_)) => format!("{KEY_PREFIX}{scalar}"),
    }
}

/// Returns the JSON scalar that a [`scalar_to_filter_text`] encodes, or `None` for ordinary text.
pub(in crate::relay) fn scalar_from_filter_text(text: &str) -> Option<&str> {
    text.strip_prefix(KEY_PREFIX)
}
