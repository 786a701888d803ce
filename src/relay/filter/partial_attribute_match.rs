//! Applies a filter to a group of events of which only some attributes are known, as in an index.

use std::sync::Arc;

use super::grants::GrantEntry;
use super::{CAPTURES_ALL, Filter, SEVERITIES_ALL, contains_text};
use crate::relay::event::Attribute;

/// The attributes that all events of a group share. `None` stands for any value.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KnownAttributes<'a> {
    pub(crate) session: Option<&'a str>,
    pub(crate) kind: Option<&'a str>,
    pub(crate) agent: Option<&'a str>,
    /// `Severity as u8` and `Capture as u8`.
    pub(crate) levels: Option<(u8, u8)>,
}

/// Which events of a group match. The order makes `min` a conjunction and `max` a disjunction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GroupMatch {
    None,
    Unknown,
    All,
}

impl GroupMatch {
    fn for_optional_attribute(value: Option<&str>, is_allowed: impl FnOnce(&str) -> bool) -> Self {
        value.map_or(Self::Unknown, |value| if is_allowed(value) { Self::All } else { Self::None })
    }
}

impl Filter {
    /// Returns which events with these attributes satisfy the filter and its grants.
    pub(crate) fn match_known_attributes(&self, known: KnownAttributes<'_>) -> GroupMatch {
        // This pattern has no `..`, because an index would return events that an ignored member excludes.
        let Self { severities, captures, epochs, kinds, texts, extensions, grants, uniform_grant: _ } = self;

        let levels = match known.levels {
            Some((severity, capture)) if severities >> severity & captures >> capture & 1 == 0 => GroupMatch::None,
            None if *severities != SEVERITIES_ALL || *captures != CAPTURES_ALL => GroupMatch::Unknown,
            _ => GroupMatch::All,
        };

        let has_other_rules = epochs.is_some() || !extensions.is_empty();
        let others = if has_other_rules { GroupMatch::Unknown } else { GroupMatch::All };

        let kind = kinds.as_ref().map(|any| GroupMatch::for_optional_attribute(known.kind, |kind| any.contains(kind)));
        let texts = texts.iter().map(|(attribute, any)| {
            let value = match attribute {
                Attribute::Session => known.session,
                Attribute::Agent => known.agent,
                _ => None,
            };
            GroupMatch::for_optional_attribute(value, |value| contains_text(any, value))
        });

        let granted = grants.as_ref().map(|grants| {
            grants
                .entries()
                .iter()
                .map(|entry| match_grant_to_known_attributes(entry, known))
                .max()
                .unwrap_or(GroupMatch::None)
        });

        texts.chain(kind).chain(granted).fold(others.min(levels), GroupMatch::min)
    }

    /// Returns lists of names and of prefixes that cover every session which can match, unless any session can.
    pub(crate) fn session_names_and_prefixes(&self) -> Option<Vec<[&[Arc<str>]; 2]>> {
        if let Some(names) = self.texts(Attribute::Session) {
            return Some(vec![[names, &[]]]);
        }
        let entries = self.grants.as_ref()?.entries().iter();
        entries.map(|entry| entry.sessions.as_ref().map(|any| [any.exact(), any.prefixes()])).collect()
    }
}

fn match_grant_to_known_attributes(entry: &GrantEntry, known: KnownAttributes<'_>) -> GroupMatch {
    let session =
        entry.sessions.as_ref().map(|any| GroupMatch::for_optional_attribute(known.session, |name| any.contains(name)));
    entry.filter.match_known_attributes(known).min(session.unwrap_or(GroupMatch::All))
}
