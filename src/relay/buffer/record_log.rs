//! Storage for a session's event bytes: records appended to blocks in segments from the pool.
//!
//! A record of up to 16 KiB lies in one block; its header names its entry. Records are appended to the *tail*, a plain
//! block of 4 KiB, or of 16 KiB if a record needs that. A full tail is compressed into the [`CompressedStore`], and
//! keeps its index and its offsets. A larger record is *spread* over dedicated segments, and is not compressed.
//!
//! There are two exceptions. A small session uses plain blocks of 1 KiB until they fill a tail. After a block that
//! hardly shrinks, compression pauses, and plain blocks grow with the log up to 64 KiB.
//!
//! Records are removed in any order, and a block without live records is freed at once. *Compaction* reclaims dead
//! bytes, and updates the moved records' entries:
//! - The live records of the sparsest plain block move to the tail or, if they do not fit, to the start of their
//!   segment, which becomes the tail. Neither needs a new segment. One step copies at most half a segment.
//! - While more than half of the compressed store is dead, each removal appends the live records of at most one sparse
//!   block again. If the pool is full, they stay until a later removal.
//!
//! Invariants, after each public call:
//! - `live ≤ used ≤ size` for each plain block. Only the tail may have `live = 0`, and then `used = 0`.
//! - `held ≤ 2 × live + 128 KiB` for the plain blocks; the slack covers the tail and one more segment.
//! - A spread record of n bytes occupies less than 4/3 n + 1 KiB.

use super::block_cache::BlockReader;
use super::charged_slab::ChargedSlab;
use super::compressed_store::{BLOCK_BYTES_MAX, CompressedBlock, CompressedStore};
use super::entry::{Entry, RecordLocation};
use crate::base::segment_pool::{CHUNK_BYTES, PoolFull, Segment, SegmentClass, SegmentPool};

/// A length of 16 bits and an entry id of 32, little-endian.
const HEADER_BYTES: usize = 6;
/// Longer records are spread, so less than a quarter of a 64 KiB segment is wasted at its end.
const WHOLE_BYTES_MAX: usize = BLOCK_BYTES_MAX - HEADER_BYTES;
/// Unused bytes that do not trigger compaction, since the tail may be empty.
const SLACK_BYTES: usize = CHUNK_BYTES;
/// The usual size of a tail. Larger blocks compress little better, and reading one event decompresses its whole block.
const TAIL_CLASS: SegmentClass = SegmentClass::Kib4;
/// The bytes that stay plain after a block that hardly shrinks. Each further such block doubles them, up to the maximum.
const PAUSE_BYTES_MIN: u32 = 32 << 10;
const PAUSE_BYTES_MAX: u32 = 1 << 20;
/// The most blocks that one removal examines to find a sparse compressed one.
const EXAMINED_BLOCKS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct RecordLog {
    blocks: ChargedSlab<Block>,
    compressed: CompressedStore,
    /// The plain block that is appended to.
    tail: Option<u32>,
    /// Bytes of the plain blocks' segments.
    held: usize,
    /// Bytes of the live records in them, headers included.
    live: usize,
    /// Bytes of the segments of spread records.
    spread: usize,
    /// Compression pauses until plain blocks of this many bytes have been opened.
    pause_left: u32,
    /// The length of the latest pause, or 0 if the latest block has shrunk.
    pause: u32,
    /// The block at which the search for a sparse compressed block continues.
    next_examined: u32,
}

#[derive(Debug)]
enum Block {
    Plain(PlainBlock),
    Compressed(CompressedBlock),
    /// One record without a header, split over dedicated segments, in order.
    Spread(Box<[Segment]>),
}

impl Block {
    fn as_plain(&self) -> Option<&PlainBlock> {
        if let Self::Plain(plain) = self { Some(plain) } else { None }
    }

    fn as_plain_mut(&mut self) -> Option<&mut PlainBlock> {
        if let Self::Plain(plain) = self { Some(plain) } else { None }
    }
}

#[derive(Debug)]
struct PlainBlock {
    segment: Segment,
    used: u32,
    live: u32,
}

impl PlainBlock {
    fn free_bytes(&self) -> usize {
        self.segment.bytes() - self.used as usize
    }

    fn dead_bytes(&self) -> usize {
        self.segment.bytes() - self.live as usize
    }

    fn records<'a>(&self, pool: &'a SegmentPool) -> &'a [u8] {
        &pool.bytes(&self.segment)[..self.used as usize]
    }
}

impl RecordLog {
    pub(super) fn held_bytes(&self) -> usize {
        self.held + self.spread + self.compressed.held_bytes() + self.blocks.charged_bytes()
    }

    /// Appends the record of entry `id`, and updates `entries` if other records move to make space.
    pub(super) fn append(
        &mut self,
        pool: &mut SegmentPool,
        entries: &mut [Entry],
        id: u32,
        raw: &[u8],
    ) -> Result<RecordLocation, PoolFull> {
        if raw.len() > WHOLE_BYTES_MAX {
            return self.append_multi_segment_record(pool, raw);
        }

        let need = HEADER_BYTES + raw.len();
        // A new tail lacks the space only if it has taken over a small session's records, which happens once.
        while self.tail_free_bytes() < need {
            self.open_tail(pool, entries, need)?;
        }
        let index = self.tail.ok_or(PoolFull)?;
        let tail = self.blocks.get_mut(index).and_then(Block::as_plain_mut).ok_or(PoolFull)?;

        let at = tail.used as usize;
        let record = &mut pool.bytes_mut(&tail.segment)[at..at + need];
        // This length, and every length and offset cast below, is less than `CHUNK_BYTES`.
        record[..2].copy_from_slice(&(raw.len() as u16).to_le_bytes());
        record[2..HEADER_BYTES].copy_from_slice(&id.to_le_bytes());
        record[HEADER_BYTES..].copy_from_slice(raw);

        tail.used += need as u32;
        tail.live += need as u32;
        self.live += need;
        Ok(RecordLocation { block: index, at: at as u16 })
    }

    /// Removes the record of `removed` and compacts if needed. That entry must already be vacant in `entries`.
    pub(super) fn remove(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], removed: &Entry) {
        self.release_record(pool, removed.location().block, removed.len as usize);
        if self.compressed.needs_compaction() {
            let _retried_by_the_next_removal = self.rewrite_sparse_compressed_block(pool, entries);
        }
        while self.held > 2 * self.live + SLACK_BYTES && self.compact_plain_block(pool, entries) {}
    }

    /// Returns an entry's record, and the number of bytes that were decompressed to read it.
    pub(super) fn read<'a>(
        &self,
        pool: &'a SegmentPool,
        entry: &Entry,
        reader: &'a mut BlockReader<'_>,
    ) -> (&'a [u8], usize) {
        let (RecordLocation { block, at }, len) = (entry.location(), entry.len as usize);
        let start = usize::from(at) + HEADER_BYTES;
        match self.blocks.get(block) {
            Some(Block::Plain(plain)) => (&pool.bytes(&plain.segment)[start..start + len], 0),
            Some(Block::Compressed(block)) => {
                let mut decompressed = 0;
                let records = reader.block(block.serial, |out| {
                    self.compressed.decompress(pool, block, out);
                    decompressed = out.len();
                });
                (&records[start..start + len], decompressed)
            }
            Some(Block::Spread(segments)) => {
                let joined = &mut reader.joined;
                joined.clear();
                joined.reserve_exact(len);
                for segment in segments {
                    let bytes = pool.bytes(segment);
                    joined.extend_from_slice(&bytes[..bytes.len().min(len - joined.len())]);
                }
                (joined, 0)
            }
            None => (&[], 0),
        }
    }

    /// Ends a pause of compression.
    pub(super) fn resume_compression(&mut self) {
        self.pause_left = 0;
    }

    /// Frees all records and tables.
    pub(super) fn clear(&mut self, pool: &mut SegmentPool) {
        for block in self.blocks.take_all(pool) {
            self.free_segments(pool, block);
        }
        self.compressed.clear(pool);
        *self = Self { compressed: std::mem::take(&mut self.compressed), ..Self::default() };
    }

    /// Counts a record of `len` bytes as dead, and frees its block if no other is live.
    fn release_record(&mut self, pool: &mut SegmentPool, index: u32, len: usize) {
        let bytes = HEADER_BYTES + len;
        let is_unused = match self.blocks.get_mut(index) {
            Some(Block::Plain(plain)) => {
                self.live -= bytes;
                plain.live -= bytes as u32;
                if plain.live == 0 {
                    plain.used = 0;
                }
                plain.live == 0 && self.tail != Some(index)
            }
            Some(Block::Compressed(block)) => self.compressed.remove_record(pool, block, bytes),
            Some(Block::Spread(_)) | None => true,
        };
        if is_unused {
            self.free_block(pool, index);
        }
    }

    fn free_block(&mut self, pool: &mut SegmentPool, index: u32) {
        if let Some(block) = self.blocks.remove(index) {
            self.free_segments(pool, block);
        }
    }

    /// Frees the segments that belong to this block alone.
    fn free_segments(&mut self, pool: &mut SegmentPool, block: Block) {
        match block {
            Block::Plain(plain) => {
                self.held -= plain.segment.bytes();
                pool.put(plain.segment);
            }
            Block::Spread(segments) => {
                for segment in segments {
                    self.spread -= segment.bytes();
                    pool.put(segment);
                }
            }
            Block::Compressed(_) => {}
        }
    }

    fn plain_block(&self, index: u32) -> Option<&PlainBlock> {
        self.blocks.get(index)?.as_plain()
    }

    fn tail_free_bytes(&self) -> usize {
        self.tail.and_then(|tail| self.plain_block(tail)).map_or(0, PlainBlock::free_bytes)
    }

    // ── Changing the tail ──

    /// Starts a tail whose segment can hold `need` bytes: a new one or, failing that, a compacted one.
    fn open_tail(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], need: usize) -> Result<(), PoolFull> {
        if self.open_new_tail(pool, entries, need).is_ok() {
            return Ok(());
        }

        // Compacting a whole segment every few records would cost too much, so require 16 KiB of dead bytes.
        let dead_min = need.max(CHUNK_BYTES / 4);
        if self.held - self.live < dead_min {
            return Err(PoolFull);
        }
        let victim = self.closed_plain_blocks().max_by_key(|(_, plain)| plain.dead_bytes());
        let (victim, _) = victim.filter(|(_, plain)| plain.dead_bytes() >= dead_min).ok_or(PoolFull)?;
        self.compact_in_place(pool, entries, victim);
        self.set_tail(pool, victim);
        Ok(())
    }

    /// Compresses the tail if it is eligible, and starts another.
    fn open_new_tail(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], need: usize) -> Result<(), PoolFull> {
        let least = SegmentClass::smallest_for(need).ok_or(PoolFull)?;
        self.blocks.reserve(pool, 1)?;
        let emptied = self.compress_tail(pool)?;

        let is_small = self.pause_left == 0 && self.compressed.is_empty() && self.held <= TAIL_CLASS.bytes();
        let class = least.max(if self.pause_left > 0 {
            self.plain_segment_size_class()
        } else if is_small && self.held < TAIL_CLASS.bytes() {
            SegmentClass::Kib1
        } else {
            TAIL_CLASS
        });
        let segment = match emptied {
            Some(segment) if segment.bytes() == class.bytes() => segment,
            emptied => {
                emptied.into_iter().for_each(|segment| pool.put(segment));
                self.take_tail_segment(pool, least, class)?
            }
        };

        self.held += segment.bytes();
        self.pause_left = self.pause_left.saturating_sub(segment.bytes() as u32);
        let tail = self.blocks.insert(Block::Plain(PlainBlock { segment, used: 0, live: 0 }));
        self.set_tail(pool, tail);

        if is_small && class >= TAIL_CLASS && self.tail_free_bytes() >= self.live {
            // Blocks of 1 KiB hold too few events to compress well on their own.
            let small: Vec<u32> = self.closed_plain_blocks().map(|(index, _)| index).collect();
            small.into_iter().for_each(|index| self.move_live_records_to_tail(pool, entries, index, tail));
        }
        Ok(())
    }

    /// Takes a segment of `class`. While compression pauses, a nearly full pool may supply one down to `least`.
    fn take_tail_segment(
        &self,
        pool: &mut SegmentPool,
        least: SegmentClass,
        class: SegmentClass,
    ) -> Result<Segment, PoolFull> {
        // A smaller tail would not be compressed, and full buffers are the normal state.
        let segment = if self.pause_left > 0 { pool.take_at_most(class)? } else { pool.take(class)? };
        if segment.bytes() < least.bytes() {
            pool.put(segment);
            return Err(PoolFull);
        }
        Ok(segment)
    }

    /// Replaces the tail by a compressed block and returns its segment, unless the tail must stay plain.
    fn compress_tail(&mut self, pool: &mut SegmentPool) -> Result<Option<Segment>, PoolFull> {
        let Some(slot) = self.tail.filter(|_| self.pause_left == 0).and_then(|tail| self.blocks.get_mut(tail)) else {
            return Ok(None);
        };
        let sizes = TAIL_CLASS.bytes()..=BLOCK_BYTES_MAX;
        let Some(tail) = slot.as_plain().filter(|tail| tail.live > 0 && sizes.contains(&tail.segment.bytes())) else {
            return Ok(None);
        };

        let block = self.compressed.insert(pool, &tail.segment, tail.used as usize, tail.live as usize)?;
        self.held -= tail.segment.bytes();
        self.live -= tail.live as usize;
        self.tail = None;
        self.pause = if block.has_shrunk() { 0 } else { (self.pause * 2).clamp(PAUSE_BYTES_MIN, PAUSE_BYTES_MAX) };
        self.pause_left = self.pause;

        Ok(match std::mem::replace(slot, Block::Compressed(block)) {
            Block::Plain(tail) => Some(tail.segment),
            Block::Compressed(_) | Block::Spread(_) => None,
        })
    }

    /// Returns the size of a block that will stay plain: the smallest above a quarter of `held`, from 4 to 64 KiB.
    fn plain_segment_size_class(&self) -> SegmentClass {
        let fits = |class: &SegmentClass| *class >= TAIL_CLASS && self.held < 4 * class.bytes();
        SegmentClass::ALL.into_iter().find(fits).unwrap_or(SegmentClass::Kib64)
    }

    /// Makes `tail` the block to append to, and frees the previous tail if it is empty.
    fn set_tail(&mut self, pool: &mut SegmentPool, tail: u32) {
        if let Some(former) = self.tail.replace(tail)
            && former != tail
            && self.plain_block(former).is_some_and(|plain| plain.live == 0)
        {
            self.free_block(pool, former);
        }
    }

    // ── Compaction ──

    /// Appends the live records of the next sparse compressed block again, which frees that block.
    fn rewrite_sparse_compressed_block(
        &mut self,
        pool: &mut SegmentPool,
        entries: &mut [Entry],
    ) -> Result<(), PoolFull> {
        let victim = (0..EXAMINED_BLOCKS_MAX).find_map(|_| {
            let index = self.next_examined;
            self.next_examined = if index + 1 < self.blocks.index_end() { index + 1 } else { 0 };
            match self.blocks.get(index)? {
                Block::Compressed(block) if self.compressed.is_sparse(block) => Some((index, *block)),
                _ => None,
            }
        });
        let Some((index, block)) = victim else { return Ok(()) };

        let mut bytes = Vec::new();
        self.compressed.decompress(pool, &block, &mut bytes);
        for Record { id, at, len } in live_records(&bytes, entries, index) {
            let location = self.append(pool, entries, id, &bytes[at + HEADER_BYTES..][..len])?;
            entries[id as usize].set_location(location);
            self.release_record(pool, index, len);
        }
        Ok(())
    }

    /// Compacts the sparsest closed plain block. Returns false if there is none, or it is more than half live.
    ///
    /// While more than half of the closed blocks' bytes are dead, the sparsest is at most half live. Compacted in
    /// place, it becomes a tail that can take any such block of its size or smaller. At most four consecutive steps
    /// therefore free no segment.
    fn compact_plain_block(&mut self, pool: &mut SegmentPool, entries: &mut [Entry]) -> bool {
        let share = |plain: &PlainBlock| plain.live as usize * (CHUNK_BYTES / plain.segment.bytes());
        let Some((victim, plain)) = self.closed_plain_blocks().min_by_key(|(_, plain)| share(plain)) else {
            return false;
        };
        let live = plain.live as usize;
        if live * 2 > plain.segment.bytes() {
            return false;
        }
        match self.tail {
            Some(tail) if self.tail_free_bytes() >= live => self.move_live_records_to_tail(pool, entries, victim, tail),
            _ => {
                self.compact_in_place(pool, entries, victim);
                self.set_tail(pool, victim);
            }
        }
        true
    }

    /// Returns all plain blocks but the tail.
    fn closed_plain_blocks(&self) -> impl Iterator<Item = (u32, &PlainBlock)> {
        let closed = self.blocks.iter().filter(|&(index, _)| self.tail != Some(index));
        closed.filter_map(|(index, block)| Some((index, block.as_plain()?)))
    }

    /// Appends the live records of the plain block `from` to the tail, and frees that block.
    fn move_live_records_to_tail(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], from: u32, tail: u32) {
        let Some(block) = self.blocks.remove(from) else { return };
        if let (Some(source), Some(to)) = (block.as_plain(), self.blocks.get_mut(tail).and_then(Block::as_plain_mut)) {
            for Record { id, at, len } in live_records(source.records(pool), entries, from) {
                pool.copy(&source.segment, at, &to.segment, to.used as usize, HEADER_BYTES + len);
                entries[id as usize].set_location(RecordLocation { block: tail, at: to.used as u16 });
                to.used += (HEADER_BYTES + len) as u32;
            }
            to.live += source.live;
        }
        self.free_segments(pool, block);
    }

    /// Moves all live records of a plain block to its start.
    fn compact_in_place(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], index: u32) {
        let Some(plain) = self.blocks.get_mut(index).and_then(Block::as_plain_mut) else { return };
        let mut used = 0;
        for Record { id, at, len } in live_records(plain.records(pool), entries, index) {
            pool.copy(&plain.segment, at, &plain.segment, used, HEADER_BYTES + len);
            entries[id as usize].set_location(RecordLocation { block: index, at: used as u16 });
            used += HEADER_BYTES + len;
        }
        debug_assert_eq!(used, plain.live as usize, "a block's count of live bytes does not match its records");
        plain.used = used as u32;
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
        self.spread += segments.iter().map(Segment::bytes).sum::<usize>();
        Ok(RecordLocation { block: self.blocks.insert(Block::Spread(segments.into_boxed_slice())), at: 0 })
    }

    #[cfg(test)]
    pub(super) fn check_invariants<'a>(&self, entries: impl Iterator<Item = &'a Entry>) {
        let mut live_by_block = vec![0; self.blocks.index_end() as usize];
        for entry in entries {
            assert!(self.blocks.get(entry.location().block).is_some());
            live_by_block[entry.location().block as usize] += HEADER_BYTES + entry.len as usize;
        }

        let (mut held, mut live, mut spread) = (0, 0, 0);
        let mut compressed = Vec::new();
        for (index, block) in self.blocks.iter() {
            let block_live = live_by_block[index as usize];
            match block {
                Block::Plain(plain) => {
                    assert_eq!(plain.live as usize, block_live);
                    assert!(plain.live <= plain.used && plain.used as usize <= plain.segment.bytes());
                    assert!(plain.live > 0 || (plain.used == 0 && self.tail == Some(index)));
                    held += plain.segment.bytes();
                    live += block_live;
                }
                Block::Compressed(block) => compressed.push((block, block_live)),
                Block::Spread(segments) => {
                    let (len, bytes) = (block_live - HEADER_BYTES, segments.iter().map(Segment::bytes).sum::<usize>());
                    assert!(bytes >= len && bytes < len * 4 / 3 + 1024, "{len} bytes spread over {bytes}");
                    spread += bytes;
                }
            }
        }
        assert_eq!((held, live, spread), (self.held, self.live, self.spread));
        self.compressed.check_invariants(compressed.into_iter());
    }

    #[cfg(test)]
    pub(super) fn is_compact(&self) -> bool {
        self.held <= 2 * self.live + 2 * SLACK_BYTES
    }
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

/// A record in a block.
struct Record {
    id: u32,
    /// The offset of the header.
    at: usize,
    /// The length without the header.
    len: usize,
}

/// Returns the live records among `bytes`, the contents of `block`. They are collected so that the caller can move them.
fn live_records(bytes: &[u8], entries: &[Entry], block: u32) -> Vec<Record> {
    let mut records = Vec::new();
    let mut at = 0;
    while let Some(&[len_low, len_high, id @ ..]) = bytes[at..].first_chunk::<HEADER_BYTES>() {
        let (id, len) = (u32::from_le_bytes(id), usize::from(u16::from_le_bytes([len_low, len_high])));
        if entries.get(id as usize).is_some_and(|entry| entry.owns_record_at(RecordLocation { block, at: at as u16 })) {
            records.push(Record { id, at, len });
        }
        at += HEADER_BYTES + len;
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_segment_record_wastes_little_space() {
        for len in (WHOLE_BYTES_MAX..200_000).step_by(97) {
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
