//! Removes sensitive content from events that exceed a subscription's capture ceiling
//! (docs/reference/protocol-activity.md §5).
//!
//! [`lower`] edits the event's text without building a tree or parsing numbers, so the bytes it keeps cannot change.
//! The result is a valid event. Its level is `none` or `metadata`, because a relay cannot guarantee that text is
//! redacted. A label that is already that low stays as it is, so an event with nothing to remove keeps all its bytes.
//!
//! Invariant: the output is no longer than the input plus the values that replace prompts and labels, each written once
//! per object, and the `capture` member.

mod allowed_fields;
mod ceiling;
mod json_container_copy;
mod level_lowering;
mod payload_rules;
mod sensitive_fields;

pub(crate) use ceiling::{Ceiling, trusts_labels};
pub(crate) use level_lowering::Lowering;
#[cfg(any(test, feature = "client"))]
pub(crate) use sensitive_fields::sensitive_fields;
#[cfg(test)]
pub(super) use sensitive_fields::{FieldRewrite, TYPES};

use super::event::{Capture, Event};
use crate::wire::json;

/// The result of [`lower`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lowered {
    /// The event is within the ceiling and can be delivered as received. Nothing was written.
    Unchanged,
    /// The event was rewritten to this level and appended to the output.
    Rewritten(Capture),
}

/// Appends a copy of `event` without the content above `ceiling` to `out`, unless its label is within the ceiling.
pub fn lower(event: &Event<'_>, ceiling: Capture, out: &mut Vec<u8>) -> Lowered {
    let Some(level) = Ceiling::asked(ceiling).lowered_level(event) else { return Lowered::Unchanged };
    lower_to_level(event, level, out);
    Lowered::Rewritten(level)
}

/// Appends a copy of `event` without the content above `level` to `out`, whatever its label says.
pub(crate) fn lower_to_level(event: &Event<'_>, level: Capture, out: &mut Vec<u8>) {
    let mut all = usize::MAX;
    Lowering::begin(event, level, out).walk(event, &mut all, out);
}

fn write_capture_level_json(level: Capture, out: &mut Vec<u8>) {
    json::write_string(out, level.as_str());
}

#[cfg(test)]
mod tests;
