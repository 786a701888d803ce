//! Validates an event by the reference relay's rules, which are looser than the schema
//! (docs/reference/protocol-activity.md §2).
//!
//! This pass runs only after the schema check has failed, so valid events do not pay for it. It records which
//! attributes the schema does not allow, because a capture ceiling must remove them.
//!
//! A `time` that `wire/timestamp.rs` cannot parse is accepted, and sorts as early as its session's order allows.
//!
//! A string with an unpaired surrogate cannot be decoded, so it is compared as written: `"\ud800"` differs from
//! `"\uD800"`.

use super::{AttributeReader, CoreAttribute, EMPTY, EventRule, REPEATED, REQUIRED, RuleViolation, TEXT};
use crate::relay::event::grammar::{is_dotted_name, is_extension_name};
use crate::relay::event::{Attribute, Event, Extension, ExtensionValue, Scalar, Scope, Span, js_coercion};
use crate::wire::json::{Kind, MemberSpan, Value};

const TYPE_RULE: EventRule = "must be two or more words of a-z, 0-9 and _, joined by dots";
const SEQ_RULE: EventRule = "must be a whole number from 0 to 2^63-1";

/// Placeholder for an attribute that no filter can match. It is kept only until duplicate names have been checked.
const UNMATCHABLE: ExtensionValue = ExtensionValue::Text(Span::ABSENT);

/// Returns whether the event's attribute `name` may stay when a capture ceiling lowers the event.
pub(in crate::relay) fn is_attribute_kept_when_redacting(event: &Event<'_>, name: &str) -> bool {
    event.meta.conforms
        || match CoreAttribute::from_name(name) {
            Some(core) => event.meta.disallowed & core.bit_mask() == 0,
            None => match event.extension(name) {
                Some(Scalar::Text(text)) => js_coercion::scalar_from_filter_text(text).is_none(),
                other => other.is_some(),
            },
        }
}

impl<'a> AttributeReader<'a> {
    /// Reads the event again from its first member.
    #[cold]
    pub(super) fn reread_attributes_leniently(&mut self, members: &[MemberSpan]) -> Result<(), RuleViolation> {
        *self.meta = EMPTY;
        self.meta.conforms = false;
        self.text.clear();
        self.extensions.clear();

        let mut seen = 0_u32;
        for member in members {
            let name = self.name_span(member).unwrap_or_else(|_| self.raw_span(member.name_start, member.name_end));
            let Some(core) = CoreAttribute::from_name(self.span_text(name)) else {
                let value = self.extension_value(name, member);
                self.extensions.push(Extension { name, value });
                continue;
            };

            if seen & core.bit_mask() != 0 {
                return Err((core.name().into(), REPEATED));
            }
            seen |= core.bit_mask();

            let read = self
                .read_core_attribute(core, member)
                .or_else(|rule| self.accept_attribute_leniently(core, member, rule));
            read.map_err(|rule| (core.name().into(), rule))?;
        }

        if let Some(missing) = REQUIRED.iter().find(|core| seen & core.bit_mask() == 0) {
            return Err((missing.name().into(), "required"));
        }

        self.sort_extensions()?;
        self.extensions.retain(|extension| extension.value != UNMATCHABLE);

        match self.meta.scope {
            Scope::Routed if self.meta.seq.is_some() => self.meta.scope = Scope::Session,
            Scope::Agent => {
                let of_a_run =
                    CoreAttribute::Text(Attribute::Run).bit_mask() | CoreAttribute::Text(Attribute::Step).bit_mask();
                self.meta.disallowed |= of_a_run;
                seen &= !of_a_run;
            }
            _ => {}
        }
        self.check_attributes_for_scope(seen).map_err(|(core, rule)| (core.name().into(), rule))
    }

    /// Accepts a value that broke `rule` of the schema, if the reference relay accepts it.
    fn accept_attribute_leniently(
        &mut self,
        core: CoreAttribute,
        member: &MemberSpan,
        rule: EventRule,
    ) -> Result<(), EventRule> {
        let value = self.member_value(member);
        let is_text = value.raw_string().is_some_and(|text| !text.is_empty());
        let ordinal = |number: Option<i64>| number.and_then(|number| u64::try_from(number).ok());

        match core {
            CoreAttribute::Aep | CoreAttribute::Severity | CoreAttribute::Capture => return Err(rule),
            // The schema check has stored the type, and an unknown category has the default scope.
            CoreAttribute::Text(Attribute::Type) if value.string().is_some_and(|kind| is_dotted_name(&kind)) => {}
            CoreAttribute::Text(Attribute::Type) => return Err(TYPE_RULE),
            CoreAttribute::Time | CoreAttribute::Text(Attribute::Id | Attribute::Source | Attribute::Agent)
                if !is_text =>
            {
                return Err(TEXT);
            }
            CoreAttribute::Time => {}
            CoreAttribute::Text(Attribute::Session) if value.kind != Kind::String => return Err("must be a string"),
            CoreAttribute::Text(attribute) => {
                self.meta.attributes[attribute as usize] = self.text_for_filters(member);
                if !is_text && attribute != Attribute::Session {
                    self.meta.disallowed |= core.bit_mask();
                }
            }
            CoreAttribute::Seq => {
                self.meta.seq = Some(ordinal(js_coercion::parse_whole_number(value.text)).ok_or(SEQ_RULE)?)
            }
            CoreAttribute::Epoch => match ordinal(value.to_i64_floor()) {
                Some(epoch) => self.meta.epoch = epoch,
                None => self.meta.disallowed |= core.bit_mask(),
            },
            CoreAttribute::Traceparent | CoreAttribute::Data => self.meta.disallowed |= core.bit_mask(),
        }

        Ok(())
    }

    fn extension_value(&mut self, name: Span, member: &MemberSpan) -> ExtensionValue {
        if !is_extension_name(self.span_text(name)) {
            return UNMATCHABLE;
        }
        match (member.kind, js_coercion::parse_whole_number(self.member_value(member).text)) {
            (Kind::True | Kind::False, _) => ExtensionValue::Boolean(member.kind == Kind::True),
            (_, Some(integer)) => ExtensionValue::Integer(integer),
            (_, None) => ExtensionValue::Text(self.text_for_filters(member)),
        }
    }

    /// Returns the text by which filters match the member's value. Null, objects and arrays count as absent.
    fn text_for_filters(&mut self, member: &MemberSpan) -> Span {
        match member.kind {
            Kind::String => {
                let spelling = self.raw_span(member.value_start + 1, member.value_end - 1);
                self.read_string(member, TEXT).unwrap_or(spelling)
            }
            Kind::Number | Kind::True | Kind::False => {
                let start = self.text.len();
                let key = js_coercion::scalar_to_filter_text(self.member_value(member).text);
                self.text.push_str(&key);
                Span { start: start as u32, len: key.len() as u32, unescaped: true }
            }
            Kind::Null | Kind::Object | Kind::Array => Span::ABSENT,
        }
    }

    fn member_value(&self, member: &MemberSpan) -> Value<'a> {
        let span = self.raw_span(member.value_start, member.value_end);
        Value { kind: member.kind, text: span.slice_text(self.raw, ""), start: span.start as usize }
    }
}
