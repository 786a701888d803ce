//! The restrictions of a filter under which the index can file it.

use std::sync::Arc;

use crate::relay::event::Attribute;
use crate::relay::filter::grants::{GrantEntry, GrantList};
use crate::relay::filter::{Filter, NamePatterns, Scalars};

/// The indexed string attributes, most selective first.
pub(super) const INDEXED_ATTRIBUTES: [Attribute; 8] = [
    Attribute::Session,
    Attribute::Id,
    Attribute::Cause,
    Attribute::Run,
    Attribute::Source,
    Attribute::Agent,
    Attribute::Step,
    Attribute::Subject,
];

/// A restriction that every event passes which matches the filter.
#[derive(Clone, Copy)]
pub(super) enum IndexKey<'a> {
    /// A position in [`INDEXED_ATTRIBUTES`], and the values.
    Attribute(usize, &'a [Arc<str>]),
    Extension(&'a Arc<str>, &'a Scalars),
    Kinds(&'a NamePatterns),
    Grants(&'a GrantList),
    Everything,
}

impl<'a> IndexKey<'a> {
    /// Returns the key that is usually the most selective one, or `None` if the filter matches nothing.
    pub(super) fn preferred(filter: &'a Filter) -> Option<Self> {
        if filter.is_unsatisfiable() {
            return None;
        }

        let grants = grants_if_more_selective(filter).map(Self::Grants);
        Some(grants.or_else(|| Self::own(filter).next()).unwrap_or(Self::Everything))
    }

    /// Iterates over a filter's own keys, most selective first, and then its read grants.
    pub(super) fn all(filter: &'a Filter) -> impl Iterator<Item = Self> {
        Self::own(filter).chain(filter.grants().map(Self::Grants))
    }

    fn own(filter: &'a Filter) -> impl Iterator<Item = Self> {
        let attributes = INDEXED_ATTRIBUTES.into_iter().enumerate();
        let attributes = attributes.filter_map(|(at, attribute)| Some(Self::Attribute(at, filter.texts(attribute)?)));
        let extensions = filter.extensions().map(|(name, any)| Self::Extension(name, any));

        attributes.chain(extensions).chain(filter.kinds().map(Self::Kinds))
    }

    /// Returns the number of index entries that the key needs.
    pub(super) fn entry_count(self) -> usize {
        let of_names = |any: &NamePatterns| any.exact().len() + any.prefixes().len();
        let of_grant = |grant: &GrantEntry| match &grant.sessions {
            Some(any) => of_names(any),
            None => IndexKey::preferred(&grant.filter).map_or(0, IndexKey::entry_count),
        };

        match self {
            Self::Attribute(_, any) => any.len(),
            Self::Extension(_, any) => any.texts().len() + any.integers().len() + any.booleans().len(),
            Self::Kinds(any) => of_names(any),
            Self::Grants(grants) => grants.entries().iter().map(of_grant).sum(),
            Self::Everything => 1,
        }
    }
}

/// Returns a filter's read grants if each of them has a more selective key than the filter itself.
fn grants_if_more_selective(filter: &Filter) -> Option<&GrantList> {
    let rank = |filter: &Filter| {
        let keys = INDEXED_ATTRIBUTES.into_iter().map(|attribute| filter.texts(attribute).is_some());
        keys.chain([filter.extensions().next().is_some(), filter.kinds().is_some()]).take_while(|has| !has).count()
    };
    let rank_of_grant = |grant: &GrantEntry| if grant.sessions.is_some() { 0 } else { rank(&grant.filter) };
    filter.grants().filter(|grants| grants.entries().iter().all(|grant| rank_of_grant(grant) < rank(filter)))
}
