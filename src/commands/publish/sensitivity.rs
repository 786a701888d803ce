//! Decides whether an event that `pub --type` builds must be labelled as sensitive.
//!
//! A ceiling that a consumer asks for removes content only if the event's `capture` label is above that ceiling.

use crate::relay::capture::sensitive_fields;
use crate::wire::json::{Value, unescape};

/// Returns whether a payload has a field above `metadata`. For a type without a schema, any field may be one.
pub(super) fn is_sensitive(kind: &str, data: Value<'_>) -> bool {
    match sensitive_fields(kind) {
        Some(fields) => fields.iter().any(|field| has_dotted_member_path(data, field.path)),
        None => data.members().next().is_some(),
    }
}

/// Returns whether a dotted path exists. Member names may contain dots, and `[]` stands for any element of an array.
fn has_dotted_member_path(object: Value<'_>, path: &str) -> bool {
    object.members().any(|member| {
        let name = unescape(member.name).unwrap_or_default();
        match path.strip_prefix(&*name) {
            Some("") => true,
            Some(rest) => match rest.strip_prefix("[].") {
                Some(rest) => member.value.elements().any(|element| has_dotted_member_path(element, rest)),
                None => rest.strip_prefix('.').is_some_and(|rest| has_dotted_member_path(member.value, rest)),
            },
            None => name.strip_prefix(path).is_some_and(|rest| rest.starts_with(['.', '['])),
        }
    })
}
