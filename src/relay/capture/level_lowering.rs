//! The resumable traversal that rewrites an event to a lower capture level.
//!
//! It descends only along the paths of the type's annotated fields, using an explicit stack. It can pause, so a large
//! event is spread over several event loop iterations; the output does not depend on where it pauses. `payload_rules.rs`
//! decides what happens to each payload member.
//!
//! A prompt or label is replaced once per object, and repeats are removed. Otherwise a megabyte of tiny labels next to
//! a one-megabyte `id` would expand without a practical limit.

use super::allowed_fields::{AllowList, AllowedValue, allowed_fields};
use super::json_container_copy::{JsonContainerScan, PartSpan, SplicePart, copy_range};
use super::payload_rules::{FieldVerdict, scalar_text, unescape_name, verdict_for_member, write_prompt_replacement};
use super::sensitive_fields::{AnnotatedField, FieldRewrite, sensitive_fields};
use crate::relay::event::{Capture, Event, is_attribute_kept_when_redacting};
use crate::wire::json::{self, Kind, ValueWalk};

/// The fixed cost of examining a member or element, in bytes of budget.
const PART_COST: usize = 16;

/// An incremental rewrite of one event to a lower capture level.
#[derive(Debug)]
pub(crate) struct Lowering {
    level: Capture,
    fields: Option<&'static [AnnotatedField]>,
    stack: Vec<OpenContainer>,
    /// The value being copied or skipped.
    walking: Option<ValueInProgress>,
}

/// A container being written.
#[derive(Debug)]
struct OpenContainer {
    container: JsonContainerScan,
    rule: FieldRule,
    /// Whether the envelope's `capture`, or an object's prompt or label, needs no further replacement.
    has_written: bool,
}

/// The rule that applies to a container's members or elements.
#[derive(Debug, Clone, Copy)]
enum FieldRule {
    Envelope,
    /// A payload object, with the path prefix of its members.
    Object(&'static str),
    /// An array of payload objects, with the path prefix of their members.
    Array(&'static str),
    /// Only numbers and booleans are kept.
    Values,
    /// Only the listed members are kept.
    Allowed(AllowList),
    /// Rescans the parent object, without output, for the last `kind` or `id`, from which the new value of `part` is
    /// built.
    Seek {
        wanted: FieldRewrite,
        found: Option<usize>,
        part: PartSpan,
    },
}

#[derive(Debug)]
struct ValueInProgress {
    walk: ValueWalk,
    action: ValueAction,
}

/// What to do with the bytes of a value.
#[derive(Debug, Clone, Copy)]
enum ValueAction {
    /// Copy them. Holds the offset copied so far.
    Keep(usize),
    Skip,
    /// Skip them, because a replacement has been written.
    Replaced,
}

/// The next step for a member or element.
enum PartAction {
    Walk(ValueAction),
    Inside(FieldRule),
    Seek(FieldRewrite),
}

impl Lowering {
    /// Starts rewriting `event` to `level`.
    #[must_use]
    pub(crate) fn begin(event: &Event<'_>, level: Capture, out: &mut Vec<u8>) -> Self {
        let fields = if level == Capture::None { None } else { sensitive_fields(event.kind()) };
        let container = JsonContainerScan::start_and_write_opening_bracket(event.raw_text(), 0, out);
        let envelope = OpenContainer { container, rule: FieldRule::Envelope, has_written: event.capture() <= level };
        Self { level, fields, stack: vec![envelope], walking: None }
    }

    /// Continues with the same event until `budget` (in bytes) is spent. Returns whether the output is complete.
    pub(crate) fn walk(&mut self, event: &Event<'_>, budget: &mut usize, out: &mut Vec<u8>) -> bool {
        while !self.stack.is_empty() {
            if *budget == 0 {
                return false;
            }
            if self.walking.is_some() {
                self.copy_or_skip_value_within_budget(event.raw_text(), budget, out);
            } else {
                *budget = budget.saturating_sub(PART_COST);
                self.rewrite_next_member_or_element(event, out);
            }
        }
        true
    }

    fn copy_or_skip_value_within_budget(&mut self, text: &str, budget: &mut usize, out: &mut Vec<u8>) {
        let (Some(walking), Some(level)) = (&mut self.walking, self.stack.last_mut()) else { return };
        let before = walking.walk.at();
        let ended = walking.walk.advance_toward_value_end(text.as_bytes(), *budget) || walking.walk.at() >= text.len();
        let end = walking.walk.at();
        *budget = budget.saturating_sub(end - before);
        if let ValueAction::Keep(copied) = &mut walking.action {
            copy_range(text, std::mem::replace(copied, end), end, out);
        }
        if ended {
            let separator = level.container.advance_past_value(text, end);
            if !matches!(walking.action, ValueAction::Skip) {
                copy_range(text, end, separator, out);
            }
            self.walking = None;
        }
    }

    fn rewrite_next_member_or_element(&mut self, event: &Event<'_>, out: &mut Vec<u8>) {
        let text = event.raw_text();
        let Some(level) = self.stack.last_mut() else { return };
        let Some(part) = level.container.next_member_or_element(text) else { return self.close_container(event, out) };

        match Self::action_for_member_or_element(event, self.level, self.fields, level, &part) {
            PartAction::Walk(action) => {
                match action {
                    ValueAction::Keep(_) => {
                        level.container.write_comma_unless_first(out);
                    }
                    // Only the envelope's `capture` gets here. Prompts and labels use `Seek`.
                    ValueAction::Replaced => {
                        let out = level.container.write_comma_unless_first(out);
                        copy_range(text, part.span.from, part.span.value, out);
                        super::write_capture_level_json(self.level, out);
                    }
                    ValueAction::Skip => {}
                }
                self.walking = Some(ValueInProgress { walk: ValueWalk::from(part.span.value), action });
            }
            PartAction::Inside(rule) => {
                let out = level.container.write_comma_unless_first(out);
                copy_range(text, part.span.from, part.span.value, out);
                let container = JsonContainerScan::start_and_write_opening_bracket(text, part.span.value, out);
                self.stack.push(OpenContainer { container, rule, has_written: false });
            }
            PartAction::Seek(wanted) => {
                level.has_written = true;
                let container = level.container.rewound_to_start();
                let rule = FieldRule::Seek { wanted, found: None, part: part.span };
                self.stack.push(OpenContainer { container, rule, has_written: false });
            }
        }
    }

    /// Decides whether a member or element is kept, removed, replaced or entered.
    fn action_for_member_or_element(
        event: &Event<'_>,
        lowered: Capture,
        fields: Option<&'static [AnnotatedField]>,
        level: &mut OpenContainer,
        part: &SplicePart<'_>,
    ) -> PartAction {
        let keep = PartAction::Walk(ValueAction::Keep(part.span.from));
        let skip = PartAction::Walk(ValueAction::Skip);
        let is_value = matches!(part.kind, Kind::Number | Kind::True | Kind::False);

        match &mut level.rule {
            FieldRule::Envelope => match (&*unescape_name(part.name), fields) {
                (name, _) if !is_attribute_kept_when_redacting(event, name) => skip,
                ("data", None) => match allowed_fields(event.kind()) {
                    Some(allowed) if lowered != Capture::None => PartAction::Inside(FieldRule::Allowed(allowed)),
                    _ => skip,
                },
                ("data", Some(_)) => PartAction::Inside(FieldRule::Object("")),
                ("capture", _) if !level.has_written => {
                    level.has_written = true;
                    PartAction::Walk(ValueAction::Replaced)
                }
                _ => keep,
            },
            FieldRule::Array(at) if part.kind == Kind::Object => PartAction::Inside(FieldRule::Object(at)),
            FieldRule::Array(_) => skip,
            FieldRule::Values => {
                if is_value {
                    keep
                } else {
                    skip
                }
            }
            FieldRule::Allowed(allowed) => {
                let name = unescape_name(part.name);
                match allowed.iter().find(|(listed, value)| *listed == name && value.matches(event.raw_text(), part)) {
                    Some((_, AllowedValue::Object(inner))) => PartAction::Inside(FieldRule::Allowed(inner)),
                    Some(_) => keep,
                    None => skip,
                }
            }
            FieldRule::Seek { wanted, found, .. } => {
                if unescape_name(part.name) == sibling_name_for_replacement(*wanted) {
                    *found = Some(part.span.value);
                }
                skip
            }
            FieldRule::Object(at) => {
                let verdict = verdict_for_member(fields.unwrap_or_default(), lowered, at, &unescape_name(part.name));
                Self::action_for_verdict(verdict, part, level.has_written)
            }
        }
    }

    fn action_for_verdict(verdict: FieldVerdict, part: &SplicePart<'_>, has_written: bool) -> PartAction {
        let keep = PartAction::Walk(ValueAction::Keep(part.span.from));
        match (verdict, part.kind) {
            (FieldVerdict::Keep, _) | (FieldVerdict::Entry, Kind::Number | Kind::True | Kind::False) => keep,
            (FieldVerdict::Object(at), Kind::Object) => PartAction::Inside(FieldRule::Object(at)),
            (FieldVerdict::Array(at), Kind::Array) => PartAction::Inside(FieldRule::Array(at)),
            (FieldVerdict::Lower(FieldRewrite::Values), Kind::Object) => PartAction::Inside(FieldRule::Values),
            (FieldVerdict::Lower(FieldRewrite::Prompt), Kind::String) if !has_written => {
                PartAction::Seek(FieldRewrite::Prompt)
            }
            (FieldVerdict::Lower(FieldRewrite::Label), _) if !has_written => PartAction::Seek(FieldRewrite::Label),
            _ => PartAction::Walk(ValueAction::Skip),
        }
    }

    /// Finishes the innermost container.
    fn close_container(&mut self, event: &Event<'_>, out: &mut Vec<u8>) {
        let text = event.raw_text();
        let Some(mut level) = self.stack.pop() else { return };
        match level.rule {
            FieldRule::Seek { wanted, found, part } => {
                self.write_prompt_or_label_replacement(event, wanted, found, part, out)
            }
            FieldRule::Envelope => {
                if !level.has_written {
                    let out = level.container.write_comma_unless_first(out);
                    out.extend_from_slice(b"\"capture\":");
                    super::write_capture_level_json(self.level, out);
                }
                level.container.write_closing_bracket(text, out);
            }
            FieldRule::Object(_) | FieldRule::Array(_) | FieldRule::Values | FieldRule::Allowed(_) => {
                let end = level.container.write_closing_bracket(text, out);
                if let Some(parent) = self.stack.last_mut() {
                    let separator = parent.container.advance_past_value(text, end);
                    copy_range(text, end, separator, out);
                }
            }
        }
    }

    /// Writes the replacement of a prompt or label. A label without a scalar `id` is removed.
    fn write_prompt_or_label_replacement(
        &mut self,
        event: &Event<'_>,
        wanted: FieldRewrite,
        found: Option<usize>,
        part: PartSpan,
        out: &mut Vec<u8>,
    ) {
        let text = event.raw_text();
        let Some(level) = self.stack.last_mut() else { return };

        let value = found.and_then(|start| json::value_at(text, start));
        let mut written = Vec::new();
        if wanted == FieldRewrite::Prompt {
            write_prompt_replacement(event, value, &mut written);
        } else if let Some(id) = value.and_then(scalar_text) {
            written.push(b'"');
            written.extend_from_slice(id.as_bytes());
            written.push(b'"');
        }

        let action = if written.is_empty() {
            ValueAction::Skip
        } else {
            let out = level.container.write_comma_unless_first(out);
            copy_range(text, part.from, part.value, out);
            out.extend_from_slice(&written);
            ValueAction::Replaced
        };
        self.walking = Some(ValueInProgress { walk: ValueWalk::from(part.value), action });
    }
}

/// Returns the name of the sibling member from which a replacement is built.
fn sibling_name_for_replacement(below: FieldRewrite) -> &'static str {
    if below == FieldRewrite::Prompt { "kind" } else { "id" }
}
