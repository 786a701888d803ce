//! An ordered map that stays compact when keys arrive in ascending order.
//!
//! `BTreeMap` leaves its nodes half empty in that case, which doubles the memory of a backlog.
//!
//! Invariant: no chunk is empty, and a chunk's keys are at least its map key and below the next chunk's map key.

use std::collections::{BTreeMap, VecDeque};

const CHUNK_ENTRIES: usize = 64;

#[derive(Debug)]
pub(super) struct DenseMap<K, V> {
    chunks: BTreeMap<K, VecDeque<(K, V)>>,
    len: usize,
}

impl<K, V> Default for DenseMap<K, V> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new(), len: 0 }
    }
}

impl<K: Copy + Ord, V> DenseMap<K, V> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn first(&self) -> Option<&(K, V)> {
        self.chunks.first_key_value()?.1.front()
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        let (_, chunk) = self.chunks.range(..=key).next_back()?;
        Some(&chunk[search_chunk(chunk, key).ok()?].1)
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let (_, chunk) = self.chunks.range_mut(..=key).next_back()?;
        let index = search_chunk(chunk, key).ok()?;
        Some(&mut chunk[index].1)
    }

    pub(super) fn iter_from(&self, key: K) -> impl Iterator<Item = &(K, V)> {
        let start = self.chunks.range(..=key).next_back().map_or(key, |(start, _)| *start);
        self.chunks
            .range(start..)
            .flat_map(move |(_, chunk)| chunk.range(chunk.partition_point(|entry| entry.0 < key)..))
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        if self.chunks.first_key_value().is_none_or(|(start, _)| key < *start) {
            let first = self.chunks.pop_first().map(|(_, chunk)| chunk).unwrap_or_default();
            self.chunks.insert(key, first);
        }
        let is_last = self.chunks.last_key_value().is_some_and(|(start, _)| *start <= key);
        let Some((_, chunk)) = self.chunks.range_mut(..=key).next_back() else { return };
        match search_chunk(chunk, key) {
            Ok(index) => chunk[index].1 = value,
            Err(index) if chunk.len() < CHUNK_ENTRIES => {
                chunk.insert(index, (key, value));
                self.len += 1;
            }
            Err(CHUNK_ENTRIES) if is_last => {
                self.chunks.insert(key, VecDeque::from([(key, value)]));
                self.len += 1;
            }
            Err(_) => {
                let upper = chunk.split_off(CHUNK_ENTRIES / 2);
                self.chunks.insert(upper[0].0, upper);
                self.insert(key, value);
            }
        }
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let (&start, chunk) = self.chunks.range_mut(..=key).next_back()?;
        let (_, value) = chunk.remove(search_chunk(chunk, key).ok()?)?;
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.remove(&start);
        } else if chunk.len() * 4 <= chunk.capacity() {
            chunk.shrink_to(chunk.len() * 2);
        }
        Some(value)
    }
}

fn search_chunk<K: Copy + Ord, V>(chunk: &VecDeque<(K, V)>, key: K) -> Result<usize, usize> {
    chunk.binary_search_by_key(&key, |entry| entry.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ascending_keys_waste_no_capacity() {
        let mut map = DenseMap::default();
        (0..6400).for_each(|key| map.insert(key, ()));
        assert_eq!(map.chunks.values().map(VecDeque::capacity).sum::<usize>(), 6400);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn behaves_like_a_btree_map(steps in prop::collection::vec((0..400u16, 0..3u8), 1..1500)) {
            let mut map = DenseMap::default();
            let mut model = BTreeMap::new();
            for (key, value) in steps {
                prop_assert_eq!(map.get(key), model.get(&key));
                if value == 0 {
                    prop_assert_eq!(map.remove(key), model.remove(&key));
                } else {
                    map.insert(key, value);
                    model.insert(key, value);
                }
                prop_assert_eq!(map.len(), model.len());
                prop_assert!(map.iter_from(key).map(|(key, value)| (key, value)).eq(model.range(key..)));
            }
        }
    }
}
