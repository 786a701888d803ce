//! Finds the targets that are indexed under a prefix of a session name.
//!
//! Unlike a type prefix, a session prefix can end with any character. The table therefore keeps the distinct pairs of
//! length and last byte among its prefixes, and looks up a prefix of a name only if it has such a pair. Prefixes such
//! as `USER/` have few pairs, so a name usually costs one hash lookup, however many prefixes there are.

use std::sync::Arc;

use crate::base::filter_buckets::{Bucket, Buckets, RefCountChange};
use crate::base::memory_footprint;

/// The length of a prefix in bytes, and its last byte.
type PrefixShape = (usize, Option<u8>);

#[derive(Debug)]
pub(super) struct SessionPrefixes<T> {
    targets: Buckets<Arc<str>, T>,
    shapes: Bucket<PrefixShape>,
}

impl<T> Default for SessionPrefixes<T> {
    fn default() -> Self {
        Self { targets: Buckets::default(), shapes: Bucket::default() }
    }
}

impl<T: Copy + Ord> SessionPrefixes<T> {
    /// Returns the bytes that one prefix with one target takes, without its text.
    pub(super) const fn entry_footprint() -> usize {
        Buckets::<Arc<str>, T>::bytes_per_entry() + memory_footprint::collection_item_bytes::<(PrefixShape, u32)>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shapes.is_empty()
    }

    pub(super) fn target_count(&self, prefix: &Arc<str>) -> usize {
        self.targets.target_count(prefix)
    }

    pub(super) fn insert_or_remove(&mut self, prefix: &Arc<str>, target: T, change: RefCountChange) {
        // Removing an absent entry must not decrement the count of a shape that another prefix has.
        if change == RefCountChange::Remove {
            let mut is_indexed = false;
            self.targets.for_each_target(prefix, &mut |entered| is_indexed |= entered == target);
            if !is_indexed {
                return;
            }
        }
        self.targets.update_ref_count(prefix, target, change);
        self.shapes.update_ref_count((prefix.len(), prefix.bytes().next_back()), change);
    }

    /// Calls `found` with every target under a prefix of `name`.
    #[inline(never)]
    pub(super) fn for_each_matching_target(&self, name: &str, found: &mut impl FnMut(T)) {
        self.shapes.for_each_target(&mut |(length, last)| {
            if let Some(start) = name.get(..length).filter(|start| start.bytes().next_back() == last) {
                self.targets.for_each_target(start, found);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_prefixes_of_a_name_are_found(
            prefixes in prop::collection::vec("[aä/]{0,3}", 0..20),
            name in "[aä/]{0,5}",
        ) {
            let mut table = SessionPrefixes::default();
            for (target, prefix) in prefixes.iter().enumerate() {
                table.insert_or_remove(&prefix.as_str().into(), target, RefCountChange::Insert);
                table.insert_or_remove(&prefix.as_str().into(), usize::MAX, RefCountChange::Remove);
            }
            let mut found = Vec::new();
            table.for_each_matching_target(&name, &mut |target| found.push(target));
            found.sort_unstable();
            let expected = (0..prefixes.len()).filter(|target| name.starts_with(&prefixes[*target]));
            prop_assert_eq!(found, expected.collect::<Vec<_>>());
            for (target, prefix) in prefixes.iter().enumerate() {
                table.insert_or_remove(&prefix.as_str().into(), target, RefCountChange::Remove);
            }
            prop_assert!(table.is_empty());
        }
    }
}
