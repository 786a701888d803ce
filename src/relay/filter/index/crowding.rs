//! Files a filter under another of its keys if many filters share the preferred one.
//!
//! Beside thousands of filters such as `{"agent":"a","user":"u7"}`, an event of that agent would otherwise check them
//! all. A filter moves only to a key that is not crowded itself, so the choice adds few candidates for any event.

use super::Index;
use super::keys::IndexKey;
use crate::base::filter_buckets::RefCountChange;
use crate::relay::filter::Filter;
use crate::relay::filter::grants::GrantEntry;

/// A key is crowded if one of its values has this many targets.
pub(super) const CROWDED_TARGETS: usize = 8;
/// Another key may always have this many entries. Otherwise it has no more than [`Index::footprint`] charges for.
const SPARE_ENTRIES: usize = 4;

impl<T: Copy + Ord> Index<T> {
    /// Adds a `target` that has no other filter, under a key that is not crowded if there is one.
    pub fn insert_only_filter(&mut self, filter: &Filter, target: T) {
        let Some(preferred) = IndexKey::preferred(filter) else { return };

        let entries_max = preferred.entry_count().max(SPARE_ENTRIES);
        let others = IndexKey::all(filter).filter(|key| key.entry_count() <= entries_max);
        let free = std::iter::once(preferred).chain(others).find(|key| !self.is_crowded(*key));
        self.insert_or_remove_key(free.unwrap_or(preferred), target, RefCountChange::Insert);
    }

    /// Reverses [`Self::insert_only_filter`].
    pub(crate) fn remove_only_filter(&mut self, filter: &Filter, target: T) {
        // The target is absent under all keys but one.
        for key in IndexKey::all(filter).chain([IndexKey::Everything]) {
            self.insert_or_remove_key(key, target, RefCountChange::Remove);
        }
    }

    fn is_crowded(&self, key: IndexKey<'_>) -> bool {
        let is_many = |targets: usize| targets >= CROWDED_TARGETS;

        match key {
            IndexKey::Attribute(at, any) => any.iter().any(|value| is_many(self.attributes[at].target_count(value))),
            IndexKey::Extension(name, any) => self.extensions.get(name).is_some_and(|table| {
                any.texts().iter().any(|text| is_many(table.texts.target_count(text)))
                    || any.integers().iter().any(|integer| is_many(table.integers.target_count(integer)))
                    || any.booleans().iter().any(|boolean| is_many(table.booleans.target_count(boolean)))
            }),
            IndexKey::Kinds(any) => {
                any.exact().iter().any(|kind| is_many(self.kinds.target_count(kind)))
                    || any.prefixes().iter().any(|prefix| is_many(self.prefixes.target_count(prefix)))
            }
            IndexKey::Grants(grants) => grants.entries().iter().any(|grant| self.is_grant_crowded(grant)),
            IndexKey::Everything => true,
        }
    }

    fn is_grant_crowded(&self, grant: &GrantEntry) -> bool {
        let Some(sessions) = &grant.sessions else {
            return IndexKey::preferred(&grant.filter).is_some_and(|key| self.is_crowded(key));
        };

        self.is_crowded(IndexKey::Attribute(0, sessions.exact()))
            || sessions.prefixes().iter().any(|prefix| self.session_prefixes.target_count(prefix) >= CROWDED_TARGETS)
    }
}
