//! A map by name that also keeps insertion order, so that a cache can evict its oldest entry.
//!
//! Invariant: `by_name` and `by_age` have the same entries. An entry's *age* is a serial number that is never reused,
//! so an iteration by age can resume after any insertions and removals.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::memory_footprint;

/// A map that is ordered both by name and by insertion.
#[derive(Debug)]
pub(crate) struct AgedMap<V> {
    by_name: BTreeMap<Arc<str>, (u64, V)>,
    by_age: BTreeMap<u64, Arc<str>>,
    next: u64,
}

impl<V> Default for AgedMap<V> {
    fn default() -> Self {
        Self { by_name: BTreeMap::new(), by_age: BTreeMap::new(), next: 0 }
    }
}

impl<V> AgedMap<V> {
    /// The memory per entry, without the text of its name.
    pub(crate) const ENTRY_BYTES: usize = memory_footprint::collection_item_bytes::<(u64, Arc<str>)>()
        + memory_footprint::collection_item_bytes::<(Arc<str>, (u64, V))>();

    /// Inserts a value as the newest. The name must not be in the map.
    pub(crate) fn insert(&mut self, name: Arc<str>, value: V) {
        self.by_age.insert(self.next, Arc::clone(&name));
        let replaced = self.by_name.insert(name, (self.next, value));
        debug_assert!(replaced.is_none(), "the name is already in the map");
        self.next += 1;
    }

    #[must_use]
    pub(crate) fn get(&self, name: &str) -> Option<&V> {
        self.by_name.get(name).map(|(_, value)| value)
    }

    #[must_use]
    pub(crate) fn age_of(&self, name: &str) -> Option<u64> {
        self.by_name.get(name).map(|(age, _)| *age)
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<V> {
        let (age, value) = self.by_name.remove(name)?;
        self.by_age.remove(&age);
        Some(value)
    }

    /// Removes the oldest entry and returns its name.
    pub(crate) fn pop_oldest(&mut self) -> Option<Arc<str>> {
        self.pop_oldest_entry().map(|(name, _)| name)
    }

    /// Removes the oldest entry and returns its name and value.
    pub(crate) fn pop_oldest_entry(&mut self) -> Option<(Arc<str>, V)> {
        let (_, name) = self.by_age.pop_first()?;
        let (_, value) = self.by_name.remove(&name)?;
        Some((name, value))
    }

    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Iterates in name order, starting at `name`.
    pub(crate) fn iter_by_name_from(&self, name: Bound<&str>) -> impl Iterator<Item = (&Arc<str>, &V)> {
        self.by_name.range::<str, _>((name, Bound::Unbounded)).map(|(name, (_, value))| (name, value))
    }

    /// Iterates over ages and names in insertion order, starting at `age`.
    pub(crate) fn iter_by_age_from(&self, age: u64) -> impl Iterator<Item = (u64, &str)> {
        self.by_age.range(age..).map(|(age, name)| (*age, &**name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names_in_both_orders(map: &AgedMap<char>) -> (Vec<&str>, Vec<&str>) {
        let by_name = map.iter_by_name_from(Bound::Unbounded).map(|(name, _)| &**name);
        (by_name.collect(), map.iter_by_age_from(0).map(|(_, name)| name).collect())
    }

    #[test]
    fn name_order_and_age_order_have_the_same_entries() {
        let mut map = AgedMap::default();
        for (name, value) in [("c", '1'), ("a", '2'), ("b", '3')] {
            map.insert(name.into(), value);
        }
        assert_eq!(names_in_both_orders(&map), (vec!["a", "b", "c"], vec!["c", "a", "b"]));
        assert_eq!((map.remove("a"), map.remove("a"), map.get("a")), (Some('2'), None, None));
        map.insert("a".into(), '4');
        assert_eq!(names_in_both_orders(&map), (vec!["a", "b", "c"], vec!["c", "b", "a"]));
        assert_eq!((map.get("a"), map.len()), (Some(&'4'), 3));
        assert_eq!(map.pop_oldest().as_deref(), Some("c"));
        assert_eq!(names_in_both_orders(&map), (vec!["a", "b"], vec!["b", "a"]));
    }

    #[test]
    fn iteration_by_age_resumes_after_changes() {
        let mut map = AgedMap::default();
        ["a", "b", "c"].into_iter().for_each(|name| map.insert(name.into(), ()));
        let (age, name) = map.iter_by_age_from(0).nth(1).unwrap();
        assert_eq!(name, "b");
        map.remove("b");
        map.remove("a");
        map.insert("a".into(), ());
        assert_eq!(map.iter_by_age_from(age + 1).map(|(_, name)| name).collect::<Vec<_>>(), ["c", "a"]);
    }
}
