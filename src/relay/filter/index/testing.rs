//! Methods of the filter index for tests and fuzz targets.

use super::{Buckets, Filter, Index, RefCountChange};

impl<T: Copy + Ord> Index<T> {
    /// Adds `target` under `filter`'s most selective attribute, or increments its count.
    pub(crate) fn insert(&mut self, filter: &Filter, target: T) {
        self.insert_or_remove_filter(filter, target, RefCountChange::Insert);
    }

    /// Reverses one insertion of this filter and target, if there is one.
    pub fn remove(&mut self, filter: &Filter, target: T) {
        self.insert_or_remove_filter(filter, target, RefCountChange::Remove);
    }

    /// Returns whether the index has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.everything.is_empty()
            && self.attributes.iter().all(Buckets::is_empty)
            && self.session_prefixes.is_empty()
            && self.extensions.is_empty()
            && self.kinds.is_empty()
            && self.prefixes.is_empty()
    }
}
