//! Removes sensitive content from events that exceed a subscription's capture ceiling
//! (docs/reference/protocol-activity.md §5).
//!
//! [`lower`] edits the event's text without building a tree or parsing numbers, so the bytes it keeps cannot change.
//! The result is a valid event. Its level is `none` or `metadata`, because a relay cannot guarantee that text is
//! redacted.
//!
//! Invariant: the output is no longer than the input plus the values that replace prompts and labels, each written once
//! per object, and the `capture` member.

mod allowed_fields;
mod json_container_copy;
mod level_lowering;
mod payload_rules;
mod sensitive_fields;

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

/// Returns the level at which an event of level `capture` is delivered under `ceiling`.
#[must_use]
pub(crate) fn delivered_level(capture: Capture, ceiling: Capture) -> Capture {
    if capture <= ceiling { capture } else { ceiling.min(Capture::Metadata) }
}

/// Appends a copy of `event` without the content above `ceiling` to `out`, unless the event is within the ceiling.
pub fn lower(event: &Event<'_>, ceiling: Capture, out: &mut Vec<u8>) -> Lowered {
    let level = delivered_level(event.capture(), ceiling);
    if level == event.capture() {
        return Lowered::Unchanged;
    }
    let mut all = usize::MAX;
    Lowering::begin(event, level, out).walk(event, &mut all, out);
    Lowered::Rewritten(level)
}

fn write_capture_level_json(level: Capture, out: &mut Vec<u8>) {
    json::write_string(out, level.as_str());
}

#[cfg(test)]
mod tests;
