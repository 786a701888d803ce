//! Decides whether each payload member is kept, removed or replaced (docs/reference/protocol-activity.md §5).
//!
//! The traversal's only state is the path prefix, which all remaining candidate fields share.
//!
//! Names are compared unescaped and joined with dots, so a member `a.b` equals `b` inside `a`. A member named like a
//! child of a field (`result.text` for `result`) is treated as part of it, because some consumers read it that way.

use std::borrow::Cow;

use super::sensitive_fields::{AnnotatedField, FieldRewrite};
use crate::relay::event::{Attribute, Capture, Event, is_attribute_kept_when_redacting};
use crate::wire::json::{self, Kind, Value};

/// What to do with a payload member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldVerdict {
    Keep,
    Remove,
    /// The member is a field that is replaced or filtered.
    Lower(FieldRewrite),
    /// The member is a dotted child of a `FieldRewrite::Values` field: kept only if it is a number or boolean.
    Entry,
    /// The member leads to annotated fields and is removed unless it is an object. Holds its members' path prefix.
    Object(&'static str),
    /// The member's items lead to annotated fields; it is removed unless it is an array. Holds their members' path
    /// prefix.
    Array(&'static str),
}

/// Decides what to do with the member `name` under the path prefix `at`.
pub(super) fn verdict_for_member(fields: &[AnnotatedField], level: Capture, at: &str, name: &str) -> FieldVerdict {
    for field in fields.iter().filter(|field| field.minimum > level) {
        let Some(rest) = field.path.strip_prefix(at) else { continue };
        // Fast path: nearly every member of a large payload differs in its first byte.
        if name.bytes().next() != rest.bytes().next() {
            continue;
        }

        if let Some(inside) = rest.strip_prefix(name) {
            if inside.is_empty() {
                return verdict_for_sensitive_field(field.below, rest);
            }
            if let Some(at) = inside.strip_prefix("[].").and_then(|deeper| field.path.strip_suffix(deeper)) {
                return FieldVerdict::Array(at);
            }
            if let Some(at) = inside.strip_prefix('.').and_then(|deeper| field.path.strip_suffix(deeper)) {
                return FieldVerdict::Object(at);
            }
        } else if let Some(beneath) = name.strip_prefix(rest) {
            match field.below {
                FieldRewrite::Values if beneath.starts_with('.') => return FieldVerdict::Entry,
                _ if beneath.starts_with(['.', '[']) => return FieldVerdict::Remove,
                _ => {}
            }
        }
    }

    FieldVerdict::Keep
}

/// Writes the sentence that replaces a prompt. A `kind` that is not a valid string counts as missing.
pub(super) fn write_prompt_replacement(event: &Event<'_>, kind: Option<Value<'_>>, out: &mut Vec<u8>) {
    let kind = kind.and_then(|kind| json::unescape(kind.raw_string()?).ok());
    let kind = kind.as_deref().unwrap_or("attention");
    let subject = match event.attribute(Attribute::Subject) {
        Some(subject) if is_attribute_kept_when_redacting(event, "subject") => format!(": {subject}"),
        _ => String::new(),
    };
    json::write_string(out, &format!("{} requests {kind}{subject}", event.agent()));
}

/// Returns the verdict for a member whose name `rest` completes a field's path. A label with a flattened name, such as
/// `options[].label`, has no sibling `id` and is removed.
fn verdict_for_sensitive_field(below: FieldRewrite, rest: &str) -> FieldVerdict {
    match below {
        FieldRewrite::Removed => FieldVerdict::Remove,
        FieldRewrite::Label if rest.contains(['.', '[']) => FieldVerdict::Remove,
        below => FieldVerdict::Lower(below),
    }
}

/// Returns a scalar's text for use inside quotes. A string keeps its escapes.
pub(super) fn scalar_text(value: Value<'_>) -> Option<&str> {
    match value.kind {
        Kind::String => value.raw_string(),
        Kind::Number | Kind::True | Kind::False => Some(value.text),
        Kind::Object | Kind::Array | Kind::Null => None,
    }
}

/// Unescapes a member name, truncating it at a lone surrogate. Payloads may contain one, but paths do not, so the
/// prefix is enough for matching.
pub(super) fn unescape_name(raw: &str) -> Cow<'_, str> {
    json::unescape(raw).unwrap_or_else(|_| {
        let mut text = String::new();
        if json::unescape_into(raw, &mut text).is_err() {
            text.push(char::REPLACEMENT_CHARACTER);
        }
        Cow::Owned(text)
    })
}
