//! Storage for a session's closed blocks, which lie end to end in a chain of segments from the pool.
//!
//! A block continues in the next segment where one ends, so no space is lost between blocks. Blocks are removed in any
//! order, and a segment is freed with the last block that uses it. Segments grow with the store from 1 to 64 KiB.
//!
//! A block is compressed with LZ4 if that saves enough. It occupies at least an eighth of its uncompressed size.
//! Snapshots and replays handle that full size, so this limits their work to eight times the memory budget.

use std::ops::Range;

use smallvec::SmallVec;

use super::block_cache::BlockReader;
use super::charged_slab::ChargedSlab;
use super::entry::TAIL_BYTES;
use crate::base::segment_pool::{PoolFull, Segment, SegmentClass, SegmentPool};

/// A block occupies at least its uncompressed size divided by this.
const RATIO_MAX: usize = 8;
/// A block stays uncompressed unless compression saves its size divided by this.
const SAVING_SHARE_MIN: usize = 8;
/// A segment that a block does not fill has 1 KiB, or at most the store's size divided by this.
const SEGMENT_SHARE: usize = 32;
/// Unused bytes that do not trigger compaction, in addition to half of the store.
const SLACK_BYTES: usize = 16 << 10;
/// In a full pool, a store or a segment is worth compacting if its dead space exceeds its size divided by this.
const FULL_POOL_DEAD_SHARE: usize = 8;
/// One compaction in a full pool moves about this many bytes of records at most. That is more than any segment holds.
const FULL_POOL_MOVED_BYTES_MAX: usize = 1 << 20;

/// A block of at most 16 KiB of records, to which no more are added.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClosedBlock {
    /// Distinguishes the block from all others that the session has had.
    serial: u64,
    /// The link and the offset at which the block begins.
    link: u32,
    at: u16,
    /// The size in the chain, without padding.
    stored: u16,
    /// The uncompressed size.
    used: u16,
    /// The uncompressed size of the records that have not been removed.
    live: u16,
    is_compressed: bool,
}

impl ClosedBlock {
    pub(super) fn is_compressed(&self) -> bool {
        self.is_compressed
    }

    fn occupied_bytes(&self) -> usize {
        usize::from(self.stored).max(usize::from(self.used).div_ceil(RATIO_MAX))
    }
}

/// A segment of the chain.
#[derive(Debug)]
struct Link {
    segment: Segment,
    /// The following link. It is valid while a block continues there.
    next: u32,
    /// The bytes that blocks occupy.
    occupied: u32,
}

#[derive(Debug, Default)]
pub(super) struct BlockStore {
    links: ChargedSlab<Link>,
    /// The link and the offset at which the next block begins, unless it needs a new segment.
    end: Option<(u32, u16)>,
    serial: u64,
    /// Bytes of all segments.
    held: usize,
    /// The sums of the blocks' sizes of the same names.
    occupied: usize,
    used: usize,
    live: usize,
}

impl BlockStore {
    pub(super) fn held_bytes(&self) -> usize {
        self.held + self.links.charged_bytes()
    }

    /// Adds a block of `records`, of which `live` bytes are live. It is compressed if that saves enough.
    pub(super) fn compress_and_insert(
        &mut self,
        pool: &mut SegmentPool,
        records: &[u8],
        live: usize,
    ) -> Result<ClosedBlock, PoolFull> {
        let used = records.len();
        let mut compressed = vec![0; lz4_flex::block::get_maximum_output_size(used)];
        match lz4_flex::block::compress_into(records, &mut compressed) {
            Ok(len) if len < used - used / SAVING_SHARE_MIN => self.insert(pool, &[&compressed[..len]], used, live),
            _ => self.insert_uncompressed(pool, &[records], live),
        }
    }

    /// Adds a block whose records are the concatenation of `parts`, of which `live` bytes are live.
    pub(super) fn insert_uncompressed(
        &mut self,
        pool: &mut SegmentPool,
        parts: &[&[u8]],
        live: usize,
    ) -> Result<ClosedBlock, PoolFull> {
        self.insert(pool, parts, parts.iter().map(|part| part.len()).sum(), live)
    }

    /// Adds a block of `used` bytes of records. `parts` are compressed exactly if they are shorter than that.
    fn insert(
        &mut self,
        pool: &mut SegmentPool,
        parts: &[&[u8]],
        used: usize,
        live: usize,
    ) -> Result<ClosedBlock, PoolFull> {
        let stored: usize = parts.iter().map(|part| part.len()).sum();
        let mut block = ClosedBlock {
            serial: self.serial,
            link: 0,
            at: 0,
            stored: stored as u16,
            used: used as u16,
            live: live as u16,
            is_compressed: stored < used,
        };
        (block.link, block.at) = self.extend_chain(pool, block.occupied_bytes())?;

        let mut written = 0;
        for part in parts {
            let mut rest = *part;
            for (_, link, range) in self.pieces(&block, written..written + part.len()) {
                let piece;
                (piece, rest) = rest.split_at(range.len());
                pool.bytes_mut(&link.segment)[range].copy_from_slice(piece);
            }
            written += part.len();
        }

        let mut walk = ChainWalk::new(&block, 0..block.occupied_bytes());
        while let Some((index, range)) = walk.next(&self.links)
            && let Some(link) = self.links.get_mut(index)
        {
            link.occupied += range.len() as u32;
            self.end = (range.end < link.segment.bytes()).then_some((index, range.end as u16));
        }

        self.serial += 1;
        self.occupied += block.occupied_bytes();
        self.used += used;
        self.live += live;
        Ok(block)
    }

    /// Returns a range of a block's records, and the number of bytes that were decompressed to read it.
    pub(super) fn read<'a>(
        &self,
        pool: &'a SegmentPool,
        block: &ClosedBlock,
        range: Range<usize>,
        reader: &'a mut BlockReader<'_>,
    ) -> (&'a [u8], usize) {
        let used = usize::from(block.used);
        if !block.is_compressed {
            return (self.stored_bytes(pool, block, range, reader.scratch_for(0)), 0);
        }
        // A larger block has only one record, so no neighbour would find it in the cache.
        if used > TAIL_BYTES {
            let records = reader.scratch_for(used);
            self.copy_records(pool, block, records);
            return (&records[range], used);
        }

        let mut decompressed = 0;
        let records = reader.cached_block(block.serial, |out, joined| {
            decompress(self.stored_bytes(pool, block, 0..usize::from(block.stored), joined), used, out);
            decompressed = used;
        });
        (&records[range], decompressed)
    }

    /// Writes all of a block's records to `out`, which must be empty.
    pub(super) fn copy_records(&self, pool: &SegmentPool, block: &ClosedBlock, out: &mut Vec<u8>) {
        let mut joined = Vec::new();
        let stored = self.stored_bytes(pool, block, 0..usize::from(block.stored), &mut joined);
        if block.is_compressed {
            decompress(stored, usize::from(block.used), out);
        } else {
            out.extend_from_slice(stored);
        }
    }

    /// Returns a range of a block's bytes as they are stored. If it spans segments, it is copied to `joined`.
    fn stored_bytes<'a>(
        &self,
        pool: &'a SegmentPool,
        block: &ClosedBlock,
        range: Range<usize>,
        joined: &'a mut Vec<u8>,
    ) -> &'a [u8] {
        let len = range.len();
        joined.clear();
        for (_, link, range) in self.pieces(block, range) {
            let piece = &pool.bytes(&link.segment)[range];
            if piece.len() == len {
                return piece;
            }
            joined.reserve(len - joined.len());
            joined.extend_from_slice(piece);
        }
        joined
    }

    /// Maps a range of a block to links, each with its index and a range of its segment.
    fn pieces(&self, block: &ClosedBlock, range: Range<usize>) -> impl Iterator<Item = (u32, &Link, Range<usize>)> {
        let mut walk = ChainWalk::new(block, range);
        std::iter::from_fn(move || {
            let (index, range) = walk.next(&self.links)?;
            Some((index, self.links.get(index)?, range))
        })
    }

    /// Removes a record of `bytes` from the block. Returns true if it was the last one, which frees the block.
    pub(super) fn remove_record(&mut self, pool: &mut SegmentPool, block: &mut ClosedBlock, bytes: usize) -> bool {
        block.live -= bytes as u16;
        self.live -= bytes;
        if block.live > 0 {
            return false;
        }

        self.occupied -= block.occupied_bytes();
        self.used -= usize::from(block.used);
        let mut walk = ChainWalk::new(block, 0..block.occupied_bytes());
        while let Some((index, range)) = walk.next(&self.links)
            && let Some(link) = self.links.get_mut(index)
        {
            link.occupied -= range.len() as u32;
            if link.occupied == 0
                && let Some(link) = self.links.remove(index)
            {
                self.held -= link.segment.bytes();
                pool.put(link.segment);
                self.end.take_if(|(last, _)| *last == index);
            }
        }
        true
    }

    /// Packs the segment of link `index`, if it has one ([`SegmentPool::pack`]). Returns whether more links follow.
    pub(super) fn pack_segment(&mut self, pool: &mut SegmentPool, index: u32) -> bool {
        if let Some(link) = self.links.get_mut(index) {
            pool.pack(&mut link.segment);
        }
        index + 1 < self.links.index_end()
    }

    /// Returns whether more than half of the records, or of the segments, is dead space.
    pub(super) fn needs_compaction(&self) -> bool {
        self.used > 2 * self.live + SLACK_BYTES || self.held > 2 * self.occupied + SLACK_BYTES
    }

    /// Returns whether the block is more than half dead, or keeps a filled segment that is.
    pub(super) fn is_sparse(&self, block: &ClosedBlock) -> bool {
        let is_half_dead = |link: &Link| (link.occupied as usize) < link.segment.bytes() / 2;
        let mut pieces = self.pieces(block, 0..block.occupied_bytes());
        block.live < block.used / 2 || pieces.any(|(index, link, _)| self.is_filled(index) && is_half_dead(link))
    }

    /// Returns the indices of those of the store's `blocks` that are worth rewriting in a full pool.
    ///
    /// Only an empty segment frees memory, and little is free for the copies. The blocks are therefore grouped by
    /// segment, and the sparsest segment comes first.
    pub(super) fn blocks_to_rewrite_in_full_pool<'a>(
        &self,
        blocks: impl Iterator<Item = (u32, &'a ClosedBlock)> + Clone,
    ) -> Vec<u32> {
        let is_wasteful = |size: usize, live: usize| live + size / FULL_POOL_DEAD_SHARE < size;
        if !is_wasteful(self.used, self.live + SLACK_BYTES) && !is_wasteful(self.held, self.occupied + SLACK_BYTES) {
            return Vec::new();
        }

        // A compressed block counts with the share of its records that is live.
        let mut live_by_link = vec![0; self.links.index_end() as usize];
        for (_, block) in blocks.clone() {
            for (index, _, range) in self.pieces(block, 0..block.occupied_bytes()) {
                live_by_link[index as usize] += range.len() * usize::from(block.live) / usize::from(block.used);
            }
        }

        let sort_key_if_sparse = |(index, link, _): (u32, &Link, Range<usize>)| {
            let (size, live) = (link.segment.bytes(), live_by_link[index as usize]);
            (self.is_filled(index) && is_wasteful(size, live)).then_some((live * 100 / size, index))
        };
        let mut victims = Vec::from_iter(blocks.filter_map(|(index, block)| {
            let sparsest = self.pieces(block, 0..block.occupied_bytes()).filter_map(sort_key_if_sparse).min()?;
            Some((sparsest, index, block.live))
        }));
        victims.sort_unstable();

        let mut moved = 0;
        let within_limit = victims.into_iter().map_while(|(_, index, live)| {
            moved += usize::from(live);
            (moved <= FULL_POOL_MOVED_BYTES_MAX).then_some(index)
        });
        within_limit.collect()
    }

    /// Returns whether no more blocks are added to the segment of link `index`.
    fn is_filled(&self, index: u32) -> bool {
        self.end.is_none_or(|(last, _)| last != index)
    }

    /// Frees all blocks. Later blocks still get new serial numbers.
    pub(super) fn clear(&mut self, pool: &mut SegmentPool) {
        self.links.take_all(pool).for_each(|link| pool.put(link.segment));
        *self = Self { serial: self.serial, ..Self::default() };
    }

    /// Adds segments until `len` more bytes fit, and returns where those begin. A failure adds none.
    fn extend_chain(&mut self, pool: &mut SegmentPool, len: usize) -> Result<(u32, u16), PoolFull> {
        let free_in_last = |(last, at)| Some(self.links.get(last)?.segment.bytes() - usize::from(at));
        let mut free = self.end.and_then(free_in_last).unwrap_or(0);
        let mut segments = SmallVec::<[Segment; 8]>::new();
        while free < len
            && let Ok(segment) = pool.take_at_most(self.next_segment_size_class(len - free))
        {
            free += segment.bytes();
            segments.push(segment);
        }
        if free < len || self.links.reserve(pool, segments.len()).is_err() {
            segments.into_iter().for_each(|segment| pool.put(segment));
            return Err(PoolFull);
        }

        let mut start = self.end;
        let mut last = start.map(|(last, _)| last);
        for segment in segments {
            self.held += segment.bytes();
            let index = self.links.insert(Link { segment, next: 0, occupied: 0 });
            if let Some(previous) = last.replace(index).and_then(|previous| self.links.get_mut(previous)) {
                previous.next = index;
            }
            start.get_or_insert((index, 0));
        }
        start.ok_or(PoolFull)
    }

    /// Returns the size of the next segment, for a block that needs `missing` more bytes.
    fn next_segment_size_class(&self, missing: usize) -> SegmentClass {
        let bytes_max = missing.max(self.held / SEGMENT_SHARE);
        SegmentClass::ALL.into_iter().rfind(|class| class.bytes() <= bytes_max).unwrap_or(SegmentClass::Kib1)
    }

    /// Checks the store against its blocks, each with the bytes of its live records.
    #[cfg(test)]
    pub(super) fn check_invariants<'a>(&self, blocks: impl Iterator<Item = (&'a ClosedBlock, usize)>) {
        let mut by_link = vec![0; self.links.index_end() as usize];
        let (mut used, mut live) = (0, 0);
        for (block, block_live) in blocks {
            assert!(block_live == usize::from(block.live) && block.live <= block.used);
            for (index, _, range) in self.pieces(block, 0..block.occupied_bytes()) {
                by_link[index as usize] += range.len();
            }
            used += usize::from(block.used);
            live += block_live;
        }

        assert_eq!((by_link.iter().sum(), used, live), (self.occupied, self.used, self.live));
        for (index, link) in self.links.iter() {
            assert!(link.occupied > 0 && link.occupied as usize == by_link[index as usize]);
        }
        assert_eq!(self.links.iter().map(|(_, link)| link.segment.bytes()).sum::<usize>(), self.held);
        assert!(self.used <= RATIO_MAX * self.held);
    }
}

/// Replaces the contents of `out` with the `len` bytes that `compressed` encodes.
fn decompress(compressed: &[u8], len: usize, out: &mut Vec<u8>) {
    out.resize(len, 0);
    // Only the store writes these bytes. Going on after a failure would serve those of another session.
    let written = lz4_flex::block::decompress_into(compressed, out);
    assert!(written.is_ok_and(|written| written == len), "a compressed block is damaged in memory");
}

/// Steps through a range of one block. It does not borrow the links, so that the caller can change them.
struct ChainWalk {
    link: u32,
    /// The offset from the start of `link`. Before the first step, it can be in a later segment.
    at: usize,
    left: usize,
}

impl ChainWalk {
    fn new(block: &ClosedBlock, range: Range<usize>) -> Self {
        Self { link: block.link, at: usize::from(block.at) + range.start, left: range.len() }
    }

    /// Returns the next link's index, and the range in its segment.
    fn next(&mut self, links: &ChargedSlab<Link>) -> Option<(u32, Range<usize>)> {
        while self.left > 0 {
            let (index, link) = (self.link, links.get(self.link)?);
            let range = self.at..link.segment.bytes().min(self.at + self.left);
            let at = self.at.saturating_sub(link.segment.bytes());
            *self = Self { link: link.next, at, left: self.left - range.len() };
            if !range.is_empty() {
                return Some((index, range));
            }
        }
        None
    }
}
