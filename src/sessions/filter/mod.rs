//! Subscription filters, parsed once and matched without allocating (protocol §4).
//!
//! Where the protocol is silent:
//! - The first of repeated members counts, as in every payload.
//! - Repeated values count toward the limit.
//! - A pattern with an empty segment (`task.`, `a..b`) is malformed.
//!
//! Invariant: rules ascend strictly, so those of one member are adjacent.

pub(crate) mod index;

use std::borrow::Cow;
use std::sync::Arc;

use crate::wire::json::{Kind, Value, unescape};

/// The most values in one filter. A filter with more is rejected.
const VALUES_MAX: usize = 256;

/// The members of an event that filters test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Subject<'a> {
    /// Its `type`.
    pub kind: &'a str,
    /// Its `source`.
    pub source: &'a str,
    /// Its `target`.
    pub target: Option<&'a str>,
    /// Its `topic`.
    pub(crate) topic: Option<&'a str>,
    /// Its `session_id`.
    pub session_id: Option<&'a str>,
    /// Its `conversation_id`.
    pub(crate) conversation_id: Option<&'a str>,
    /// Its `task_id`.
    pub(crate) task_id: Option<&'a str>,
}

/// The members of a filter. If the index must leave out lists, it keeps those of earlier members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FilterMember {
    TaskId,
    ConversationId,
    SessionId,
    Topic,
    Target,
    Source,
    Types,
}

impl FilterMember {
    const ALL: [Self; 7] =
        [Self::TaskId, Self::ConversationId, Self::SessionId, Self::Topic, Self::Target, Self::Source, Self::Types];

    const fn name(self) -> &'static str {
        match self {
            Self::TaskId => "task_id",
            Self::ConversationId => "conversation_id",
            Self::SessionId => "session_id",
            Self::Topic => "topic",
            Self::Target => "target",
            Self::Source => "source",
            Self::Types => "types",
        }
    }

    /// Returns whether a filter may consist of this member alone.
    fn may_be_only_filter_member(self) -> bool {
        self >= Self::Topic
    }

    fn value_in_event<'a>(self, subject: &Subject<'a>) -> Option<&'a str> {
        match self {
            Self::TaskId => subject.task_id,
            Self::ConversationId => subject.conversation_id,
            Self::SessionId => subject.session_id,
            Self::Topic => subject.topic,
            Self::Target => subject.target,
            Self::Source => Some(subject.source),
            Self::Types => Some(subject.kind),
        }
    }
}

/// A filter. An event matches if, for every member in the filter, it has one of the listed values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionFilter {
    rules: Box<[(FilterMember, Arc<str>)]>,
}

impl SessionFilter {
    /// Parses the payload of `subscription.requested`, ignoring members that are not part of the filter.
    ///
    /// # Errors
    /// A message that names the broken rule.
    pub(crate) fn read(payload: Value<'_>) -> Result<Self, Cow<'static, str>> {
        let mut found = [None; FilterMember::ALL.len()];
        for member in payload.members() {
            let Ok(name) = unescape(member.name) else { continue };
            if let Some(at) = FilterMember::ALL.iter().position(|known| known.name() == name) {
                found[at].get_or_insert(member.value);
            }
        }
        let mut rules = Vec::new();
        for (member, value) in FilterMember::ALL.into_iter().zip(found) {
            match value {
                Some(Value { kind: Kind::Null, .. }) | None => {}
                Some(value) => parse_member_values(member, value, &mut rules)?,
            }
        }
        if !rules.iter().any(|(member, _)| member.may_be_only_filter_member()) {
            return Err("a filter needs at least one of types, source, target or topic".into());
        }
        rules.sort_unstable();
        rules.dedup();
        Ok(Self { rules: rules.into() })
    }

    /// Returns whether the event matches.
    #[must_use]
    pub(crate) fn matches(&self, subject: &Subject<'_>) -> bool {
        self.members().all(|(member, any)| {
            member.value_in_event(subject).is_some_and(|value| match member {
                FilterMember::Types => any.iter().any(|(_, pattern)| matches_type(pattern, value)),
                _ => any.iter().any(|(_, wanted)| wanted.as_ref() == value),
            })
        })
    }

    /// Iterates over the filter's members with their values, in the order of [`FilterMember`].
    fn members(&self) -> impl Iterator<Item = (FilterMember, &[(FilterMember, Arc<str>)])> {
        let same = |one: &(FilterMember, _), other: &(FilterMember, _)| one.0 == other.0;
        self.rules.chunk_by(same).filter_map(|any| Some((any.first()?.0, any)))
    }
}

/// Adds a member's values, given as a string or an array of strings.
fn parse_member_values(
    member: FilterMember,
    value: Value<'_>,
    rules: &mut Vec<(FilterMember, Arc<str>)>,
) -> Result<(), Cow<'static, str>> {
    let name = member.name();
    let before = rules.len();
    let alone = (value.kind != Kind::Array).then_some(value);
    for value in alone.into_iter().chain(value.elements()) {
        if rules.len() == VALUES_MAX {
            return Err(format!("more than {VALUES_MAX} values in one filter").into());
        }
        let text = value.string().filter(|text| !text.is_empty());
        let text = text.ok_or_else(|| format!("{name} must be a non-empty string or an array of them"))?;
        if member == FilterMember::Types && !is_valid_pattern(&text) {
            return Err("types must be dotted names such as task.failed, or patterns such as task.* or *.failed".into());
        }
        rules.push((member, text.into()));
    }
    if rules.len() == before { Err(format!("{name} must not be an empty array").into()) } else { Ok(()) }
}

/// Checks that no segment of a type pattern is empty and that `*` occurs only as a whole segment.
fn is_valid_pattern(pattern: &str) -> bool {
    pattern.split('.').all(|segment| segment == "*" || !(segment.is_empty() || segment.contains('*')))
}

/// Matches an event type by dotted segments: `*` is one segment, a trailing `.*` one or more, a lone `*` everything.
fn matches_type(pattern: &str, kind: &str) -> bool {
    if pattern == "*" {
        return true;
    }
    let head = pattern.strip_suffix(".*");
    let mut segments = kind.split('.');
    let mut wanted = head.unwrap_or(pattern).split('.');
    wanted.all(|wanted| segments.next().is_some_and(|segment| wanted == "*" || wanted == segment))
        && segments.next().is_some() == head.is_some()
}

#[cfg(test)]
mod tests;
