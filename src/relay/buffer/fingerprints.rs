//! An open-addressing hash table from event fingerprints to entry ids, for deduplication.
//!
//! A bucket holds 32 bits of the fingerprint and an id; the caller compares the full fingerprint. Fingerprints must be
//! keyed hashes, so that clients cannot cause collisions. The table uses linear probing with backward-shift deletion.
//!
//! `hashbrown` does not fit: a full session removes one entry per insertion, and the resulting tombstones make its
//! table grow. This table grows only after the caller has charged the memory budget.
//!
//! Invariants: the number of buckets is 0, or a power of two greater than the number of entries. No bucket between an
//! entry's home bucket and its actual one is empty.

/// The id of an empty bucket. `EntryTable::reserve_entry` keeps real ids below it.
const EMPTY: u32 = u32::MAX;

pub(super) const BUCKET_BYTES: usize = size_of::<FingerprintBucket>();

#[derive(Debug, Clone, Copy)]
struct FingerprintBucket {
    tag: u32,
    id: u32,
}

#[derive(Debug, Default)]
pub(super) struct Fingerprints {
    buckets: Box<[FingerprintBucket]>,
}

/// Returns the number of buckets that keeps the load factor at or below 3/4.
pub(super) fn bucket_count_for(entries: usize) -> usize {
    (entries + entries.div_ceil(3)).next_power_of_two()
}

impl Fingerprints {
    /// Resizes the table. `buckets` must be a power of two.
    pub(super) fn rehash(&mut self, buckets: usize) {
        debug_assert!(buckets.is_power_of_two());
        let empty = vec![FingerprintBucket { tag: 0, id: EMPTY }; buckets].into_boxed_slice();
        for bucket in std::mem::replace(&mut self.buckets, empty) {
            if bucket.id != EMPTY {
                self.insert_in_first_free_bucket(bucket);
            }
        }
    }

    /// Returns the first id whose tag matches `fingerprint` and for which `is_match` is true.
    pub(super) fn find(&self, fingerprint: u128, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        let tag = truncate_fingerprint(fingerprint);
        self.probe_occupied_buckets(tag)
            .find(|&at| self.buckets[at].tag == tag && is_match(self.buckets[at].id))
            .map(|at| self.buckets[at].id)
    }

    /// Loads the buckets of `fingerprints` into the CPU cache. The loads are independent, so their misses overlap.
    #[inline]
    pub(super) fn prefetch(&self, fingerprints: impl Iterator<Item = u128>) {
        let buckets = fingerprints
            .filter_map(|fingerprint| self.buckets.get(self.home_bucket(truncate_fingerprint(fingerprint))));
        std::hint::black_box(buckets.fold(0, |sum, bucket| sum ^ bucket.id));
    }

    /// Adds a new entry. The table must have an empty bucket.
    pub(super) fn insert(&mut self, fingerprint: u128, id: u32) {
        self.insert_in_first_free_bucket(FingerprintBucket { tag: truncate_fingerprint(fingerprint), id });
    }

    pub(super) fn remove(&mut self, fingerprint: u128, id: u32) {
        let Some(mut hole) =
            self.probe_occupied_buckets(truncate_fingerprint(fingerprint)).find(|&at| self.buckets[at].id == id)
        else {
            debug_assert!(false, "the entry's fingerprint is not in the table");
            return;
        };
        let mut next = self.next_bucket(hole);
        while self.buckets[next].id != EMPTY {
            // The entry can fill the hole unless its home bucket is after the hole.
            let from_home = next.wrapping_sub(self.home_bucket(self.buckets[next].tag)) & self.bucket_index_mask();
            let from_hole = next.wrapping_sub(hole) & self.bucket_index_mask();
            if from_home >= from_hole {
                self.buckets[hole] = self.buckets[next];
                hole = next;
            }
            next = self.next_bucket(next);
        }
        self.buckets[hole].id = EMPTY;
    }

    /// Returns the occupied buckets from the tag's home bucket up to the first empty one.
    fn probe_occupied_buckets(&self, tag: u32) -> impl Iterator<Item = usize> {
        let home = self.home_bucket(tag);
        let all = (0..self.buckets.len()).map(move |distance| home.wrapping_add(distance) & self.bucket_index_mask());
        all.take_while(|&at| self.buckets[at].id != EMPTY)
    }

    fn insert_in_first_free_bucket(&mut self, bucket: FingerprintBucket) {
        let mut at = self.home_bucket(bucket.tag);
        while self.buckets[at].id != EMPTY {
            at = self.next_bucket(at);
        }
        self.buckets[at] = bucket;
    }

    fn home_bucket(&self, tag: u32) -> usize {
        tag as usize & self.bucket_index_mask()
    }

    fn next_bucket(&self, at: usize) -> usize {
        (at + 1) & self.bucket_index_mask()
    }

    fn bucket_index_mask(&self) -> usize {
        self.buckets.len().wrapping_sub(1)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.buckets.iter().filter(|bucket| bucket.id != EMPTY).count()
    }
}

/// Returns the bits stored in a bucket. The low ones select the home bucket; the rest reject most mismatches without
/// loading the entry.
fn truncate_fingerprint(fingerprint: u128) -> u32 {
    fingerprint as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashMap;

    #[test]
    fn an_empty_table_finds_nothing() {
        assert_eq!(Fingerprints::default().find(7, |_| true), None);
    }

    proptest! {
        /// Uses few distinct tags, so that probe sequences collide, wrap around and lose middle entries.
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec((0u128..24, 0u128..2), 1..200)) {
            let mut table = Fingerprints::default();
            table.rehash(64);
            let mut model: HashMap<u128, u32> = HashMap::new();
            let mut fingerprints = Vec::new();

            for (low, high) in steps {
                let fingerprint = (high << 64) | (low.wrapping_mul(7) & 63);
                let found = table.find(fingerprint, |id| fingerprints[id as usize] == fingerprint);
                prop_assert_eq!(found, model.get(&fingerprint).copied());

                if let Some(id) = found {
                    table.remove(fingerprint, id);
                    model.remove(&fingerprint);
                } else {
                    let id = fingerprints.len() as u32;
                    fingerprints.push(fingerprint);
                    table.insert(fingerprint, id);
                    model.insert(fingerprint, id);
                }

                prop_assert_eq!(table.len(), model.len());
                if model.len() == 40 {
                    table.rehash(128);
                }
            }

            for (fingerprint, id) in model {
                prop_assert_eq!(table.find(fingerprint, |id| fingerprints[id as usize] == fingerprint), Some(id));
            }
        }
    }
}
