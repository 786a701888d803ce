//! Decides whether masking would change any part of a JSON value, also beyond the part that an event shows.

use super::{Redactor, TextKind};
use crate::client::event_attributes::string_value_lossy;
use crate::wire::json::{Kind, Value, unescape};

impl Redactor {
    /// Returns whether masking changes a value of this `kind`. Without a kind, the value is a secret.
    pub(in crate::coding_agents::hook) fn changes_json(&self, value: Value<'_>, kind: Option<TextKind>) -> bool {
        let Some(kind) = kind else { return true };

        match value.kind {
            Kind::Object => value.members().any(|member| {
                let name = unescape(member.name).unwrap_or(member.name.into());
                self.changes_text(&name, TextKind::Prose)
                    || self.changes_json(member.value, kind.for_object_member(value, &name, member.value))
            }),
            Kind::Array => {
                let mut previous = None;
                value.elements().any(|element| {
                    self.changes_json(element, kind.for_array_element(previous.replace(element), element))
                })
            }
            Kind::String => self.changes_text(&string_value_lossy(value), kind),
            Kind::Number => self.changes_number(value.text),
            _ => false,
        }
    }

    /// Returns whether a JSON number contains a known secret. No pattern matches a number.
    pub(in crate::coding_agents::hook) fn changes_number(&self, number: &str) -> bool {
        self.secrets.iter().chain(&self.environment_values).any(|secret| number.contains(secret))
    }

    pub(in crate::coding_agents::hook) fn changes_text(&self, text: &str, kind: TextKind) -> bool {
        self.redact(text, kind, text.len()).text != text
    }
}
