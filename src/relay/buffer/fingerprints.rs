//! An open-addressing hash table from event fingerprints to entry ids, for deduplication.
//!
//! Fingerprints must be keyed hashes, so that clients cannot cause collisions. The table uses linear probing with
//! backward-shift deletion. With 2ᵏ buckets, the low k bits of a fingerprint select its *home* bucket. A bucket has
//! 32 bits:
//!
//! | Bits | Content |
//! |---|---|
//! | Below k | The entry's id |
//! | k to 27 | The *tag*: the same bits of the fingerprint, which reject most mismatches. The caller compares all 128. |
//! | 28 to 31 | The distance from the home bucket, up to 15, so that a deletion seldom loads other entries |
//!
//! `hashbrown` does not fit: a full session removes one entry per insertion, and the resulting tombstones make its
//! table grow. This table grows only after the caller has charged the memory budget.
//!
//! Invariants: the number of buckets is 0, or a power of two greater than the number of entries. No bucket between an
//! entry's home bucket and its actual one is empty.

/// An empty bucket. Ids are below three quarters of the number of buckets, so no other has all of its low bits set.
const EMPTY: u32 = u32::MAX;
const DISTANCE_SHIFT: u32 = 28;
/// This distance stands for all longer ones too.
const DISTANCE_MAX: usize = 15;
const TAG_AND_ID_MASK: u32 = (1 << DISTANCE_SHIFT) - 1;

/// The most entries, at which ids take all bits of the tag.
pub(super) const ENTRIES_MAX: usize = (1 << DISTANCE_SHIFT) / 4 * 3;
pub(super) const BUCKET_BYTES: usize = size_of::<u32>();

#[derive(Debug, Default)]
pub(super) struct Fingerprints {
    buckets: Box<[u32]>,
}

/// Returns the number of buckets that keeps the load factor at or below 3/4.
pub(super) fn bucket_count_for(entries: usize) -> usize {
    (entries + entries.div_ceil(3)).next_power_of_two()
}

impl Fingerprints {
    /// Creates an empty table. `buckets` must be a result of [`bucket_count_for`].
    pub(super) fn with_buckets(buckets: usize) -> Self {
        debug_assert!(buckets.is_power_of_two());
        Self { buckets: vec![EMPTY; buckets].into_boxed_slice() }
    }

    /// Returns the first id whose tag matches `fingerprint` and for which `is_match` is true.
    pub(super) fn find(&self, fingerprint: u128, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        let tag = self.tag(fingerprint as u32);
        let buckets = self.probe_occupied_buckets(fingerprint).map(|at| self.buckets[at]);
        buckets.filter(|&bucket| self.tag(bucket) == tag).map(|bucket| self.id(bucket)).find(|&id| is_match(id))
    }

    /// Loads the buckets of `fingerprints` into the CPU cache. The loads are independent, so their misses overlap.
    #[inline]
    pub(super) fn prefetch(&self, fingerprints: impl Iterator<Item = u128>) {
        let buckets = fingerprints.filter_map(|fingerprint| self.buckets.get(self.home_bucket(fingerprint)));
        std::hint::black_box(buckets.fold(0, |sum, bucket| sum ^ bucket));
    }

    /// Adds a new entry. The table must have an empty bucket.
    pub(super) fn insert(&mut self, fingerprint: u128, id: u32) {
        let distance = self.probe_occupied_buckets(fingerprint).count();
        let at = (self.home_bucket(fingerprint) + distance) & self.bucket_index_mask();
        self.buckets[at] = with_distance(self.tag(fingerprint as u32) | id, distance);
    }

    /// Removes an entry. `fingerprint_of` must return the fingerprints of the other ids.
    pub(super) fn remove(&mut self, fingerprint: u128, id: u32, fingerprint_of: impl Fn(u32) -> u128) {
        let Some(mut hole) = self.probe_occupied_buckets(fingerprint).find(|&at| self.id(self.buckets[at]) == id)
        else {
            debug_assert!(false, "the entry's fingerprint is not in the table");
            return;
        };

        let mask = self.bucket_index_mask();
        let mut next = (hole + 1) & mask;
        while self.buckets[next] != EMPTY {
            let bucket = self.buckets[next];
            let from_home = match (bucket >> DISTANCE_SHIFT) as usize {
                DISTANCE_MAX => next.wrapping_sub(self.home_bucket(fingerprint_of(self.id(bucket)))) & mask,
                distance => distance,
            };
            // The entry can fill the hole unless its home bucket is after the hole.
            if let Some(distance) = from_home.checked_sub(next.wrapping_sub(hole) & mask) {
                self.buckets[hole] = with_distance(bucket, distance);
                hole = next;
            }
            next = (next + 1) & mask;
        }
        self.buckets[hole] = EMPTY;
    }

    /// Returns the occupied buckets from the fingerprint's home bucket up to the first empty one.
    fn probe_occupied_buckets(&self, fingerprint: u128) -> impl Iterator<Item = usize> {
        let home = self.home_bucket(fingerprint);
        let all = (0..self.buckets.len()).map(move |distance| home.wrapping_add(distance) & self.bucket_index_mask());
        all.take_while(|&at| self.buckets[at] != EMPTY)
    }

    fn home_bucket(&self, fingerprint: u128) -> usize {
        fingerprint as usize & self.bucket_index_mask()
    }

    /// Returns the tag of a bucket, or of the low bits of a fingerprint.
    fn tag(&self, bits: u32) -> u32 {
        bits & TAG_AND_ID_MASK & !(self.bucket_index_mask() as u32)
    }

    fn id(&self, bucket: u32) -> u32 {
        bucket & self.bucket_index_mask() as u32
    }

    fn bucket_index_mask(&self) -> usize {
        self.buckets.len().wrapping_sub(1)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.buckets.iter().filter(|bucket| **bucket != EMPTY).count()
    }
}

fn with_distance(bucket: u32, distance: usize) -> u32 {
    (bucket & TAG_AND_ID_MASK) | (distance.min(DISTANCE_MAX) as u32) << DISTANCE_SHIFT
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashSet;

    #[test]
    fn an_empty_table_finds_nothing() {
        assert_eq!(Fingerprints::default().find(7, |_| true), None);
    }

    proptest! {
        /// Uses few home buckets, so that probe sequences are long, wrap around and lose middle entries.
        #[test]
        fn behaves_like_a_set(stride in 0u128..8, ids in prop::collection::vec(0u32..48, 1..200)) {
            // Each two ids differ only in bits that the table does not store.
            let fingerprint_of = |id: u32| {
                let pair = u128::from(id / 2);
                (u128::from(id) << 64) | (pair % 3) << 20 | ((60 + pair * stride) & 63)
            };
            let mut table = Fingerprints::with_buckets(bucket_count_for(48));
            let mut model = HashSet::new();

            for id in ids {
                if model.remove(&id) {
                    table.remove(fingerprint_of(id), id, fingerprint_of);
                } else {
                    model.insert(id);
                    table.insert(fingerprint_of(id), id);
                }

                prop_assert_eq!(table.len(), model.len());
                for id in 0..48 {
                    prop_assert_eq!(table.find(fingerprint_of(id), |found| found == id), model.get(&id).copied());
                }
            }
        }
    }
}
