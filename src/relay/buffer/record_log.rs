//! Storage for a session's event bytes: records in blocks.
//!
//! A record has a header that names its entry. Where it is stored depends on its size:
//! - Up to 4 KiB, it is appended to the *tail*, an uncompressed block that is charged to the pool like an index. A full
//!   tail is *closed*: compressed into the [`BlockStore`]. It keeps its index and its offsets, so no entry changes.
//! - Up to 16 KiB, it is a closed block by itself.
//! - A larger record is *spread* over dedicated segments, and is not compressed.
//!
//! After two blocks in a row that do not compress, compression *pauses*, and each record is copied straight into an
//! uncompressed block of its own.
//!
//! Records are removed in any order, and a block without live records is freed at once. While more than half of the
//! store is dead, each step of *compaction* appends the live records of one sparse block again. In a full
//! pool, dead space displaces events, so the sparsest segments are compacted as soon as an eighth is dead.
//!
//! Invariants, after each public call:
//! - The tail is empty unless it has a live record, and then it has a [`Block::Tail`].
//! - A spread record of n bytes occupies less than 4/3 n + 1 KiB.

use super::block_cache::BlockReader;
use super::block_store::{BlockStore, ClosedBlock};
use super::charged_slab::ChargedSlab;
use super::entry::{Entry, RecordLocation, TAIL_BYTES};
use crate::base::segment_pool::{CHUNK_BYTES, PoolFull, Segment, SegmentClass, SegmentPool};

/// The tail grows in steps of this many bytes, so that a small session stays small.
const TAIL_STEP_BYTES: usize = 1 << 10;
/// A length of 16 bits and an entry id of 32, little-endian.
const HEADER_BYTES: usize = 6;
/// Longer records are spread. Every length and offset in a block therefore fits in 16 bits.
const RECORD_BYTES_MAX: usize = (16 << 10) - HEADER_BYTES;
/// The bytes of records in the first pause. Each further block that does not compress doubles them, up to the maximum.
const PAUSE_BYTES_MIN: u32 = 32 << 10;
const PAUSE_BYTES_MAX: u32 = 1 << 20;
/// The most blocks that one step of compaction examines to find a sparse one.
const EXAMINED_BLOCKS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct RecordLog {
    tail: Vec<u8>,
    /// The tail's index in `blocks`, unless it is empty.
    tail_index: Option<u32>,
    /// Bytes of the tail's live records, headers included.
    tail_live: u32,
    /// Compression pauses for this many more bytes of records.
    pause_left: u32,
    /// The pause that follows the next block, if that does not compress.
    next_pause: u32,
    /// The block at which the search for a sparse one continues.
    next_examined: u32,
    /// Bytes of the segments of spread records, and of the lists of those segments.
    spread: usize,
    blocks: ChargedSlab<Block>,
    store: BlockStore,
}

#[derive(Debug)]
enum Block {
    Tail,
    Closed(ClosedBlock),
    /// One record without a header, split over dedicated segments, in order.
    Spread(Box<[Segment]>),
}

impl RecordLog {
    pub(super) fn held_bytes(&self) -> usize {
        self.tail.capacity() + self.spread + self.store.held_bytes() + self.blocks.charged_bytes()
    }

    /// Appends the record of entry `id`.
    pub(super) fn append(&mut self, pool: &mut SegmentPool, id: u32, raw: &[u8]) -> Result<RecordLocation, PoolFull> {
        if raw.len() > RECORD_BYTES_MAX {
            return self.append_multi_segment_record(pool, raw);
        }

        let mut header = [0; HEADER_BYTES];
        header[..2].copy_from_slice(&(raw.len() as u16).to_le_bytes());
        header[2..].copy_from_slice(&id.to_le_bytes());
        let bytes = HEADER_BYTES + raw.len();

        if bytes <= TAIL_BYTES && self.tail.len() + bytes > TAIL_BYTES {
            self.close_tail(pool)?;
        }
        if bytes > TAIL_BYTES || self.pause_left > 0 {
            return self.append_as_block(pool, &header, raw);
        }

        let block = match self.tail_index {
            Some(index) if self.tail.len() + bytes <= self.tail.capacity() => index,
            _ => match self.reserve_tail(pool, bytes) {
                // A pause gives up the tail. Evictions free segments long before they free memory for a new tail.
                Err(PoolFull) if self.next_pause > 0 => return self.append_as_block(pool, &header, raw),
                reserved => reserved?,
            },
        };
        let at = self.tail.len() as u16;
        self.tail.extend_from_slice(&header);
        self.tail.extend_from_slice(raw);
        self.tail_live += bytes as u32;
        Ok(RecordLocation { block, at })
    }

    /// Counts an entry's record as dead, and frees its block if no other is live.
    pub(super) fn remove(&mut self, pool: &mut SegmentPool, entry: &Entry) {
        let (index, bytes) = (entry.location().block, HEADER_BYTES + entry.bytes());
        let is_unused = match self.blocks.get_mut(index) {
            Some(Block::Tail) => {
                self.tail_live -= bytes as u32;
                self.tail_live == 0
            }
            Some(Block::Closed(block)) => self.store.remove_record(pool, block, bytes),
            Some(Block::Spread(_)) | None => true,
        };
        if is_unused && let Some(block) = self.blocks.remove(index) {
            self.release_block(pool, block);
        }
    }

    /// Returns an entry's record, and the number of bytes that were decompressed to read it.
    pub(super) fn read<'a>(
        &'a self,
        pool: &'a SegmentPool,
        entry: &Entry,
        reader: &'a mut BlockReader<'_>,
    ) -> (&'a [u8], usize) {
        let start = usize::from(entry.location().at) + HEADER_BYTES;
        let range = start..start + entry.bytes();
        match self.blocks.get(entry.location().block) {
            Some(Block::Tail) => (&self.tail[range], 0),
            Some(Block::Closed(block)) => self.store.read(pool, block, range, reader),
            Some(Block::Spread(segments)) => {
                let joined = reader.scratch_for(range.len());
                for segment in segments {
                    let bytes = pool.bytes(segment);
                    joined.extend_from_slice(&bytes[..bytes.len().min(range.len() - joined.len())]);
                }
                (joined, 0)
            }
            None => (&[], 0),
        }
    }

    /// Returns whether an entry's record is the first of its block, and small enough to share one.
    pub(super) fn begins_block(entry: &Entry) -> bool {
        entry.location().at == 0 && HEADER_BYTES + entry.bytes() <= TAIL_BYTES
    }

    /// Prepares for a record of a snapshot, so that it takes no more memory than it did in the snapshot's writer.
    pub(super) fn prepare_restored_record(&mut self, pool: &mut SegmentPool, begins_block: bool) {
        if begins_block {
            let _the_tail_stays_open_in_a_full_pool = self.close_tail(pool);
            self.release_empty_tail(pool);
        }
        // A pause could cover records that the writer had compressed.
        (self.pause_left, self.next_pause) = (0, 0);
    }

    /// Frees all records and tables.
    pub(super) fn clear(&mut self, pool: &mut SegmentPool) {
        for block in self.blocks.take_all(pool) {
            self.release_block(pool, block);
        }
        self.release_empty_tail(pool);
        self.store.clear(pool);
        *self = Self { store: std::mem::take(&mut self.store), ..Self::default() };
    }

    /// Frees what belongs to a block that has left `blocks`. The store frees the bytes of closed blocks.
    fn release_block(&mut self, pool: &mut SegmentPool, block: Block) {
        match block {
            Block::Tail => self.empty_tail(),
            Block::Closed(_) => {}
            Block::Spread(segments) => {
                self.spread -= spread_record_bytes(&segments);
                pool.release(size_of_val(&*segments));
                segments.into_iter().for_each(|segment| pool.put(segment));
            }
        }
    }

    // ── The tail and closed blocks ──

    /// Reserves capacity for `bytes` more in the tail, and returns its index.
    fn reserve_tail(&mut self, pool: &mut SegmentPool, bytes: usize) -> Result<u32, PoolFull> {
        let capacity = (self.tail.len() + bytes).next_multiple_of(TAIL_STEP_BYTES);
        if capacity > self.tail.capacity() {
            pool.charge(capacity - self.tail.capacity())?;
            self.tail.reserve_exact(capacity - self.tail.len());
            debug_assert_eq!(self.tail.capacity(), capacity, "the charge must match the capacity");
        }

        if let Some(index) = self.tail_index {
            return Ok(index);
        }
        self.blocks.reserve(pool, 1)?;
        Ok(*self.tail_index.insert(self.blocks.insert(Block::Tail)))
    }

    /// Moves the tail's records, if any, into the store.
    fn close_tail(&mut self, pool: &mut SegmentPool) -> Result<(), PoolFull> {
        let Some(slot) = self.tail_index.and_then(|index| self.blocks.get_mut(index)) else { return Ok(()) };
        let block = self.store.compress_and_insert(pool, &self.tail, self.tail_live as usize)?;
        *slot = Block::Closed(block);
        self.empty_tail();
        self.update_pause(pool, &block);
        Ok(())
    }

    fn empty_tail(&mut self) {
        self.tail.clear();
        (self.tail_index, self.tail_live) = (None, 0);
    }

    fn release_empty_tail(&mut self, pool: &mut SegmentPool) {
        if self.tail.is_empty() {
            pool.release(std::mem::take(&mut self.tail).capacity());
        }
    }

    /// Stores one record as a closed block.
    fn append_as_block(
        &mut self,
        pool: &mut SegmentPool,
        header: &[u8],
        raw: &[u8],
    ) -> Result<RecordLocation, PoolFull> {
        self.blocks.reserve(pool, 1)?;
        let bytes = header.len() + raw.len();
        let block = if self.pause_left > 0 {
            let block = self.store.insert_uncompressed(pool, &[header, raw], bytes)?;
            self.pause_left = self.pause_left.saturating_sub(bytes as u32);
            block
        } else {
            let block = self.store.compress_and_insert(pool, &[header, raw].concat(), bytes)?;
            self.update_pause(pool, &block);
            block
        };
        Ok(RecordLocation { block: self.blocks.insert(Block::Closed(block)), at: 0 })
    }

    /// Begins or ends a pause after an attempt to compress `block`.
    fn update_pause(&mut self, pool: &mut SegmentPool, block: &ClosedBlock) {
        if block.is_compressed() {
            (self.pause_left, self.next_pause) = (0, 0);
            return;
        }

        self.pause_left = self.next_pause;
        self.next_pause = (self.next_pause * 2).clamp(PAUSE_BYTES_MIN, PAUSE_BYTES_MAX);
        if self.pause_left > 0 {
            self.release_empty_tail(pool);
        }
    }

    // ── Compaction ──

    /// Takes one step of compaction if it is due, and updates the entries of the records that it moves.
    #[inline]
    pub(super) fn compact_if_sparse(&mut self, pool: &mut SegmentPool, entries: &mut [Entry]) {
        if self.store.needs_compaction() {
            let _retried_by_the_next_step = self.rewrite_sparse_block(pool, entries);
        }
    }

    /// Frees dead space after a full pool has forced evictions. The copies need the memory that those have freed.
    #[cold]
    pub(super) fn compact_in_full_pool(&mut self, pool: &mut SegmentPool, entries: &mut [Entry]) {
        let closed = self.blocks.iter().filter_map(|(index, block)| match block {
            Block::Closed(block) => Some((index, block)),
            Block::Tail | Block::Spread(_) => None,
        });
        let victims = self.store.blocks_to_rewrite_in_full_pool(closed);
        let _retried_after_the_next_evictions =
            victims.into_iter().try_for_each(|index| self.rewrite_block(pool, entries, index));
    }

    /// Packs the store's segment `index`, and the spread record of that index, if any. Returns whether more follow.
    pub(super) fn pack_segment(&mut self, pool: &mut SegmentPool, index: u32) -> bool {
        if let Some(Block::Spread(segments)) = self.blocks.get_mut(index) {
            segments.iter_mut().for_each(|segment| pool.pack(segment));
        }
        self.store.pack_segment(pool, index) || (self.spread > 0 && index + 1 < self.blocks.index_end())
    }

    /// Rewrites the next sparse block, if it finds one.
    #[cold]
    fn rewrite_sparse_block(&mut self, pool: &mut SegmentPool, entries: &mut [Entry]) -> Result<(), PoolFull> {
        let victim = (0..EXAMINED_BLOCKS_MAX).find_map(|_| {
            let index = self.next_examined;
            self.next_examined = if index + 1 < self.blocks.index_end() { index + 1 } else { 0 };
            match self.blocks.get(index)? {
                Block::Closed(block) if self.store.is_sparse(block) => Some(index),
                _ => None,
            }
        });
        victim.map_or(Ok(()), |index| self.rewrite_block(pool, entries, index))
    }

    /// Appends the live records of the closed block `index` again, which frees that block.
    #[cold]
    fn rewrite_block(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], index: u32) -> Result<(), PoolFull> {
        let Some(Block::Closed(block)) = self.blocks.get(index) else { return Ok(()) };

        let mut records = Vec::new();
        self.store.copy_records(pool, block, &mut records);
        let mut at = 0;
        while let Some(&[len_low, len_high, id @ ..]) = records[at..].first_chunk::<HEADER_BYTES>() {
            let (id, len) = (u32::from_le_bytes(id), usize::from(u16::from_le_bytes([len_low, len_high])));
            let old = RecordLocation { block: index, at: at as u16 };
            at += HEADER_BYTES + len;

            if let Some(entry) = entries.get_mut(id as usize).filter(|entry| entry.owns_record_at(old)) {
                let new = self.append(pool, id, &records[at - len..at])?;
                self.remove(pool, entry);
                entry.set_location(new);
            }
        }
        Ok(())
    }

    // ── Spread records ──

    fn append_multi_segment_record(&mut self, pool: &mut SegmentPool, raw: &[u8]) -> Result<RecordLocation, PoolFull> {
        self.blocks.reserve(pool, 1)?;
        let mut segments = Vec::with_capacity(raw.len() / CHUNK_BYTES + 9);
        let mut rest = raw;
        while !rest.is_empty() {
            // Evicting compressed sessions frees small segments, and seldom a whole chunk.
            let Ok(segment) = pool.take_at_most(size_class_for_remaining_bytes(rest.len())) else {
                segments.into_iter().for_each(|segment| pool.put(segment));
                return Err(PoolFull);
            };
            let (piece, remaining) = rest.split_at(rest.len().min(segment.bytes()));
            pool.bytes_mut(&segment)[..piece.len()].copy_from_slice(piece);
            segments.push(segment);
            rest = remaining;
        }
        if pool.charge(size_of_val(segments.as_slice())).is_err() {
            segments.into_iter().for_each(|segment| pool.put(segment));
            return Err(PoolFull);
        }
        self.spread += spread_record_bytes(&segments);
        Ok(RecordLocation { block: self.blocks.insert(Block::Spread(segments.into_boxed_slice())), at: 0 })
    }

    #[cfg(test)]
    pub(super) fn check_invariants<'a>(&self, entries: impl Iterator<Item = &'a Entry>) {
        let mut live_by_block = vec![0; self.blocks.index_end() as usize];
        for entry in entries {
            assert!(self.blocks.get(entry.location().block).is_some());
            live_by_block[entry.location().block as usize] += HEADER_BYTES + entry.bytes();
        }

        let (mut tail, mut spread, mut closed) = (None, 0, Vec::new());
        for (index, block) in self.blocks.iter() {
            let live = live_by_block[index as usize];
            assert!(live > 0);
            match block {
                Block::Tail => assert_eq!((tail.replace(index), live), (None, self.tail_live as usize)),
                Block::Closed(block) => closed.push((block, live)),
                Block::Spread(segments) => {
                    let (len, bytes) = (live - HEADER_BYTES, spread_record_bytes(segments));
                    assert!(bytes >= len && bytes < len * 4 / 3 + 1024, "{len} bytes spread over {bytes}");
                    spread += bytes;
                }
            }
        }
        assert_eq!((tail, spread), (self.tail_index, self.spread));
        assert!(self.tail.is_empty() == tail.is_none() && self.tail.capacity() <= TAIL_BYTES);
        self.store.check_invariants(closed.into_iter());
    }
}

/// Returns the memory of a spread record: its segments and the list of them.
fn spread_record_bytes(segments: &[Segment]) -> usize {
    segments.iter().map(Segment::bytes).sum::<usize>() + size_of_val(segments)
}

/// Returns the segment size for the last `left` bytes of a spread record: the smallest that fits if it wastes less than
/// a quarter, or else the next smaller one.
fn size_class_for_remaining_bytes(left: usize) -> SegmentClass {
    match SegmentClass::smallest_for(left) {
        None => SegmentClass::Kib64,
        Some(class) if left * 4 > class.bytes() * 3 => class,
        Some(class) => class.smaller().unwrap_or(SegmentClass::Kib1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::segment_pool::PoolBudget;

    #[test]
    fn a_spread_record_is_charged_for_its_list_of_segments() {
        let raw = vec![0; 3 * CHUNK_BYTES];
        let mut log = RecordLog::default();
        let mut pool = SegmentPool::new(PoolBudget::new(1 << 20));
        log.append(&mut pool, 0, &raw).unwrap();

        let table_bytes = log.blocks.charged_bytes();
        let needed = table_bytes + raw.len() + 3 * size_of::<Segment>();
        assert_eq!((log.held_bytes(), pool.held_bytes()), (needed, needed));
        log.clear(&mut pool);
        assert_eq!(pool.held_bytes(), 0);

        // If only the list does not fit, the segments go back to the pool.
        let mut pool = SegmentPool::new(PoolBudget::new(needed - 1));
        assert_eq!(log.append(&mut pool, 0, &raw), Err(PoolFull));
        assert_eq!((log.held_bytes(), pool.held_bytes()), (table_bytes, table_bytes));
    }

    #[test]
    fn multi_segment_record_wastes_little_space() {
        for len in (RECORD_BYTES_MAX..200_000).step_by(97) {
            let mut left = len;
            let mut held = 0;
            while left > 0 {
                let class = size_class_for_remaining_bytes(left);
                held += class.bytes();
                left = left.saturating_sub(class.bytes());
            }
            assert!(held < len * 4 / 3 + 1024, "{len} bytes use {held} bytes of memory");
        }
    }
}
