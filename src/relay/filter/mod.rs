//! Subscription filters (`attr-match`), parsed once and matched without allocating
//! (docs/reference/protocol-activity.md §8).
//!
//! A [`Filter`] is canonical, so equivalent filters compare and hash as equal and can be interned:
//! - Any-of lists are sorted and have no duplicates.
//! - No prefix in [`NamePatterns`] covers another prefix or an exact name.
//! - A level rule is the set of levels it allows.
//! - All filters with a rule that no value satisfies are the same value.
//!
//! Choices that the protocol leaves open:
//! - Numbers are compared by value: whole numbers of up to 64 bits exactly, others as doubles.
//! - Level operators and duplicates count toward the scalar limit, which applies to the input.
//! - An any-of list may mix scalar types. Values that the attribute cannot have match nothing.

pub(crate) mod grant_refusal;
pub(crate) mod grants;
pub(crate) mod index;
pub(crate) mod partial_attribute_match;

mod display;
mod parse;

use std::sync::Arc;

use self::grants::GrantList;
use super::capture::Ceiling;
use super::event::{Attribute, Capture, Event, Scalar};
use crate::base::memory_footprint;
use crate::protocol::core_ownership::{CoreMask, Owners};
use crate::wire::json::{self, Value};

/// The set of all severities, one bit each.
const SEVERITIES_ALL: u8 = 0b11_1111;
/// The set of all capture levels, one bit each.
const CAPTURES_ALL: u8 = 0b1111;

/// The reason why a filter was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FilterError {
    /// `invalid-filter`, with a message that names the key and the rule it violates.
    Invalid(String),
    /// `limit-exceeded`: more scalars than `max`.
    TooManyScalars {
        /// The maximum number of scalars.
        max: usize,
    },
}

impl std::fmt::Display for FilterError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Invalid(detail) => f.write_str(detail),
            Self::TooManyScalars { max } => write!(f, "more than {max} values in one filter"),
        }
    }
}

/// An any-of list of strings, shared with the indexes that contain the filter.
type StringList = Box<[Arc<str>]>;

/// A conjunction of rules on envelope attributes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Filter {
    /// The allowed severities, as bits `Severity as u8`.
    severities: u8,
    /// The allowed capture levels, as bits `Capture as u8`.
    captures: u8,
    epochs: Option<Box<[u64]>>,
    kinds: Option<NamePatterns>,
    /// At most one entry per attribute, in declaration order. `type` is in `kinds` instead.
    texts: Box<[(Attribute, StringList)]>,
    /// Sorted by name.
    extensions: Box<[(Arc<str>, Scalars)]>,
    /// The subscriber's read grants. An event must also match one of them.
    grants: Option<GrantList>,
    /// `none` or `metadata` if the subscriber may read every event, but only at that level. Otherwise `full`.
    uniform_grant: Capture,
}

/// An any-of list of names and prefixes: a filter's rule for `type`, or a grant's rule for `session`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct NamePatterns {
    exact: StringList,
    /// A prefix of a type includes its trailing dot.
    prefixes: StringList,
}

/// An any-of list on an extension attribute.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct Scalars {
    texts: StringList,
    integers: Box<[i64]>,
    booleans: Box<[bool]>,
}

impl Filter {
    /// Returns the filter `{}`, which matches every event.
    #[must_use]
    pub fn everything() -> Self {
        Self {
            severities: SEVERITIES_ALL,
            captures: CAPTURES_ALL,
            epochs: None,
            kinds: None,
            texts: Box::default(),
            extensions: Box::default(),
            grants: None,
            uniform_grant: Capture::Full,
        }
    }

    /// Returns whether the filter matches the same events as `{}`.
    #[must_use]
    pub(crate) fn is_everything(&self) -> bool {
        *self == Self { uniform_grant: self.uniform_grant, ..Self::everything() }
    }

    /// Returns the canonical filter that matches no event.
    fn matching_nothing() -> Self {
        Self { severities: 0, ..Self::everything() }
    }

    /// Parses a filter from JSON text.
    ///
    /// # Errors
    /// The first error in the text: [`FilterError::Invalid`] for invalid JSON or an invalid rule, or
    /// [`FilterError::TooManyScalars`] for more than `scalars_max` values.
    pub fn parse(text: &[u8], scalars_max: usize) -> Result<Self, FilterError> {
        let document = json::scan(text).map_err(|error| match text.trim_ascii_start().first() {
            // The text does not start like an object, so the JSON error would not help.
            Some(b'!'..=b'z') => FilterError::Invalid(parse::NOT_AN_OBJECT.into()),
            _ => FilterError::Invalid(format!("filter: {error}")),
        })?;
        Self::from_value(document.root, scalars_max)
    }

    /// Parses a filter from a scanned JSON value.
    ///
    /// # Errors
    /// As for [`Filter::parse`].
    pub(crate) fn from_value(value: Value<'_>, scalars_max: usize) -> Result<Self, FilterError> {
        parse::parse_filter(value, scalars_max)
    }

    /// Returns whether `event` satisfies every rule.
    #[must_use]
    pub fn matches(&self, event: &Event<'_>) -> bool {
        self.matches_as_type(event, || event.kind())
    }

    /// Returns whether `event` would satisfy every rule if it had the type that `kind` returns.
    #[inline]
    fn matches_as_type<'a>(&self, event: &Event<'_>, kind: impl FnOnce() -> &'a str) -> bool {
        self.severities & 1 << event.severity() as u8 != 0
            && self.captures & 1 << event.capture() as u8 != 0
            && self.epochs.as_ref().is_none_or(|any| any.binary_search(&event.epoch()).is_ok())
            && self.kinds.as_ref().is_none_or(|any| any.contains(kind()))
            && self
                .texts
                .iter()
                .all(|(attribute, any)| event.attribute(*attribute).is_some_and(|value| contains_text(any, value)))
            && self.extensions.iter().all(|(name, any)| event.extension(name).is_some_and(|value| any.contains(value)))
            && self.grants.as_ref().is_none_or(|grants| grants.allows_event(event))
    }

    /// Combines a subscription's ceiling with what its grants allow for a matching event.
    #[inline]
    pub(crate) fn granted_capture_ceiling(&self, event: &Event<'_>, asked: Capture) -> Ceiling {
        Ceiling::new(asked, self.granted_level(event).unwrap_or(Capture::None))
    }

    /// Returns the highest capture level that the grants allow for an event, or `None` if they do not allow the event.
    #[inline]
    pub(crate) fn granted_level(&self, event: &Event<'_>) -> Option<Capture> {
        self.grants.as_ref().map_or(Some(self.uniform_grant), |grants| grants.capture_ceiling(event))
    }

    /// Returns whether the grants may withhold an event, or content of an event whose label is within the ceiling.
    pub(crate) fn is_limited_by_grants(&self) -> bool {
        self.grants.is_some() || self.uniform_grant != Capture::Full
    }

    pub(crate) fn grants(&self) -> Option<&GrantList> {
        self.grants.as_ref()
    }

    /// Returns whether the filter has a rule that no value satisfies.
    #[must_use]
    pub(crate) fn is_unsatisfiable(&self) -> bool {
        self.severities == 0
    }

    /// Returns whether an event of this session could match.
    #[must_use]
    pub(crate) fn admits_session(&self, session: &str) -> bool {
        self.texts(Attribute::Session).is_none_or(|any| contains_text(any, session))
            && self.grants.as_ref().is_none_or(|grants| grants.may_match_session(session))
    }

    /// Returns the only sessions whose events can match, if the filter or else all of its grants name them. A name may
    /// repeat.
    pub(crate) fn named_sessions(&self) -> Option<impl Iterator<Item = &Arc<str>>> {
        let own = self.texts(Attribute::Session);
        let granted = if own.is_some() { &[] } else { self.grants.as_ref()?.entries() };
        let lists = granted.iter().map(|grant| grant.sessions.as_ref().filter(|any| any.prefixes.is_empty()));
        let names = own.unwrap_or_default().iter().chain(lists.clone().flatten().flat_map(NamePatterns::exact));
        lists.clone().all(|any| any.is_some()).then_some(names)
    }

    /// Returns a session's name if the filter matches all events of that session and no others, and no grant limits it.
    pub(crate) fn whole_session(&self) -> Option<&Arc<str>> {
        let Self {
            severities: SEVERITIES_ALL,
            captures: CAPTURES_ALL,
            epochs: None,
            kinds: None,
            texts,
            extensions,
            grants: None,
            uniform_grant: Capture::Full,
        } = self
        else {
            return None;
        };

        match (&**texts, &**extensions) {
            ([(Attribute::Session, names)], []) if names.len() == 1 => names.first(),
            _ => None,
        }
    }

    /// Returns the owners whose events can match.
    pub(crate) fn matching_owners(&self, owners: &Owners) -> CoreMask {
        let of_names = self.named_sessions().map(|names| names.map(|name| owners.owner_of(&**name)).collect());
        // A `prefix` outside the grants leaves no name, but a subscription needs an owner for its cursor.
        of_names.filter(|cores: &CoreMask| !cores.is_empty()).unwrap_or_else(|| CoreMask::all(owners.cores()))
    }

    /// Returns the most owners whose events can match, however sessions are assigned to `cores` cores.
    pub(crate) fn max_matching_owner_count(&self, cores: usize) -> usize {
        self.named_sessions().map_or(cores, |names| names.take(cores).count())
    }

    /// Returns the allowed values of a string attribute other than `type`, if the filter restricts it.
    #[must_use]
    pub fn texts(&self, attribute: Attribute) -> Option<&[Arc<str>]> {
        self.texts.iter().find(|(key, _)| *key == attribute).map(|(_, any)| any.as_ref())
    }

    /// Returns the rule for `type`, if any.
    #[must_use]
    pub(crate) fn kinds(&self) -> Option<&NamePatterns> {
        self.kinds.as_ref()
    }

    /// Returns the rules for extension attributes, sorted by name.
    pub(crate) fn extensions(&self) -> impl Iterator<Item = (&Arc<str>, &Scalars)> {
        self.extensions.iter().map(|(name, any)| (name, any))
    }

    /// Returns the filter's memory usage in bytes when it is stored in an `Arc`.
    #[must_use]
    pub(crate) fn footprint(&self) -> usize {
        let kinds = self.kinds.as_ref().map_or(0, NamePatterns::footprint);
        let texts: usize = self.texts.iter().map(|(_, any)| string_list_footprint(any)).sum();
        let extensions: usize = self
            .extensions
            .iter()
            .map(|(name, any)| memory_footprint::arc_str_bytes(name.len()) + any.footprint())
            .sum();
        memory_footprint::allocation_bytes(2 * size_of::<usize>() + size_of::<Self>())
            + self.epochs.as_ref().map_or(0, |epochs| memory_footprint::allocation_bytes(size_of_val(&**epochs)))
            + memory_footprint::allocation_bytes(size_of_val(&*self.texts))
            + memory_footprint::allocation_bytes(size_of_val(&*self.extensions))
            + kinds
            + texts
            + extensions
            + self.grants.as_ref().map_or(0, GrantList::footprint)
    }
}

impl NamePatterns {
    /// Puts the lists into canonical form.
    fn new(exact: Vec<Arc<str>>, mut prefixes: Vec<Arc<str>>) -> Self {
        prefixes.sort_unstable();
        // After sorting, the strings that a prefix covers follow it directly.
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter.as_ref()));
        let mut kinds = Self { exact: Box::default(), prefixes: prefixes.into() };
        kinds.exact = sorted_unique(exact.into_iter().filter(|kind| !kinds.has_prefix_of(kind)).collect());
        kinds
    }

    fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.prefixes.is_empty()
    }

    fn footprint(&self) -> usize {
        string_list_footprint(&self.exact) + string_list_footprint(&self.prefixes)
    }

    /// Returns whether this list contains every name that `other` contains.
    fn is_superset_of(&self, other: &Self) -> bool {
        other.exact.iter().all(|name| self.contains(name))
            && other.prefixes.iter().all(|prefix| self.has_prefix_of(prefix))
    }

    /// Returns the exact names, sorted.
    #[must_use]
    pub(crate) fn exact(&self) -> &[Arc<str>] {
        &self.exact
    }

    /// Returns the prefixes, sorted. None covers another, and a type prefix includes its trailing dot.
    #[must_use]
    pub(crate) fn prefixes(&self) -> &[Arc<str>] {
        &self.prefixes
    }

    fn contains(&self, kind: &str) -> bool {
        contains_text(&self.exact, kind) || self.has_prefix_of(kind)
    }

    /// Returns whether a prefix covers `kind`. Only the last prefix that sorts at or before `kind` can: every string
    /// between a prefix and a string it covers also starts with it, and no prefix covers another.
    fn has_prefix_of(&self, kind: &str) -> bool {
        let above = self.prefixes.partition_point(|prefix| prefix.as_ref() <= kind);
        above
            .checked_sub(1)
            .and_then(|last| self.prefixes.get(last))
            .is_some_and(|prefix| kind.starts_with(prefix.as_ref()))
    }
}

impl Scalars {
    fn contains(&self, value: Scalar<'_>) -> bool {
        match value {
            Scalar::Text(text) => contains_text(&self.texts, text),
            Scalar::Integer(integer) => self.integers.binary_search(&integer).is_ok(),
            Scalar::Boolean(boolean) => self.booleans.contains(&boolean),
        }
    }

    fn footprint(&self) -> usize {
        string_list_footprint(&self.texts)
            + memory_footprint::allocation_bytes(size_of_val(&*self.integers))
            + memory_footprint::allocation_bytes(size_of_val(&*self.booleans))
    }

    /// Returns the allowed strings.
    #[must_use]
    pub(crate) fn texts(&self) -> &[Arc<str>] {
        &self.texts
    }

    /// Returns the allowed integers.
    #[must_use]
    pub(crate) fn integers(&self) -> &[i64] {
        &self.integers
    }

    /// Returns the allowed booleans.
    #[must_use]
    pub(crate) fn booleans(&self) -> &[bool] {
        &self.booleans
    }
}

/// Sorts and deduplicates an any-of list.
fn sorted_unique<V: Ord>(mut values: Vec<V>) -> Box<[V]> {
    values.sort_unstable();
    values.dedup();
    values.into()
}

fn string_list_footprint(any: &[Arc<str>]) -> usize {
    memory_footprint::allocation_bytes(size_of_val(any))
        + any.iter().map(|text| memory_footprint::arc_str_bytes(text.len())).sum::<usize>()
}

fn contains_text(any: &[Arc<str>], value: &str) -> bool {
    any.binary_search_by(|text| text.as_ref().cmp(value)).is_ok()
}

#[cfg(test)]
mod access_tests;
#[cfg(test)]
pub(in crate::relay) mod tests;
