//! Validates an event by the reference relay's rules, which are looser than the schema (docs/protocol-activity.md §2).
//!
//! This pass runs only after the schema check has failed, so valid events do not pay for it. It records which
//! attributes the schema does not allow, because a capture ceiling must remove them.

use super::{AttributeReader, CoreAttribute, EMPTY, EventRule, REPEATED, REQUIRED, RuleFault, TEXT};
use crate::relay::event::grammar::{is_dotted_name, is_extension_name};
use crate::relay::event::{Attribute, Event, Extension, ExtensionValue, Scalar, Scope, Span, loose};
use crate::wire::json::{Kind, MemberSpan, Value};

const TYPE_RULE: EventRule = "must be two or more words of a-z, 0-9 and _, joined by dots";
const SEQ_RULE: EventRule = "must be a whole number from 0 to 2^63-1";

/// Returns whether the event's attribute `name` may stay when a capture ceiling lowers the event.
pub(in crate::relay) fn survives_lowering(event: &Event<'_>, name: &str) -> bool {
    event.meta.conforms
        || match CoreAttribute::named(name) {
            Some(core) => event.meta.disallowed & core.bit() == 0,
            None => match event.extension(name) {
                Some(Scalar::Text(text)) => loose::scalar_of_key(text).is_none(),
                other => other.is_some(),
            },
        }
}

/// Reads the event again from its first member.
#[cold]
pub(super) fn read(reader: &mut AttributeReader<'_>, members: &[MemberSpan]) -> Result<(), RuleFault> {
    *reader.meta = EMPTY;
    reader.meta.conforms = false;
    reader.text.clear();
    reader.extensions.clear();
    let mut seen = 0_u32;
    for member in members {
        let name = reader.name_span(member).unwrap_or_else(|_| reader.raw_span(member.name_start, member.name_end));
        let Some(core) = CoreAttribute::named(reader.resolve(name)) else {
            let value = extension_value(reader, name, member);
            reader.extensions.push(Extension { name, value });
            continue;
        };
        if seen & core.bit() != 0 {
            return Err((core.name().into(), REPEATED));
        }
        seen |= core.bit();
        let read = reader.core(core, member).or_else(|rule| tolerate(reader, core, member, rule));
        read.map_err(|rule| (core.name().into(), rule))?;
    }
    if let Some(missing) = REQUIRED.iter().find(|core| seen & core.bit() == 0) {
        return Err((missing.name().into(), "required"));
    }
    reader.sort_extensions()?;
    reader.extensions.retain(|extension| extension.value != UNMATCHABLE);
    match reader.meta.scope {
        Scope::Routed if reader.meta.seq.is_some() => reader.meta.scope = Scope::Session,
        Scope::Agent => {
            let of_a_run = CoreAttribute::Text(Attribute::Run).bit() | CoreAttribute::Text(Attribute::Step).bit();
            reader.meta.disallowed |= of_a_run;
            seen &= !of_a_run;
        }
        _ => {}
    }
    reader.scope(seen).map_err(|(core, rule)| (core.name().into(), rule))
}

/// Accepts a value that broke `rule` of the schema, if the reference relay accepts it.
fn tolerate(
    reader: &mut AttributeReader<'_>,
    core: CoreAttribute,
    member: &MemberSpan,
    rule: EventRule,
) -> Result<(), EventRule> {
    let value = value_of(reader, member);
    let is_text = value.raw_string().is_some_and(|text| !text.is_empty());
    let ordinal = |number: Option<i64>| number.and_then(|number| u64::try_from(number).ok());
    match core {
        CoreAttribute::Aep | CoreAttribute::Severity | CoreAttribute::Capture => return Err(rule),
        // The schema check has stored the type, and an unknown category has the default scope.
        CoreAttribute::Text(Attribute::Type) if value.string().is_some_and(|kind| is_dotted_name(&kind)) => {}
        CoreAttribute::Text(Attribute::Type) => return Err(TYPE_RULE),
        CoreAttribute::Time | CoreAttribute::Text(Attribute::Id | Attribute::Source | Attribute::Agent) if !is_text => {
            return Err(TEXT);
        }
        CoreAttribute::Time => {}
        CoreAttribute::Text(Attribute::Session) if value.kind != Kind::String => return Err("must be a string"),
        CoreAttribute::Text(attribute) => {
            reader.meta.attributes[attribute as usize] = match_text(reader, member);
            if !is_text && attribute != Attribute::Session {
                reader.meta.disallowed |= core.bit();
            }
        }
        CoreAttribute::Seq => reader.meta.seq = Some(ordinal(loose::whole_number(value.text)).ok_or(SEQ_RULE)?),
        CoreAttribute::Epoch => match ordinal(value.floor()) {
            Some(epoch) => reader.meta.epoch = epoch,
            None => reader.meta.disallowed |= core.bit(),
        },
        CoreAttribute::Traceparent | CoreAttribute::Data => reader.meta.disallowed |= core.bit(),
    }
    Ok(())
}

/// Placeholder for an attribute that no filter can match. It is kept only until duplicate names have been checked.
const UNMATCHABLE: ExtensionValue = ExtensionValue::Text(Span::ABSENT);

fn extension_value(reader: &mut AttributeReader<'_>, name: Span, member: &MemberSpan) -> ExtensionValue {
    if !is_extension_name(reader.resolve(name)) {
        return UNMATCHABLE;
    }
    match (member.kind, loose::whole_number(value_of(reader, member).text)) {
        (Kind::True | Kind::False, _) => ExtensionValue::Boolean(member.kind == Kind::True),
        (_, Some(integer)) => ExtensionValue::Integer(integer),
        (_, None) => ExtensionValue::Text(match_text(reader, member)),
    }
}

/// Returns the text by which filters match the member's value. Null, objects and arrays count as absent.
fn match_text(reader: &mut AttributeReader<'_>, member: &MemberSpan) -> Span {
    match member.kind {
        Kind::String => {
            let spelling = reader.raw_span(member.value_start + 1, member.value_end - 1);
            reader.string(member, TEXT).unwrap_or(spelling)
        }
        Kind::Number | Kind::True | Kind::False => {
            let (start, key) = (reader.text.len(), loose::match_key(value_of(reader, member).text));
            reader.text.push_str(&key);
            Span { start: start as u32, len: key.len() as u32, unescaped: true }
        }
        Kind::Null | Kind::Object | Kind::Array => Span::ABSENT,
    }
}

fn value_of<'a>(reader: &AttributeReader<'a>, member: &MemberSpan) -> Value<'a> {
    let span = reader.raw_span(member.value_start, member.value_end);
    Value { kind: member.kind, text: span.of(reader.raw, ""), start: span.start as usize }
}
