//! Released functions that only other programs call.

use super::{Buckets, Index};

impl<T: Copy + Ord> Index<T> {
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
