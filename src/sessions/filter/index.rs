//! Finds the subscriptions that may match an event, without visiting the others.
//!
//! A filter is indexed under a hash of all the values that it requires together. Whichever member tells filters apart
//! therefore narrows the search, and a filter's place does not depend on the other filters. An event costs one lookup
//! per [`Shape`] in use, plus its candidates.
//!
//! A filter with lists has one entry per combination of their values, up to [`COMBINATIONS_MAX`]. The caller must still
//! evaluate each candidate's filter, because a list may be left out and hashes may collide.
//!
//! Invariant: no table is empty, and memory use is proportional to the current entries (`base/filter_buckets.rs`).

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use super::{FilterMember, SessionFilter, Subject};
use crate::base::filter_buckets::{Buckets, RefCountChange};

/// The most entries for a filter, unless it has more values than that. A list that would exceed it is not indexed, so a
/// filter's entries stay in proportion to the memory that is charged for it.
const COMBINATIONS_MAX: usize = 16;
/// A segment that follows a `*` is indexed only among this many first segments. That limits the number of shapes.
const FREE_SEGMENTS: usize = 4;

/// A set of an event's attributes, one bit each: every [`FilterMember`], then the first segments of the type.
type Shape = u16;
const ATTRIBUTES: usize = Shape::BITS as usize;
const FIRST_SEGMENT: usize = FilterMember::ALL.len();

/// Some attributes, and the XOR of the hashes of the values that they must have.
#[derive(Debug, Clone, Copy, Default)]
struct Requirement {
    shape: Shape,
    hash: u64,
}

impl Requirement {
    const fn and(self, other: Self) -> Self {
        Self { shape: self.shape | other.shape, hash: self.hash ^ other.hash }
    }
}

/// An index of subscriptions by filter. `K` identifies a subscription.
#[derive(Debug)]
pub(crate) struct FilterIndex<K> {
    tables: BTreeMap<Shape, Buckets<u64, K>>,
    hasher: RandomState,
}

impl<K> Default for FilterIndex<K> {
    fn default() -> Self {
        Self { tables: BTreeMap::new(), hasher: RandomState::new() }
    }
}

impl<K: Copy + Ord> FilterIndex<K> {
    /// Returns whether the index is empty.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Returns the most lookups that one event needs.
    pub(crate) fn lookup_count(&self) -> usize {
        self.tables.len()
    }

    /// Adds a subscription.
    pub(crate) fn insert(&mut self, filter: &SessionFilter, key: K) {
        self.insert_or_remove_filter(filter, key, RefCountChange::Insert);
    }

    /// Removes a subscription that was added with the same filter.
    pub(crate) fn remove(&mut self, filter: &SessionFilter, key: K) {
        self.insert_or_remove_filter(filter, key, RefCountChange::Remove);
    }

    /// Adds the keys of all subscriptions that may match, then sorts and deduplicates `found`.
    pub(crate) fn candidates(&self, subject: &Subject<'_>, found: &mut Vec<K>) {
        // A value may be long, so it is hashed only once for all shapes.
        let hashes = [const { OnceCell::new() }; ATTRIBUTES];
        let hash_of = |attribute: usize| {
            let compute = || Some(self.require(attribute, attribute_value(subject, attribute)?).hash);
            *hashes[attribute].get_or_init(compute)
        };

        for (&shape, table) in &self.tables {
            let hash = attributes_of(shape).try_fold(0, |hash, attribute| Some(hash ^ hash_of(attribute)?));
            if let Some(hash) = hash {
                table.for_each_target(&hash, &mut |key| found.push(key));
            }
        }

        found.sort_unstable();
        found.dedup();
    }

    fn insert_or_remove_filter(&mut self, filter: &SessionFilter, key: K, change: RefCountChange) {
        for Requirement { shape, hash } in self.entries(filter) {
            let table = self.tables.entry(shape).or_default();
            table.update_ref_count(&hash, key, change);
            if table.is_empty() {
                self.tables.remove(&shape);
            }
        }
    }

    /// Returns a filter's entries. Every event that matches the filter meets one of them.
    fn entries(&self, filter: &SessionFilter) -> Vec<Requirement> {
        let entries_max = COMBINATIONS_MAX.max(filter.rules.len());
        let mut entries = vec![Requirement::default()];
        for (member, any) in filter.members() {
            if entries.len() * any.len() <= entries_max {
                let alternatives = any.iter().map(|(_, value)| self.require_member(member, value));
                entries = alternatives.flat_map(|one| entries.iter().map(move |entry| entry.and(one))).collect();
            }
        }
        entries
    }

    /// Returns what one value of a filter requires. A pattern of types requires its segments other than `*`.
    fn require_member(&self, member: FilterMember, value: &str) -> Requirement {
        if member != FilterMember::Types || !value.contains('*') {
            return self.require(member as usize, value);
        }

        let leading = value.split('.').take_while(|segment| *segment != "*").count();
        (FIRST_SEGMENT..ATTRIBUTES)
            .zip(value.split('.').take(leading.max(FREE_SEGMENTS)))
            .filter(|(_, segment)| *segment != "*")
            .map(|(attribute, segment)| self.require(attribute, segment))
            .fold(Requirement::default(), Requirement::and)
    }

    fn require(&self, attribute: usize, value: &str) -> Requirement {
        let shape: Shape = 1 << attribute;
        Requirement { shape, hash: self.hasher.hash_one((shape, value)) }
    }
}

/// Iterates over the numbers of a shape's attributes.
fn attributes_of(mut shape: Shape) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let attribute = shape.trailing_zeros() as usize;
        shape &= shape.checked_sub(1)?;
        Some(attribute)
    })
}

fn attribute_value<'a>(subject: &Subject<'a>, attribute: usize) -> Option<&'a str> {
    match FilterMember::ALL.get(attribute) {
        Some(member) => member.value_in_event(subject),
        None => subject.kind.split('.').nth(attribute - FIRST_SEGMENT),
    }
}
