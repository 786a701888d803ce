//! An index that finds the filters an event may match. The caller must still evaluate these candidates.
//!
//! Each filter is indexed by the most selective attribute it restricts: one of `INDEXED_ATTRIBUTES`, then an extension
//! attribute, then `type`. Any other filter is a candidate for every event. A filter is indexed under each listed
//! value, but found at most once per event: an event has one value per attribute, and a canonical
//! [`NamePatterns`](super::NamePatterns) covers a type at most once. An event costs one lookup per attribute in use, plus its
//! candidates.
//!
//! Entries are reference-counted, so a (filter, target) pair stays until it is removed as often as it was inserted.
//! Targets are delivery classes on consumer cores, and cores on owners. A target with filters under different keys may
//! be found several times.
//!
//! A filter is indexed by its read grants if they are more selective, and may then be found once per grant. A
//! delivery class is indexed by another restriction if many filters share that one (`crowding.rs`).

mod crowding;
mod keys;
mod prefixes;
#[cfg(any(test, fuzzing))]
mod testing;

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::filter_buckets::{Bucket, Buckets, PrefixBuckets, RefCountChange, shrink_if_sparse};
use crate::base::memory_footprint;
use crate::relay::filter::grants::GrantEntry;

use crate::relay::event::{Event, Scalar};
use crate::relay::filter::{Filter, Scalars};

use keys::{INDEXED_ATTRIBUTES, IndexKey};
use prefixes::SessionPrefixes;

/// An index from events to the targets whose filters may match them.
#[derive(Debug)]
pub struct Index<T> {
    /// One table for each of [`INDEXED_ATTRIBUTES`].
    attributes: [Buckets<Arc<str>, T>; INDEXED_ATTRIBUTES.len()],
    /// The session prefixes of read grants.
    session_prefixes: SessionPrefixes<T>,
    /// By attribute name. Empty tables are removed.
    extensions: HashMap<Arc<str>, ExtensionTable<T>>,
    kinds: Buckets<Arc<str>, T>,
    /// Type prefixes with their trailing dot.
    prefixes: PrefixBuckets<T>,
    everything: Bucket<T>,
}

#[derive(Debug)]
struct ExtensionTable<T> {
    texts: Buckets<Arc<str>, T>,
    integers: Buckets<i64, T>,
    booleans: Buckets<bool, T>,
}

impl<T: Copy + Ord> Index<T> {
    /// Returns the bytes that a filter's index entries use, excluding the strings shared with the filter.
    #[must_use]
    pub(crate) fn footprint(filter: &Filter) -> usize {
        let entry = Buckets::<Arc<str>, T>::bytes_per_entry();
        let of_grant = |grant: &GrantEntry| match &grant.sessions {
            Some(any) => any.exact().len() * entry + any.prefixes().len() * SessionPrefixes::<T>::entry_footprint(),
            None => Self::footprint(&grant.filter),
        };
        let extension_table = memory_footprint::table_entry_bytes::<(Arc<str>, ExtensionTable<T>)>();

        match IndexKey::preferred(filter) {
            None => 0,
            Some(IndexKey::Grants(grants)) => grants.entries().iter().map(of_grant).sum(),
            Some(key @ IndexKey::Extension(..)) => extension_table + key.entry_count() * entry,
            Some(key @ (IndexKey::Attribute(..) | IndexKey::Kinds(_))) => key.entry_count() * entry,
            Some(IndexKey::Everything) => memory_footprint::collection_item_bytes::<(T, u32)>(),
        }
    }

    /// Inserts or removes an owner's part of a filter: the named sessions that it `owns`, or else the whole filter.
    pub(crate) fn insert_or_remove_for_owner(
        &mut self,
        filter: &Filter,
        owns: impl Fn(&str) -> bool,
        target: T,
        change: RefCountChange,
    ) {
        let Some(names) = filter.named_sessions() else { return self.insert_or_remove_filter(filter, target, change) };
        let [by_session, ..] = &mut self.attributes;
        names.filter(|name| owns(name)).for_each(|name| by_session.update_ref_count(name, target, change));
    }

    /// Returns the bytes that [`Index::insert_or_remove_for_owner`] uses for a filter on all of `cores` owners together.
    pub(crate) fn footprint_on_all_owners(filter: &Filter, cores: usize) -> usize {
        let entry = Buckets::<Arc<str>, T>::bytes_per_entry();
        filter.named_sessions().map_or_else(|| cores * Self::footprint(filter), |names| names.count() * entry)
    }

    fn insert_or_remove_filter(&mut self, filter: &Filter, target: T, change: RefCountChange) {
        if let Some(key) = IndexKey::preferred(filter) {
            self.insert_or_remove_key(key, target, change);
        }
    }

    fn insert_or_remove_key(&mut self, key: IndexKey<'_>, target: T, change: RefCountChange) {
        match key {
            IndexKey::Attribute(at, any) => {
                any.iter().for_each(|value| self.attributes[at].update_ref_count(value, target, change))
            }
            IndexKey::Extension(name, any) => self.insert_or_remove_extension_rule(name, any, target, change),
            IndexKey::Kinds(any) => {
                any.exact().iter().for_each(|kind| self.kinds.update_ref_count(kind, target, change));
                any.prefixes().iter().for_each(|prefix| self.prefixes.update_ref_count(prefix, target, change));
            }
            IndexKey::Grants(grants) => {
                grants.entries().iter().for_each(|grant| self.insert_or_remove_grant(grant, target, change))
            }
            IndexKey::Everything => self.everything.update_ref_count(target, change),
        }
    }

    fn insert_or_remove_grant(&mut self, grant: &GrantEntry, target: T, change: RefCountChange) {
        let Some(sessions) = &grant.sessions else {
            return self.insert_or_remove_filter(&grant.filter, target, change);
        };
        let [by_session, ..] = &mut self.attributes;
        for name in sessions.exact() {
            by_session.update_ref_count(name, target, change);
        }
        for prefix in sessions.prefixes() {
            self.session_prefixes.insert_or_remove(prefix, target, change);
        }
    }

    fn insert_or_remove_extension_rule(&mut self, name: &Arc<str>, any: &Scalars, target: T, change: RefCountChange) {
        let table = match change {
            RefCountChange::Insert => self.extensions.entry(Arc::clone(name)).or_default(),
            RefCountChange::Remove => match self.extensions.get_mut(name) {
                Some(table) => table,
                None => return,
            },
        };
        table.insert_or_remove(any, target, change);
        if table.is_empty() {
            self.extensions.remove(name);
            shrink_if_sparse(&mut self.extensions);
        }
    }

    /// Calls `found` with the target of every entry whose key matches the event.
    pub fn candidates(&self, event: &Event<'_>, found: &mut impl FnMut(T)) {
        self.everything.for_each_target(found);
        for (attribute, table) in INDEXED_ATTRIBUTES.into_iter().zip(&self.attributes) {
            if !table.is_empty()
                && let Some(value) = event.attribute(attribute)
            {
                table.for_each_target(value, found);
            }
        }
        if !self.session_prefixes.is_empty()
            && let Some(session) = event.session()
        {
            self.session_prefixes.for_each_matching_target(session, found);
        }
        if !self.extensions.is_empty() {
            for (name, value) in event.extensions() {
                if let Some(table) = self.extensions.get(name) {
                    table.for_each_target_with_value(value, found);
                }
            }
        }
        self.kinds.for_each_target(event.kind(), found);
        self.prefixes.for_each_prefix_match(event.kind(), found);
    }
}

impl<T: Copy + Ord> ExtensionTable<T> {
    fn is_empty(&self) -> bool {
        self.texts.is_empty() && self.integers.is_empty() && self.booleans.is_empty()
    }

    fn for_each_target_with_value(&self, value: Scalar<'_>, found: &mut impl FnMut(T)) {
        match value {
            Scalar::Text(text) => self.texts.for_each_target(text, found),
            Scalar::Integer(integer) => self.integers.for_each_target(&integer, found),
            Scalar::Boolean(boolean) => self.booleans.for_each_target(&boolean, found),
        }
    }

    fn insert_or_remove(&mut self, any: &Scalars, target: T, change: RefCountChange) {
        for text in any.texts() {
            self.texts.update_ref_count(text, target, change);
        }
        for integer in any.integers() {
            self.integers.update_ref_count(integer, target, change);
        }
        for boolean in any.booleans() {
            self.booleans.update_ref_count(boolean, target, change);
        }
    }
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Self {
            attributes: std::array::from_fn(|_| Buckets::default()),
            session_prefixes: SessionPrefixes::default(),
            extensions: HashMap::new(),
            kinds: Buckets::default(),
            prefixes: PrefixBuckets::default(),
            everything: Bucket::default(),
        }
    }
}

impl<T> Default for ExtensionTable<T> {
    fn default() -> Self {
        Self { texts: Buckets::default(), integers: Buckets::default(), booleans: Buckets::default() }
    }
}

#[cfg(test)]
mod tests;
