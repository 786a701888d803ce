//! The blocks that a core has decompressed most recently.
//!
//! Many consumers read the same newest events of a session, and a replay continues in the block where its last page
//! ended. The cache is not charged to the pool. It holds no memory until a compressed block is read.

use std::cell::RefCell;
use std::collections::VecDeque;

/// Above this many bytes, the least recently read blocks are dropped.
const BYTES_MAX: usize = 512 << 10;
/// The most blocks, which limits the cost of a lookup.
const BLOCKS_MAX: usize = 128;

/// Identifies a block: a number that is unique to its session's buffer, and its serial number there.
type BlockKey = (u64, u64);

/// One core's decompressed blocks.
#[derive(Debug, Default)]
pub(crate) struct BlockCache(RefCell<Blocks>);

#[derive(Debug, Default)]
struct Blocks {
    /// The least recently read first.
    queue: VecDeque<(BlockKey, Vec<u8>)>,
    bytes: usize,
}

impl Blocks {
    fn remove(&mut self, index: usize) -> Option<Vec<u8>> {
        let (_, bytes) = self.queue.remove(index)?;
        self.bytes -= bytes.capacity();
        Some(bytes)
    }
}

impl BlockCache {
    /// Returns a reader for one buffer. No other buffer may ever have the same `buffer_id` in this cache.
    pub(crate) fn reader(&self, buffer_id: u64) -> BlockReader<'_> {
        BlockReader { cache: self, buffer_id, current: None, joined: Vec::new() }
    }

    /// Drops all blocks.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().queue.is_empty()
    }
}

/// The memory of one scan. It takes its current block out of the cache, so a visitor may start another scan.
#[derive(Debug)]
pub(crate) struct BlockReader<'a> {
    cache: &'a BlockCache,
    buffer_id: u64,
    /// A block's serial number and bytes.
    current: Option<(u64, Vec<u8>)>,
    /// Space for a record that is spread over several segments.
    pub(super) joined: Vec<u8>,
}

impl BlockReader<'_> {
    /// Returns the bytes of a block. If they are not cached, `decompress` must write them to its argument.
    pub(super) fn block(&mut self, serial: u64, decompress: impl FnOnce(&mut Vec<u8>)) -> &[u8] {
        if self.current.as_ref().is_some_and(|(current, _)| *current != serial) {
            self.return_current_block();
        }
        let (_, bytes) = self.current.get_or_insert_with(|| {
            let mut blocks = self.cache.0.borrow_mut();
            let cached = blocks.queue.iter().rposition(|(key, _)| *key == (self.buffer_id, serial));
            let bytes = cached.and_then(|index| blocks.remove(index)).unwrap_or_else(|| {
                let reused = if blocks.queue.len() >= BLOCKS_MAX { blocks.remove(0) } else { None };
                let mut bytes = reused.unwrap_or_default();
                decompress(&mut bytes);
                bytes
            });
            (serial, bytes)
        });
        bytes
    }

    fn return_current_block(&mut self) {
        let Some((serial, bytes)) = self.current.take() else { return };
        let mut blocks = self.cache.0.borrow_mut();
        blocks.bytes += bytes.capacity();
        blocks.queue.push_back(((self.buffer_id, serial), bytes));
        while blocks.bytes > BYTES_MAX || blocks.queue.len() > BLOCKS_MAX {
            blocks.remove(0);
        }
    }
}

impl Drop for BlockReader<'_> {
    fn drop(&mut self) {
        self.return_current_block();
    }
}
