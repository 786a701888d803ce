//! The metadata fields of the message and stream types of AEP-0007 (docs/reference/protocol-activity.md §5).
//!
//! Applications add their own content to these payloads, so lowering keeps only the listed fields, and only if their
//! values have the listed form.

use super::json_container_copy::SplicePart;
use crate::wire::json::Kind;

/// The names of an object's members that are of level `metadata`, each with the form of its value.
pub(super) type AllowList = &'static [(&'static str, AllowedValue)];

/// The form that a value must have to be kept.
#[derive(Debug, Clone, Copy)]
pub(super) enum AllowedValue {
    String,
    Number,
    Boolean,
    /// One of these strings, written without escapes.
    OneOf(&'static [&'static str]),
    Object(AllowList),
}

impl AllowedValue {
    /// Returns whether the value of `part`, a member in the event `text`, has this form.
    pub(super) fn matches(self, text: &str, part: &SplicePart<'_>) -> bool {
        match (self, part.kind) {
            (Self::String, Kind::String)
            | (Self::Number, Kind::Number)
            | (Self::Boolean, Kind::True | Kind::False)
            | (Self::Object(_), Kind::Object) => true,
            (Self::OneOf(words), Kind::String) => {
                let rest = text.get(part.span.value + 1..).unwrap_or_default();
                words.iter().any(|word| rest.strip_prefix(word).is_some_and(|after| after.starts_with('"')))
            }
            _ => false,
        }
    }
}

const ROLE: (&str, AllowedValue) = ("role", AllowedValue::String);
const CHARS: (&str, AllowedValue) = ("chars", AllowedValue::Number);
const INPUT_TOKENS: (&str, AllowedValue) = ("gen_ai.usage.input_tokens", AllowedValue::Number);
const OUTPUT_TOKENS: (&str, AllowedValue) = ("gen_ai.usage.output_tokens", AllowedValue::Number);

const MESSAGE: AllowList = &[
    ("message_id", AllowedValue::String),
    ROLE,
    ("text_digest", AllowedValue::String),
    CHARS,
    ("truncated", AllowedValue::Boolean),
    ("gen_ai.request.model", AllowedValue::String),
    // The draft names an object `usage`. The schemas of other types put its members directly into `data`.
    ("usage", AllowedValue::Object(&[INPUT_TOKENS, OUTPUT_TOKENS])),
    INPUT_TOKENS,
    OUTPUT_TOKENS,
];

/// Returns the fields of event type `kind` that lowering keeps, or `None` if the type has no allow-list.
pub(super) fn allowed_fields(kind: &str) -> Option<AllowList> {
    Some(match kind {
        "message.user.submitted" | "message.agent.replied" => MESSAGE,
        "stream.started" => &[("kind", AllowedValue::OneOf(&["message", "reasoning", "tool_args", "output"])), ROLE],
        "stream.delta" => &[CHARS],
        "stream.finished" => &[("reason", AllowedValue::OneOf(&["completed", "aborted", "error"])), CHARS],
        _ => return None,
    })
}
