//! Indexes that find the candidates (*targets*) for a filter match, by exact value or by prefix of a dotted name.
//!
//! Entries are reference-counted: a target stays under a key until it has been removed as often as it was inserted.
//!
//! Invariants: no stored bucket is empty, buckets are sorted by target, and memory shrinks with the entries.

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use super::memory_footprint;

/// A table shrinks when its capacity exceeds this multiple of its length.
const SLACK: usize = 4;

/// A change to a target's reference count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefCountChange {
    Insert,
    /// Does nothing if the target is absent.
    Remove,
}

/// Sorted targets with their reference counts.
#[derive(Debug, Clone)]
pub(crate) struct Bucket<T>(Targets<T>);

#[derive(Debug, Clone)]
enum Targets<T> {
    /// A single target is stored inline, which saves a cache miss per lookup.
    One((T, u32)),
    List(Vec<(T, u32)>),
}

/// Buckets by exact value.
#[derive(Debug)]
pub(crate) struct Buckets<K, T>(HashMap<K, Bucket<T>>);

/// Buckets by prefix of a dotted name, including the trailing dot. The map is ordered, so a lookup visits only stored
/// prefixes, and a hostile name with many dots causes no extra steps.
#[derive(Debug)]
pub(crate) struct PrefixBuckets<T>(BTreeMap<Arc<str>, Bucket<T>>);

impl<T> Default for Bucket<T> {
    fn default() -> Self {
        Self(Targets::List(Vec::new()))
    }
}

impl<K, T> Default for Buckets<K, T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T> Default for PrefixBuckets<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Copy + Ord> Bucket<T> {
    fn with_target(target: T) -> Self {
        Self(Targets::One((target, 1)))
    }

    fn targets(&self) -> &[(T, u32)] {
        match &self.0 {
            Targets::One(only) => std::slice::from_ref(only),
            Targets::List(targets) => targets,
        }
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.targets().is_empty()
    }

    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        match &self.0 {
            Targets::One(_) => 1,
            Targets::List(targets) => targets.capacity(),
        }
    }

    /// Calls `found` for each target, in ascending order.
    pub(crate) fn for_each_target(&self, found: &mut impl FnMut(T)) {
        for (target, _) in self.targets() {
            found(*target);
        }
    }

    pub(crate) fn update_ref_count(&mut self, target: T, change: RefCountChange) {
        let mut targets = match std::mem::take(self).0 {
            Targets::One(only) => vec![only],
            Targets::List(targets) => targets,
        };

        let at = targets.binary_search_by(|(entered, _)| entered.cmp(&target));
        match (at, change) {
            (Ok(at), RefCountChange::Insert) => targets[at].1 += 1,
            (Ok(at), RefCountChange::Remove) => {
                targets[at].1 -= 1;
                if targets[at].1 == 0 {
                    targets.remove(at);
                    if targets.capacity() > SLACK * targets.len() {
                        targets.shrink_to(2 * targets.len());
                    }
                }
            }
            (Err(at), RefCountChange::Insert) => targets.insert(at, (target, 1)),
            (Err(_), RefCountChange::Remove) => {}
        }

        self.0 = match targets[..] {
            [only] => Targets::One(only),
            _ => Targets::List(targets),
        };
    }
}

impl<K: Clone + Eq + Hash, T: Copy + Ord> Buckets<K, T> {
    /// Returns the memory for a key with one target, without the key's heap data.
    #[must_use]
    pub(crate) const fn bytes_per_entry() -> usize {
        memory_footprint::table_entry_bytes::<(K, Bucket<T>)>()
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.0.capacity()
    }

    pub(crate) fn target_count(&self, key: &K) -> usize {
        self.0.get(key).map_or(0, |bucket| bucket.targets().len())
    }

    /// Calls `found` for each target under `key`.
    pub(crate) fn for_each_target<Q: Eq + Hash + ?Sized>(&self, key: &Q, found: &mut impl FnMut(T))
    where
        K: Borrow<Q>,
    {
        if !self.0.is_empty()
            && let Some(bucket) = self.0.get(key)
        {
            bucket.for_each_target(found);
        }
    }

    pub(crate) fn update_ref_count(&mut self, key: &K, target: T, change: RefCountChange) {
        match (self.0.get_mut(key), change) {
            (Some(bucket), _) => {
                bucket.update_ref_count(target, change);
                if bucket.is_empty() {
                    self.0.remove(key);
                    shrink_if_sparse(&mut self.0);
                }
            }
            (None, RefCountChange::Insert) => {
                self.0.insert(key.clone(), Bucket::with_target(target));
            }
            (None, RefCountChange::Remove) => {}
        }
    }
}

impl<T: Copy + Ord> PrefixBuckets<T> {
    #[cfg(any(test, fuzzing))]
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn target_count(&self, prefix: &str) -> usize {
        self.0.get(prefix).map_or(0, |bucket| bucket.targets().len())
    }

    /// Changes a target's reference count under `prefix`, which must end with a dot.
    pub(crate) fn update_ref_count(&mut self, prefix: &Arc<str>, target: T, change: RefCountChange) {
        match (self.0.get_mut(prefix), change) {
            (Some(bucket), _) => {
                bucket.update_ref_count(target, change);
                if bucket.is_empty() {
                    self.0.remove(prefix);
                }
            }
            (None, RefCountChange::Insert) => {
                self.0.insert(Arc::clone(prefix), Bucket::with_target(target));
            }
            (None, RefCountChange::Remove) => {}
        }
    }

    /// Calls `found` for each target under a prefix of `name`, longest prefix first.
    pub(crate) fn for_each_prefix_match(&self, name: &str, found: &mut impl FnMut(T)) {
        if self.0.is_empty() {
            return;
        }
        // No remaining prefix of `name` sorts after `rest`.
        let mut rest = name;
        while let Some((prefix, bucket)) = self.0.range::<str, _>((Unbounded, Included(rest))).next_back() {
            let mut shared = prefix.bytes().zip(rest.bytes()).take_while(|(a, b)| a == b).count();
            if shared == prefix.len() {
                bucket.for_each_target(found);
                // Drops the dot, so that the next prefix is shorter.
                shared -= 1;
            }
            // A string that sorts between a prefix of `name` and `rest` starts with that prefix. All remaining matches
            // are therefore within the part that `prefix` and `rest` share.
            let Some(dot) = rest.as_bytes()[..shared].iter().rposition(|byte| *byte == b'.') else { return };
            rest = rest.get(..=dot).unwrap_or_default();
        }
    }
}

/// Shrinks a table that is mostly empty.
pub(crate) fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.capacity() > SLACK * map.len() {
        map.shrink_to(2 * map.len());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn collect_targets(walk: impl FnOnce(&mut dyn FnMut(u32))) -> Vec<u32> {
        let mut targets = Vec::new();
        walk(&mut |target| targets.push(target));
        targets
    }

    #[test]
    fn a_target_stays_until_it_was_removed_as_often_as_inserted() {
        let mut buckets = Buckets::<Arc<str>, u32>::default();
        let key: Arc<str> = "a".into();
        for target in [2, 1, 2] {
            buckets.update_ref_count(&key, target, RefCountChange::Insert);
        }
        buckets.update_ref_count(&key, 3, RefCountChange::Remove);
        buckets.update_ref_count(&"b".into(), 1, RefCountChange::Remove);
        assert_eq!(collect_targets(|mut found| buckets.for_each_target("a", &mut found)), [1, 2]);
        buckets.update_ref_count(&key, 2, RefCountChange::Remove);
        assert_eq!(collect_targets(|mut found| buckets.for_each_target("a", &mut found)), [1, 2]);
        buckets.update_ref_count(&key, 2, RefCountChange::Remove);
        buckets.update_ref_count(&key, 1, RefCountChange::Remove);
        assert_eq!(collect_targets(|mut found| buckets.for_each_target("a", &mut found)), [0; 0]);
        assert!(buckets.is_empty());
    }

    #[test]
    fn removing_all_entries_frees_their_memory() {
        let mut buckets = Buckets::<u32, u32>::default();
        let mut bucket = Bucket::default();
        for change in [RefCountChange::Insert, RefCountChange::Remove] {
            for number in 0..1000 {
                buckets.update_ref_count(&number, 0, change);
                bucket.update_ref_count(number, change);
            }
        }
        assert!(buckets.is_empty() && bucket.is_empty());
        assert_eq!((buckets.capacity(), bucket.capacity()), (0, 0));
    }

    proptest! {
        #[test]
        fn every_stored_prefix_of_a_name_is_found_once(
            prefixes in prop::collection::vec("([ab-]{0,2}\\.){1,4}", 0..20),
            names in prop::collection::vec("[ab.-]{0,8}", 1..20),
        ) {
            let mut stored = PrefixBuckets::default();
            for (target, prefix) in (0..).zip(&prefixes) {
                stored.update_ref_count(&prefix.as_str().into(), target, RefCountChange::Insert);
            }
            for name in &names {
                let mut targets = collect_targets(|mut found| stored.for_each_prefix_match(name, &mut found));
                targets.sort_unstable();
                let expected: Vec<u32> = (0..).zip(&prefixes).filter(|(_, prefix)| name.starts_with(prefix.as_str())).map(|(target, _)| target).collect();
                prop_assert_eq!(targets, expected, "{}", name);
            }
            for (target, prefix) in (0..).zip(&prefixes) {
                stored.update_ref_count(&prefix.as_str().into(), target, RefCountChange::Remove);
            }
            prop_assert!(stored.is_empty());
        }
    }
}
