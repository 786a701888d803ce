//! What a subscription asks for, read once and matched without allocating (contract §4).
//!
//! Decisions the contract leaves open:
//! - Of repeated members the first counts, as in every payload.
//! - Repeated values count toward the limit: the bound is on what was sent.
//! - A pattern with an empty segment (`task.`, `a..b`) is malformed.
//!
//! It does not know who subscribed, nor how those are found that may match (`index.rs`).
//!
//! Invariant: rules ascend strictly, so those of one member stand together, the most selective member first.

pub mod index;

mod pattern;

use std::borrow::Cow;
use std::sync::Arc;

use crate::wire::json::{Kind, Value, unescape};

/// Values that one filter may have.
const VALUES_MAX: usize = 256;

/// What filters look at of an event. Nothing where the event has no such member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subject<'a> {
    /// Its `type`.
    pub kind: &'a str,
    /// Its `source`.
    pub source: &'a str,
    /// Its `target`.
    pub target: Option<&'a str>,
    /// Its `topic`.
    pub topic: Option<&'a str>,
    /// Its `session_id`.
    pub session_id: Option<&'a str>,
    /// Its `conversation_id`.
    pub conversation_id: Option<&'a str>,
    /// Its `task_id`.
    pub task_id: Option<&'a str>,
}

/// The members of a filter, by how few events share a value: the most selective first.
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

    /// Whether a filter may consist of it alone.
    fn suffices(self) -> bool {
        self >= Self::Topic
    }

    /// What the event has there.
    fn of<'a>(self, subject: &Subject<'a>) -> Option<&'a str> {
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

/// A conjunction of rules: of each member that is named, one of its values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionFilter {
    rules: Box<[(FilterMember, Arc<str>)]>,
}

impl SessionFilter {
    /// Reads the payload of `subscription.requested`; members that are no part of the filter are passed over.
    ///
    /// # Errors
    /// The rule that is broken, for people.
    pub fn read(payload: Value<'_>) -> Result<Self, Cow<'static, str>> {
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
                Some(value) => read_values(member, value, &mut rules)?,
            }
        }
        if !rules.iter().any(|(member, _)| member.suffices()) {
            return Err("a filter needs at least one of types, source, target or topic".into());
        }
        rules.sort_unstable();
        rules.dedup();
        Ok(Self { rules: rules.into() })
    }

    /// Whether every member that it names has one of the values asked for.
    #[must_use]
    pub fn matches(&self, subject: &Subject<'_>) -> bool {
        self.members().all(|(member, any)| {
            member.of(subject).is_some_and(|value| match member {
                FilterMember::Types => any.iter().any(|(_, pattern)| pattern::covers(pattern, value)),
                _ => any.iter().any(|(_, wanted)| wanted.as_ref() == value),
            })
        })
    }

    /// Each member that it names, with its values; the most selective first.
    fn members(&self) -> impl Iterator<Item = (FilterMember, &[(FilterMember, Arc<str>)])> {
        let same = |one: &(FilterMember, _), other: &(FilterMember, _)| one.0 == other.0;
        self.rules.chunk_by(same).filter_map(|any| Some((any.first()?.0, any)))
    }
}

/// Adds the values of a member: a string, or an array of them.
fn read_values(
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
        if member == FilterMember::Types && !pattern::is_valid(&text) {
            return Err("types must be dotted names such as task.failed, or patterns such as task.* or *.failed".into());
        }
        rules.push((member, text.into()));
    }
    if rules.len() == before { Err(format!("{name} must not be an empty array").into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
