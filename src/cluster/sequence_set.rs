//! A compact set of NATS sequence numbers.

use std::collections::BTreeMap;

/// A set of sequence numbers. The number `n` is bit `n % 64` of the block `n / 64`.
#[derive(Default)]
pub(super) struct SequenceSet(BTreeMap<u64, u64>);

impl SequenceSet {
    pub(super) fn insert(&mut self, sequence: u64) {
        self.insert_block(sequence / 64, 1 << (sequence % 64));
    }

    pub(super) fn insert_block(&mut self, block: u64, bits: u64) {
        *self.0.entry(block).or_default() |= bits;
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.0.get(&(sequence / 64)).is_some_and(|bits| bits >> (sequence % 64) & 1 == 1)
    }

    /// Returns how many of the numbers are `first` or higher.
    pub(super) fn count_from(&self, first: u64) -> u64 {
        let count = |(block, bits): (&u64, &u64)| u64::from((bits >> first.saturating_sub(block * 64)).count_ones());
        self.0.range(first / 64..).map(count).sum()
    }

    /// Returns the highest number, or 0 if the set is empty.
    pub(super) fn last(&self) -> u64 {
        self.0.iter().rev().find_map(|(block, bits)| Some(block * 64 + u64::from(bits.checked_ilog2()?))).unwrap_or(0)
    }

    /// Frees the blocks that hold only numbers below `first`.
    pub(super) fn drop_blocks_before(&mut self, first: u64) {
        self.0 = self.0.split_off(&(first / 64));
    }

    pub(super) fn into_blocks(self) -> Vec<(u64, u64)> {
        Vec::from_iter(self.0)
    }
}
