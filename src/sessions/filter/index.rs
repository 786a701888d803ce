//! Finds the subscriptions that may match an event, without visiting the others.
//!
//! Each filter is indexed under every value of its most selective member. A `types` pattern is indexed under the text
//! before its first `*`. An event costs one lookup per member, plus its candidates. The caller must still evaluate each
//! candidate's filter.
//!
//! Invariant: memory use is proportional to the current entries (`base/filter_buckets.rs`).

use std::sync::Arc;

use super::{FilterMember, SessionFilter, Subject};
use crate::base::filter_buckets::{Bucket, Buckets, PrefixBuckets, RefCountChange};

/// An index of subscriptions by filter. `K` identifies a subscription.
#[derive(Debug)]
pub struct FilterIndex<K> {
    /// By [`FilterMember`].
    exact: [Buckets<Arc<str>, K>; FilterMember::ALL.len()],
    /// By type prefix, including its dot.
    prefixes: PrefixBuckets<K>,
    everything: Bucket<K>,
}

impl<K> Default for FilterIndex<K> {
    fn default() -> Self {
        Self {
            exact: std::array::from_fn(|_| Buckets::default()),
            prefixes: PrefixBuckets::default(),
            everything: Bucket::default(),
        }
    }
}

impl<K: Copy + Ord> FilterIndex<K> {
    /// Returns whether the index is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.everything.is_empty() && self.prefixes.is_empty() && self.exact.iter().all(Buckets::is_empty)
    }

    /// Adds a subscription.
    pub fn insert(&mut self, filter: &SessionFilter, key: K) {
        self.insert_or_remove_filter(filter, key, RefCountChange::Insert);
    }

    /// Removes a subscription that was added with the same filter.
    pub fn remove(&mut self, filter: &SessionFilter, key: K) {
        self.insert_or_remove_filter(filter, key, RefCountChange::Remove);
    }

    /// Adds the keys of all subscriptions that may match, then sorts and deduplicates `found`.
    pub fn candidates(&self, subject: &Subject<'_>, found: &mut Vec<K>) {
        let mut add = |key| found.push(key);
        for (member, buckets) in FilterMember::ALL.into_iter().zip(&self.exact) {
            if let Some(value) = member.value_in_event(subject) {
                buckets.for_each_target(value, &mut add);
            }
        }
        self.prefixes.for_each_prefix_match(subject.kind, &mut add);
        self.everything.for_each_target(&mut add);
        found.sort_unstable();
        found.dedup();
    }

    fn insert_or_remove_filter(&mut self, filter: &SessionFilter, key: K, change: RefCountChange) {
        let Some((member, any)) = filter.members_by_selectivity().next() else { return };
        for (_, value) in any {
            let wildcard = if member == FilterMember::Types { value.split_once('*') } else { None };
            match wildcard {
                None => self.exact[member as usize].update_ref_count(value, key, change),
                Some(("", _)) => self.everything.update_ref_count(key, change),
                Some((prefix, _)) => self.prefixes.update_ref_count(&prefix.into(), key, change),
            }
        }
    }
}
