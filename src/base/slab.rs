//! A generational slab: a key has a slot and a generation, so a stale key never matches a newer value.
//!
//! Each user defines its own key type with `slab_key!`, so keys of different slabs cannot be confused.
//!
//! - Entries are allocated in chunks of [`CHUNK_ENTRIES`] and never move. Growth therefore never stalls a core with a
//!   large copy.
//! - Insertion, removal and lookup are O(1). The slot freed last is reused first, which keeps it in the cache.
//! - Chunks are never freed, so memory follows the peak. The user must limit the number of entries.
//! - Each slot is live, on the free list or retired.

use std::marker::PhantomData;

pub(crate) const CHUNK_ENTRIES: usize = 1024;

/// Ends the free list, so no slot has this index.
const NO_SLOT: u32 = u32::MAX;

#[derive(Debug)]
pub(crate) struct Slab<K, T> {
    chunks: Vec<Vec<SlabEntry<T>>>,
    /// The number of slots ever used.
    slots: u32,
    /// The head of the free list.
    free: u32,
    live: usize,
    keys: PhantomData<fn() -> K>,
}

#[derive(Debug)]
struct SlabEntry<T> {
    generation: u32,
    state: SlotState<T>,
}

#[derive(Debug)]
enum SlotState<T> {
    Live(T),
    Free {
        next: u32,
    },
    /// The generations are exhausted, so reuse could match a stale key.
    Retired,
}

impl<K: From<(u32, u32)> + Into<(u32, u32)>, T> Default for Slab<K, T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: From<(u32, u32)> + Into<(u32, u32)>, T> Slab<K, T> {
    #[must_use]
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), slots: 0, free: NO_SLOT, live: 0, keys: PhantomData }
    }

    /// Stores a value and returns its key.
    ///
    /// # Panics
    /// If 2^32 − 1 slots are in use.
    pub(crate) fn insert(&mut self, value: T) -> K {
        self.live += 1;
        let slot = self.free;
        if let Some(entry) = entry_mut(&mut self.chunks, slot)
            && let SlotState::Free { next } = entry.state
        {
            entry.state = SlotState::Live(value);
            self.free = next;
            return K::from((slot, entry.generation));
        }
        let slot = self.slots;
        assert!(slot < NO_SLOT, "a slab must have fewer than 2^32 - 1 slots");
        self.append_new_slot(SlabEntry { generation: 0, state: SlotState::Live(value) });
        K::from((slot, 0))
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<T> {
        let (slot, generation) = key.into();
        let entry = entry_mut(&mut self.chunks, slot)?;
        if entry.generation != generation || !matches!(entry.state, SlotState::Live(_)) {
            return None;
        }
        let mut emptied = SlotState::Retired;
        if let Some(next_generation) = generation.checked_add(1) {
            entry.generation = next_generation;
            emptied = SlotState::Free { next: std::mem::replace(&mut self.free, slot) };
        }
        self.live -= 1;
        match std::mem::replace(&mut entry.state, emptied) {
            SlotState::Live(value) => Some(value),
            SlotState::Free { .. } | SlotState::Retired => None,
        }
    }

    #[must_use]
    pub(crate) fn get(&self, key: K) -> Option<&T> {
        let (slot, generation) = key.into();
        let (chunk, index) = chunk_and_offset(slot);
        match self.chunks.get(chunk)?.get(index)? {
            SlabEntry { generation: g, state: SlotState::Live(value) } if *g == generation => Some(value),
            _ => None,
        }
    }

    #[must_use]
    pub(crate) fn get_mut(&mut self, key: K) -> Option<&mut T> {
        let (slot, generation) = key.into();
        match entry_mut(&mut self.chunks, slot)? {
            SlabEntry { generation: g, state: SlotState::Live(value) } if *g == generation => Some(value),
            _ => None,
        }
    }

    /// Iterates over the keys and values, in slot order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        (0..self.slots).zip(self.chunks.iter().flatten()).filter_map(|(slot, entry)| match &entry.state {
            SlotState::Live(value) => Some((K::from((slot, entry.generation)), value)),
            SlotState::Free { .. } | SlotState::Retired => None,
        })
    }

    /// Returns the number of slots, including unused ones.
    #[must_use]
    pub(crate) const fn slot_count(&self) -> u32 {
        self.slots
    }

    /// Returns the key of the value in `slot`, if there is one.
    #[must_use]
    pub(crate) fn key_in_slot(&self, slot: u32) -> Option<K> {
        let (chunk, index) = chunk_and_offset(slot);
        let entry = self.chunks.get(chunk)?.get(index)?;
        matches!(entry.state, SlotState::Live(_)).then(|| K::from((slot, entry.generation)))
    }

    #[must_use]
    pub(crate) const fn len(&self) -> usize {
        self.live
    }

    fn append_new_slot(&mut self, entry: SlabEntry<T>) {
        let (chunk, _) = chunk_and_offset(self.slots);
        if chunk == self.chunks.len() {
            self.chunks.push(Vec::with_capacity(CHUNK_ENTRIES));
        }
        if let Some(chunk) = self.chunks.get_mut(chunk) {
            debug_assert!(chunk.len() < CHUNK_ENTRIES, "the chunk is full, and growing it would move its entries");
            chunk.push(entry);
            self.slots += 1;
        }
    }
}

const fn chunk_and_offset(slot: u32) -> (usize, usize) {
    (slot as usize / CHUNK_ENTRIES, slot as usize % CHUNK_ENTRIES)
}

fn entry_mut<T>(chunks: &mut [Vec<SlabEntry<T>>], slot: u32) -> Option<&mut SlabEntry<T>> {
    let (chunk, index) = chunk_and_offset(slot);
    chunks.get_mut(chunk)?.get_mut(index)
}

/// Makes a struct with `slot` and `generation` fields usable as a slab key.
macro_rules! slab_key {
    ($key:ident) => {
        impl From<(u32, u32)> for $key {
            fn from((slot, generation): (u32, u32)) -> Self {
                Self { slot, generation }
            }
        }

        impl From<$key> for (u32, u32) {
            fn from(key: $key) -> Self {
                (key.slot, key.generation)
            }
        }
    };
}

pub(crate) use slab_key;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type TestSlab<T> = Slab<(u32, u32), T>;

    #[test]
    fn stale_key_does_not_match_a_reused_slot() {
        let mut slab = TestSlab::new();
        assert_eq!(slab.insert("first"), (0, 0));
        assert_eq!((slab.remove((0, 0)), slab.remove((0, 0))), (Some("first"), None));
        assert_eq!(slab.insert("second"), (0, 1));
        assert_eq!(slab.get((0, 0)), None);
        assert_eq!(slab.get_mut((0, 0)), None);
        assert_eq!(slab.remove((0, 0)), None);
        assert_eq!(slab.get((0, 1)), Some(&"second"));
    }

    #[test]
    fn out_of_range_key_finds_nothing() {
        let mut slab = TestSlab::new();
        assert_eq!(slab.get((0, 0)), None);
        slab.insert(7);
        for slot in [1, 1023, 1024, u32::MAX - 1, u32::MAX] {
            assert_eq!(slab.get((slot, 0)), None, "slot {slot}");
            assert_eq!(slab.remove((slot, 0)), None, "slot {slot}");
        }
    }

    #[test]
    fn slot_with_exhausted_generations_is_never_reused() {
        let mut slab = TestSlab::new();
        slab.insert(());
        slab.chunks[0][0].generation = u32::MAX;
        assert_eq!(slab.remove((0, u32::MAX)), Some(()));
        assert_eq!(slab.insert(()), (1, 0));
        assert_eq!(slab.get((0, u32::MAX)), None);
        assert_eq!(slab.iter().count(), 1);
    }

    #[test]
    fn entries_stay_where_they_are_while_the_slab_grows() {
        let mut slab = TestSlab::new();
        let first = slab.insert(0_u64);
        let address = std::ptr::from_ref(slab.get(first).unwrap());
        let keys: Vec<_> = (1..5_000).map(|n| slab.insert(n)).collect();
        assert_eq!(std::ptr::from_ref(slab.get(first).unwrap()), address);
        assert_eq!(slab.chunks.len(), 5);
        for (n, key) in (1..).zip(keys) {
            assert_eq!(slab.get(key), Some(&n));
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_map_of_keys_that_never_repeat(steps in prop::collection::vec((any::<bool>(), any::<prop::sample::Index>()), 0..400)) {
            let mut slab = TestSlab::new();
            let mut model = BTreeMap::new();
            let mut past = Vec::new();
            for (n, (insert, pick)) in steps.into_iter().enumerate() {
                if insert || past.is_empty() {
                    let key = slab.insert(n);
                    prop_assert!(model.insert(key, n).is_none());
                    past.push(key);
                } else {
                    let key = *pick.get(&past);
                    prop_assert_eq!(slab.remove(key), model.remove(&key));
                }
                prop_assert_eq!(slab.len(), model.len());
            }
            for key in past {
                prop_assert_eq!(slab.get(key), model.get(&key));
            }
            let held: BTreeMap<_, _> = slab.iter().map(|(key, n)| (key, *n)).collect();
            prop_assert_eq!(held, model);
        }
    }
}
