//! Delivery blocks: the shared memory that a core's write queues refer to.
//!
//! Each [`OutputBuffer`] appends to its own open block, so that its runs are contiguous. Bytes for a single connection
//! use one further buffer. Write queues hold reference-counted [`BlockSlice`]s and must release each one. `lending.rs`
//! lets sockets refer to a block's bytes too.
//!
//! Invariants:
//! - A block's `slices` counts the slices that write queues hold. Its bytes are not overwritten until the count is 0.
//! - Blocks are cleared or recycled only in [`DeliveryBlocks::end_iteration`], so a [`Run`] stays valid for its event-loop iteration
//!   even if it is not queued. A cleared block gets a new age, which invalidates old runs.
//! - `bytes` is the total capacity of the blocks in use. The caller enforces its limit: queues that refer to the oldest
//!   blocks move those bytes to their backlogs (`WriteQueue::move_to_backlog`).

pub(super) mod lending;

use self::lending::{BlockFile, Lending};
use crate::engine::service::{OUTPUT_BUFFERS, OutputBuffer, Run};

/// The size of a block. It holds a busy buffer's output of one iteration, and limits what one stalled slice can pin.
pub(super) const BLOCK_BYTES: usize = 128 << 10;
/// The number of free blocks kept for reuse.
const POOL_BLOCKS_MAX: usize = 8;
/// The buffer for bytes that go to a single connection.
const PRIVATE_BUFFER: usize = OUTPUT_BUFFERS;
/// The bits of [`Run::block`] that hold the index. The rest hold the age.
const INDEX_BITS: u32 = 24;

/// A range of a block, counted by [`DeliveryBlocks::acquire_slice`] and [`DeliveryBlocks::release_slice`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BlockSlice {
    pub(super) block: u32,
    pub(super) start: u32,
    pub(super) len: u32,
    /// The mark of the last push in the slice.
    pub(super) mark: u64,
}

/// A core's delivery blocks.
#[derive(Debug, Default)]
pub(super) struct DeliveryBlocks {
    blocks: Vec<Block>,
    /// Unused indices of `blocks`.
    vacant: Vec<u32>,
    pool: Vec<Vec<u8>>,
    open: [Option<u32>; OUTPUT_BUFFERS + 1],
    /// The blocks for [`DeliveryBlocks::end_iteration`] to check: those written, sealed or fully released in this iteration.
    touched: Vec<u32>,
    /// The age of the next block.
    next_age: u64,
    bytes: usize,
    lending: Lending,
}

#[derive(Debug, Default)]
struct Block {
    bytes: Vec<u8>,
    age: u64,
    slices: u32,
    open: bool,
    touched: bool,
    /// False if the block belongs to [`PRIVATE_BUFFER`].
    is_shared: bool,
    /// The total length of the slices that were acquired since the block was last cleared.
    queued_bytes: u64,
    file: BlockFile,
}

impl DeliveryBlocks {
    /// Appends bytes to the buffer's open block. The limits on message size keep them below 4 GiB.
    pub(super) fn append_shared(&mut self, buffer: OutputBuffer, bytes: &[u8]) -> Run {
        self.append_shared_with(buffer, bytes.len(), |block| block.extend_from_slice(bytes))
    }

    /// Lets `write` append at most `bytes_max` bytes to the buffer's open block.
    pub(super) fn append_shared_with(
        &mut self,
        buffer: OutputBuffer,
        bytes_max: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Run {
        debug_assert!(usize::from(buffer.0) < OUTPUT_BUFFERS, "a core has {OUTPUT_BUFFERS} buffers");
        self.append_to_buffer(usize::from(buffer.0) % OUTPUT_BUFFERS, bytes_max, write)
    }

    /// Stores bytes for a single connection.
    pub(super) fn append_for_one_connection(&mut self, bytes: &[u8]) -> Run {
        self.append_for_one_connection_with(bytes.len(), |block| block.extend_from_slice(bytes))
    }

    /// Lets `write` store at most `bytes_max` bytes for a single connection.
    pub(super) fn append_for_one_connection_with(&mut self, bytes_max: usize, write: impl FnOnce(&mut Vec<u8>)) -> Run {
        self.append_to_buffer(PRIVATE_BUFFER, bytes_max, write)
    }

    /// Returns a counted slice of `run`, or `None` if its block has been cleared since.
    pub(super) fn acquire_slice(&mut self, run: Run, mark: u64) -> Option<BlockSlice> {
        let index = u32::try_from(run.block & ((1 << INDEX_BITS) - 1)).ok()?;
        let block = self.blocks.get_mut(index as usize)?;
        let valid = block.age == run.block >> INDEX_BITS && run.start as usize + run.len as usize <= block.bytes.len();
        valid.then(|| {
            block.slices += 1;
            block.queued_bytes += u64::from(run.len);
            BlockSlice { block: index, start: run.start, len: run.len, mark }
        })
    }

    pub(super) fn release_slice(&mut self, slice: BlockSlice) {
        if let Some(block) = self.blocks.get_mut(slice.block as usize) {
            debug_assert!(block.slices > 0, "a slice was released twice");
            block.slices = block.slices.saturating_sub(1);
            if block.slices == 0 {
                self.mark_for_iteration_end_check(slice.block);
            }
        }
    }

    /// Releases a slice and takes its block's memory, which starts with the slice. Returns `None` if another slice
    /// refers to the block, or if the block is small enough to copy.
    pub(super) fn take_unshared_memory(&mut self, slice: BlockSlice) -> Option<Vec<u8>> {
        let block = self.blocks.get_mut(slice.block as usize)?;
        if block.slices > 1 || block.bytes.len() <= BLOCK_BYTES {
            return None;
        }
        let memory = std::mem::take(&mut block.bytes);
        self.bytes -= memory.capacity();
        self.release_slice(slice);
        Some(memory)
    }

    pub(super) fn slice_bytes(&self, slice: &BlockSlice) -> &[u8] {
        let range = slice.start as usize..slice.start as usize + slice.len as usize;
        let bytes = self.blocks.get(slice.block as usize).and_then(|block| block.bytes.get(range));
        debug_assert!(bytes.is_some(), "a held slice is outside its block");
        bytes.unwrap_or_default()
    }

    /// Returns the age of a slice's block. Older blocks have smaller values.
    pub(super) fn block_creation_order(&self, slice: &BlockSlice) -> u64 {
        self.blocks.get(slice.block as usize).map_or(0, |block| block.age)
    }

    pub(super) const fn bytes_in_use(&self) -> usize {
        self.bytes
    }

    /// Frees the blocks that no slice refers to. This iteration's runs must not be used afterwards.
    pub(super) fn end_iteration(&mut self) {
        while let Some(index) = self.touched.pop() {
            let Some(block) = self.blocks.get_mut(index as usize) else { continue };
            block.touched = false;
            if block.slices > 0 {
                continue;
            }

            self.lending.close_file(index, block, BlockFile::NotCreated);
            if block.open {
                block.bytes.clear();
                block.queued_bytes = 0;
                block.age = self.next_age;
                self.next_age += 1;
                continue;
            }
            let mut memory = std::mem::take(&mut block.bytes);
            self.bytes -= memory.capacity();
            self.vacant.push(index);
            if memory.capacity() == BLOCK_BYTES && self.pool.len() < POOL_BLOCKS_MAX {
                memory.clear();
                self.pool.push(memory);
            }
        }
    }

    /// Returns the age below which blocks must be freed to leave at most `bytes_max` in use, and seals those blocks.
    pub(super) fn seal_oldest_blocks_over_limit(&mut self, bytes_max: usize) -> u64 {
        let mut used: Vec<(u64, usize, u32)> = (0..)
            .zip(&self.blocks)
            .filter(|(_, block)| block.slices > 0)
            .map(|(index, block)| (block.age, block.bytes.capacity(), index))
            .collect();
        used.sort_unstable();
        let mut bytes = self.bytes;
        let mut age = 0;
        for (block_age, capacity, index) in used {
            if bytes <= bytes_max {
                break;
            }
            self.seal_block(index);
            bytes -= capacity;
            age = block_age + 1;
        }
        age
    }

    fn append_to_buffer(&mut self, buffer: usize, bytes_max: usize, write: impl FnOnce(&mut Vec<u8>)) -> Run {
        let index = self.block_with_capacity(buffer, bytes_max);
        self.mark_for_iteration_end_check(index);
        let mut run = Run { block: u64::from(index), start: 0, len: 0 };
        if let Some(block) = self.blocks.get_mut(index as usize) {
            run.block |= block.age << INDEX_BITS;
            let start = block.bytes.len();
            write(&mut block.bytes);
            let end = block.bytes.len();
            debug_assert!(end - start <= bytes_max, "a run is longer than its declared maximum");
            debug_assert!(u32::try_from(end).is_ok(), "a run must be shorter than 4 GiB");
            run = Run { start: start as u32, len: (end - start) as u32, ..run };
        }
        run
    }

    /// Returns the buffer's open block, or a new one if `len` bytes do not fit. An oversized run gets a dedicated
    /// block.
    fn block_with_capacity(&mut self, buffer: usize, len: usize) -> u32 {
        if len > BLOCK_BYTES {
            return self.add_block(Vec::with_capacity(len), buffer, false);
        }
        let open = self.open.get(buffer).copied().flatten();
        if let Some(index) = open {
            if self.blocks.get(index as usize).is_some_and(|block| block.bytes.len() + len <= BLOCK_BYTES) {
                return index;
            }
            self.seal_block(index);
        }
        let memory = self.pool.pop().unwrap_or_else(|| Vec::with_capacity(BLOCK_BYTES));
        let index = self.add_block(memory, buffer, true);
        if let Some(open) = self.open.get_mut(buffer) {
            *open = Some(index);
        }
        index
    }

    fn add_block(&mut self, memory: Vec<u8>, buffer: usize, open: bool) -> u32 {
        self.bytes += memory.capacity();
        let is_shared = buffer != PRIVATE_BUFFER;
        let block = Block { bytes: memory, age: self.next_age, open, is_shared, ..Block::default() };
        self.next_age += 1;
        if let Some(index) = self.vacant.pop()
            && let Some(place) = self.blocks.get_mut(index as usize)
        {
            *place = block;
            return index;
        }
        let index = self.blocks.len();
        assert!(
            index < 1 << INDEX_BITS,
            "the delivery memory limit must keep the number of blocks below 2^{INDEX_BITS}"
        );
        self.blocks.push(block);
        index as u32
    }

    fn seal_block(&mut self, index: u32) {
        if let Some(block) = self.blocks.get_mut(index as usize)
            && block.open
        {
            block.open = false;
            for open in &mut self.open {
                if *open == Some(index) {
                    *open = None;
                }
            }
            self.mark_for_iteration_end_check(index);
        }
    }

    fn mark_for_iteration_end_check(&mut self, index: u32) {
        if let Some(block) = self.blocks.get_mut(index as usize)
            && !block.touched
        {
            block.touched = true;
            self.touched.push(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_writes_are_contiguous_only_within_the_same_buffer() {
        let mut blocks = DeliveryBlocks::default();
        let first = blocks.append_shared(OutputBuffer(0), b"one");
        let other = blocks.append_shared(OutputBuffer(1), b"xxx");
        let second = blocks.append_shared(OutputBuffer(0), b"two");
        let joined = first.join(second).unwrap();
        assert_eq!(first.join(other), None);
        let slice = blocks.acquire_slice(joined, 7).unwrap();
        assert_eq!(blocks.slice_bytes(&slice), b"onetwo");
        assert_eq!(slice.mark, 7);
    }

    #[test]
    fn unreferenced_open_block_is_cleared_at_the_end_of_an_iteration() {
        let mut blocks = DeliveryBlocks::default();
        let run = blocks.append_shared(OutputBuffer(0), b"one");
        let slice = blocks.acquire_slice(run, 0).unwrap();
        blocks.end_iteration();
        assert_eq!(blocks.append_shared(OutputBuffer(0), b"two").start, 3, "a held slice keeps the block");
        blocks.release_slice(slice);
        blocks.end_iteration();
        let again = blocks.append_shared(OutputBuffer(0), b"three");
        assert_eq!(again.start, 0);
        assert_ne!(again.block, run.block, "a run from an earlier iteration must not match the reused block");
        assert_eq!(blocks.bytes_in_use(), BLOCK_BYTES);
    }

    #[test]
    fn released_block_keeps_its_bytes_until_the_iteration_ends() {
        let mut blocks = DeliveryBlocks::default();
        let run = blocks.append_shared(OutputBuffer(0), &[1; BLOCK_BYTES]);
        let slice = blocks.acquire_slice(run, 0).unwrap();
        blocks.release_slice(slice);
        let _seals_the_first = blocks.append_shared(OutputBuffer(0), &[2; BLOCK_BYTES]);
        let slice = blocks.acquire_slice(run, 0).unwrap();
        assert_eq!(blocks.slice_bytes(&slice), &[1; BLOCK_BYTES]);
        blocks.release_slice(slice);
        blocks.end_iteration();
        assert_eq!(blocks.bytes_in_use(), BLOCK_BYTES, "only the sealed block should be freed");
    }

    #[test]
    fn a_write_larger_than_a_block_gets_a_dedicated_block() {
        let mut blocks = DeliveryBlocks::default();
        let small = blocks.append_shared(OutputBuffer(0), b"a");
        let long = blocks.append_shared(OutputBuffer(0), &vec![3; 2 * BLOCK_BYTES]);
        let small_again = blocks.append_shared(OutputBuffer(0), b"b");
        assert_ne!(long.block, small.block);
        assert!(small.join(small_again).is_some());
        let slice = blocks.acquire_slice(long, 0).unwrap();
        blocks.end_iteration();
        assert!(blocks.bytes_in_use() >= 3 * BLOCK_BYTES);
        blocks.release_slice(slice);
        blocks.end_iteration();
        assert_eq!(blocks.bytes_in_use(), BLOCK_BYTES);
    }

    #[test]
    fn oldest_blocks_are_freed_first() {
        let mut blocks = DeliveryBlocks::default();
        let mut slices = Vec::new();
        for _ in 0..4 {
            let run = blocks.append_shared(OutputBuffer(0), &[0; BLOCK_BYTES]);
            slices.push(blocks.acquire_slice(run, 0).unwrap());
        }
        blocks.end_iteration();
        let age = blocks.seal_oldest_blocks_over_limit(2 * BLOCK_BYTES);
        let old = slices.iter().filter(|slice| blocks.block_creation_order(slice) < age).count();
        assert_eq!(old, 2);
        for slice in slices {
            blocks.release_slice(slice);
        }
        blocks.end_iteration();
        assert_eq!(blocks.bytes_in_use(), BLOCK_BYTES);
    }
}
