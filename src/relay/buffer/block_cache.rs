//! The blocks that a core has decompressed recently.
//!
//! Many consumers read the same newest events of a session, and a cursor's replay takes one event at a time from each
//! of many sessions. Both would otherwise decompress the same blocks again and again.
//!
//! Each block has one possible slot. Unlike a cache that drops the least recently used block, this one still has hits
//! when a replay cycles through more sessions than it has slots. The cache is not charged to the pool, and holds no
//! memory until a compressed block is read.

use std::cell::RefCell;

use super::entry::TAIL_BYTES;

/// The caches of all cores hold the replay budget divided by this, within the limits on their slots.
const BUDGET_SHARE: usize = 128;
const SLOTS_MIN: usize = 16;
/// A cursor's replay merges at most this many sessions at a time.
const SLOTS_MAX: usize = 2048;

/// One core's decompressed blocks.
#[derive(Debug)]
pub(crate) struct BlockCache {
    /// Empty, or of the length `slot_count`.
    slots: RefCell<Vec<CachedBlock>>,
    slot_count: usize,
}

#[derive(Debug, Default)]
struct CachedBlock {
    /// A number that is unique to a session's buffer, and the block's serial number there.
    key: Option<(u64, u64)>,
    bytes: Vec<u8>,
}

impl BlockCache {
    /// Creates the cache of a core whose share of the replay budget is `budget_bytes`.
    pub(crate) fn new(budget_bytes: usize) -> Self {
        let slot_count = (budget_bytes / BUDGET_SHARE / TAIL_BYTES).clamp(SLOTS_MIN, SLOTS_MAX);
        Self { slots: RefCell::default(), slot_count }
    }

    /// Returns a reader for one buffer. No other buffer may ever have the same `buffer_id` in this cache.
    pub(crate) fn reader(&self, buffer_id: u64) -> BlockReader<'_> {
        BlockReader { cache: self, buffer_id, current: CachedBlock::default(), was_cached: false, scratch: Vec::new() }
    }

    /// Drops all blocks.
    pub(crate) fn clear(&mut self) {
        self.slots.take();
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.borrow().is_empty()
    }

    /// Spreads consecutive buffer ids evenly over the slots, and gives a buffer's blocks consecutive slots.
    fn slot_index(&self, (buffer_id, serial): (u64, u64)) -> usize {
        const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;
        let count = self.slot_count as u64;
        let first = ((buffer_id.wrapping_mul(GOLDEN_RATIO) >> 32) * count) >> 32;
        (first.wrapping_add(serial) % count) as usize
    }

    fn contains(&self, key: (u64, u64)) -> bool {
        self.slots.borrow().get(self.slot_index(key)).is_some_and(|slot| slot.key == Some(key))
    }

    /// Takes whichever block is in the slot of `key`.
    fn take_slot(&self, key: (u64, u64)) -> CachedBlock {
        self.slots.borrow_mut().get_mut(self.slot_index(key)).map(std::mem::take).unwrap_or_default()
    }

    fn put(&self, block: CachedBlock) {
        if let Some(key) = block.key {
            let mut slots = self.slots.borrow_mut();
            slots.resize_with(self.slot_count, CachedBlock::default);
            slots[self.slot_index(key)] = block;
        }
    }
}

/// The memory of one scan. It takes its current block out of the cache, so a visitor may start another scan.
#[derive(Debug)]
pub(crate) struct BlockReader<'a> {
    cache: &'a BlockCache,
    buffer_id: u64,
    current: CachedBlock,
    /// Whether `current` was found in the cache.
    was_cached: bool,
    scratch: Vec<u8>,
}

impl BlockReader<'_> {
    /// Returns an empty buffer with a capacity of at least `bytes`.
    pub(super) fn scratch_for(&mut self, bytes: usize) -> &mut Vec<u8> {
        self.scratch.clear();
        self.scratch.reserve_exact(bytes);
        &mut self.scratch
    }

    /// Returns a block of at most [`TAIL_BYTES`]. If it is not cached, `decompress` must write it to its first argument,
    /// and may use the second as scratch space.
    pub(super) fn cached_block(&mut self, serial: u64, decompress: impl FnOnce(&mut Vec<u8>, &mut Vec<u8>)) -> &[u8] {
        let key = (self.buffer_id, serial);
        if self.current.key == Some(key) {
            return &self.current.bytes;
        }

        // A scan that moves forwards overwrites the blocks that it has passed. Their memory is still in the CPU cache,
        // and a long replay does not displace other readers' blocks.
        let is_cached = self.cache.contains(key);
        let has_passed = !self.was_cached && self.current.key.is_some_and(|current| current < key);
        if is_cached || !has_passed {
            self.cache.put(std::mem::replace(&mut self.current, self.cache.take_slot(key)));
        }

        self.was_cached = is_cached;
        if !is_cached {
            let CachedBlock { key: current, bytes } = &mut self.current;
            bytes.reserve_exact(TAIL_BYTES - bytes.len());
            decompress(bytes, &mut self.scratch);
            *current = Some(key);
        }
        &self.current.bytes
    }
}

impl Drop for BlockReader<'_> {
    fn drop(&mut self) {
        self.cache.put(std::mem::take(&mut self.current));
    }
}
