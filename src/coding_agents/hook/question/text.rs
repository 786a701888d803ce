//! Filters the content of one question, and words the warning about whatever that masks.

use std::collections::HashSet;

use super::PROMPT_BYTES_MAX;
use crate::client::event_attributes::string_value_lossy;
use crate::coding_agents::hook::content_filter::{CONTENT_BYTES_MAX, ContentFilter};
use crate::coding_agents::hook::redaction::{SECRET, TextKind};
use crate::wire::json::{Kind, Value, unescape};

/// A choice's description is truncated to this many bytes.
const DESCRIPTION_BYTES_MAX: usize = 2 << 10;

const ANY_MASK: &str = "Warning: part of this request is masked.";
const DOUBTFUL_MASK: &str = "Warning: a masked part of this request may be a command or a target rather than a \
                             secret, so the request may do more than is shown.";

/// Filters the parts of a question one by one, so that a mask cannot extend into the next part.
pub(super) struct QuestionText<'a> {
    filter: ContentFilter<'a>,
    /// The original text under each mask.
    hidden: Vec<String>,
    is_doubtful: bool,
    is_too_long: bool,
    description_bytes: usize,
}

impl<'a> QuestionText<'a> {
    pub(super) fn new(filter: ContentFilter<'a>) -> Self {
        Self { filter, hidden: Vec::new(), is_doubtful: false, is_too_long: false, description_bytes: 0 }
    }

    pub(super) fn content_filter(&self) -> ContentFilter<'a> {
        self.filter
    }

    /// Returns whether a [part](Self::format_permission_request_part) was truncated.
    pub(super) fn was_truncated(&self) -> bool {
        self.is_too_long
    }

    /// Returns the warning if anything was masked. Masks look alike, so it also says whether their values differ.
    /// The approver then notices an edit that changes a secret. The warning becomes the prompt's last line.
    pub(super) fn masking_warning(&self) -> Option<String> {
        let warning = if self.is_doubtful { DOUBTFUL_MASK } else { ANY_MASK };
        match (self.hidden.len(), self.hidden.iter().collect::<HashSet<_>>().len()) {
            (0, _) if !self.is_doubtful => None,
            (0 | 1, _) => Some(warning.to_owned()),
            (masks, 1) => Some(format!("{warning} The {masks} masks hide the same value.")),
            (masks, values) => Some(format!("{warning} The {masks} masks hide {values} different values.")),
        }
    }

    fn filter_and_truncate(&mut self, text: &str, kind: TextKind, bytes_max: usize) -> Option<String> {
        let shown = self.filter.filter_and_truncate(text, kind, bytes_max)?;
        // Free text runs nothing, unlike the parts of a permission request.
        self.is_doubtful |= shown.is_doubtful && kind != TextKind::Prose;
        self.hidden.extend(shown.hidden);
        Some(shown.text)
    }

    /// Returns free text as the capture level allows it, or `None` below `redacted`.
    pub(super) fn filter_prose(&mut self, text: &str) -> Option<String> {
        self.filter_and_truncate(text, TextKind::Prose, CONTENT_BYTES_MAX)
    }

    /// Returns a label as the capture level allows it. Below `redacted`, the id stands in for it.
    pub(super) fn filter_label(&mut self, label: Option<String>, id: &str) -> String {
        label.and_then(|label| self.filter_prose(&label)).unwrap_or_else(|| id.to_owned())
    }

    /// Returns a choice's description, until the form's descriptions total [`CONTENT_BYTES_MAX`].
    pub(super) fn filter_description(&mut self, text: &str) -> Option<String> {
        if text.is_empty() || self.description_bytes >= CONTENT_BYTES_MAX {
            return None;
        }
        let shown = self.filter_and_truncate(text, TextKind::Prose, DESCRIPTION_BYTES_MAX)?;
        self.description_bytes += shown.len();
        Some(shown)
    }

    /// Formats a part of a permission request.
    pub(super) fn format_permission_request_part(&mut self, text: &str, kind: TextKind) -> String {
        self.is_too_long |= text.len() > PROMPT_BYTES_MAX;
        self.filter_and_truncate(text, kind, PROMPT_BYTES_MAX).unwrap_or_default()
    }

    /// Formats a value of this `kind`. Without a kind, the value is a secret.
    pub(super) fn format_value(&mut self, value: Value<'_>, kind: Option<TextKind>) -> String {
        let Some(kind) = self.filter.text_kind_unless_masked(kind) else {
            // A whole structure may hold more than a secret.
            self.is_doubtful |= matches!(value.kind, Kind::Array | Kind::Object);
            self.hidden.push(value.string_lossy().map_or_else(|| value.text.to_owned(), String::from));
            return SECRET.to_owned();
        };

        match value.kind {
            Kind::String => self.format_permission_request_part(&string_value_lossy(value), kind),
            Kind::Array => {
                let mut previous = None;
                let elements = value.elements().map(|element| {
                    self.format_nested_value(element, kind.for_array_element(previous.replace(element), element))
                });
                format!("[{}]", elements.collect::<Vec<_>>().join(", "))
            }
            Kind::Object => {
                let members = value.members().map(|member| {
                    let name = unescape(member.name).unwrap_or(member.name.into());
                    let shown =
                        self.format_nested_value(member.value, kind.for_object_member(value, &name, member.value));
                    format!("{}: {shown}", self.format_permission_request_part(&name, TextKind::Argument))
                });
                format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
            }
            Kind::Number if self.filter.masks_number(value.text) => {
                self.format_permission_request_part(value.text, kind)
            }
            _ => value.text.to_owned(),
        }
    }

    /// Formats a value within an array or object, where strings need quotes to show where they end.
    fn format_nested_value(&mut self, value: Value<'_>, kind: Option<TextKind>) -> String {
        let text = self.format_value(value, kind);
        if value.kind == Kind::String { format!("{text:?}") } else { text }
    }

    /// Formats the tool's argument `name`.
    pub(super) fn format_argument(&mut self, arguments: Value<'_>, name: &str, value: Value<'_>) -> String {
        self.format_value(value, TextKind::Argument.for_object_member(arguments, name, value))
    }
}
