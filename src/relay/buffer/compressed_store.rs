//! Storage for a session's compressed blocks, which lie end to end in a chain of segments from the pool.
//!
//! A block continues in the next segment where one ends, so no space is lost between blocks. Blocks are removed in any
//! order, and a segment is freed with the last block that uses it. Segments grow with the store from 1 to 64 KiB.
//!
//! A block occupies at least an eighth of its uncompressed size. Snapshots and replays handle that full size, so this
//! limits their work to eight times the memory budget.

use std::borrow::Cow;
use std::ops::Range;

use super::charged_slab::ChargedSlab;
use crate::base::segment_pool::{PoolFull, Segment, SegmentClass, SegmentPool};

/// The largest block, before compression.
pub(super) const BLOCK_BYTES_MAX: usize = SegmentClass::Kib16.bytes();
/// A block occupies at least its uncompressed size divided by this.
const RATIO_MAX: usize = 8;
/// Unused bytes that do not trigger compaction, in addition to half of the store.
const SLACK_BYTES: usize = 16 << 10;

/// A block of records, compressed with LZ4.
#[derive(Debug, Clone, Copy)]
pub(super) struct CompressedBlock {
    /// Distinguishes the block from all others that the session has had.
    pub(super) serial: u64,
    /// The link and the offset at which the block begins.
    link: u32,
    at: u16,
    compressed: u16,
    /// The uncompressed size.
    used: u16,
    /// The uncompressed size of the records that have not been removed.
    live: u16,
}

impl CompressedBlock {
    /// Returns whether compression has saved at least a quarter.
    pub(super) fn has_shrunk(&self) -> bool {
        usize::from(self.compressed) * 4 <= usize::from(self.used) * 3
    }

    fn occupied_bytes(&self) -> usize {
        usize::from(self.compressed).max(usize::from(self.used).div_ceil(RATIO_MAX))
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
pub(super) struct CompressedStore {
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

impl CompressedStore {
    pub(super) fn held_bytes(&self) -> usize {
        self.held + self.links.charged_bytes()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held == 0
    }

    /// Stores a compressed copy of the first `used` bytes of `source`, of which `live` belong to live records. `used`
    /// must be between 1 and [`BLOCK_BYTES_MAX`].
    pub(super) fn insert(
        &mut self,
        pool: &mut SegmentPool,
        source: &Segment,
        used: usize,
        live: usize,
    ) -> Result<CompressedBlock, PoolFull> {
        let bytes = lz4_flex::block::compress(&pool.bytes(source)[..used]);
        // LZ4 adds less than 1 % to `BLOCK_BYTES_MAX`, so the sizes fit in 16 bits.
        let (compressed, used, live) = (bytes.len() as u16, used as u16, live as u16);
        let mut block = CompressedBlock { serial: self.serial, link: 0, at: 0, compressed, used, live };
        (block.link, block.at) = self.extend_chain(pool, block.occupied_bytes())?;

        let mut rest = &bytes[..];
        let mut walk = ChainWalk::new(&block, block.occupied_bytes());
        while let Some((index, range)) = walk.next(&self.links)
            && let Some(link) = self.links.get_mut(index)
        {
            let piece;
            (piece, rest) = rest.split_at(rest.len().min(range.len()));
            pool.bytes_mut(&link.segment)[range.start..][..piece.len()].copy_from_slice(piece);
            link.occupied += range.len() as u32;
            self.end = (range.end < link.segment.bytes()).then_some((index, range.end as u16));
        }

        self.serial += 1;
        self.occupied += block.occupied_bytes();
        self.used += usize::from(used);
        self.live += usize::from(live);
        Ok(block)
    }

    /// Replaces the contents of `out` with the block's records.
    pub(super) fn decompress(&self, pool: &SegmentPool, block: &CompressedBlock, out: &mut Vec<u8>) {
        let len = usize::from(block.compressed);
        let mut input = Cow::Borrowed(&[][..]);
        let mut walk = ChainWalk::new(block, len);
        while let Some((index, range)) = walk.next(&self.links)
            && let Some(link) = self.links.get(index)
        {
            let piece = &pool.bytes(&link.segment)[range];
            if piece.len() == len {
                input = Cow::Borrowed(piece);
            } else {
                let joined = input.to_mut();
                joined.reserve_exact(len - joined.len());
                joined.extend_from_slice(piece);
            }
        }

        let used = usize::from(block.used);
        out.reserve_exact(used.saturating_sub(out.len()));
        out.resize(used, 0);
        // Only `insert` writes these bytes. Going on after a failure would serve those of another session.
        let written = lz4_flex::block::decompress_into(&input, out);
        assert!(written.is_ok_and(|written| written == used), "a compressed block is damaged in memory");
    }

    /// Removes a record of `bytes` from the block. Returns true if it was the last one, which frees the block.
    pub(super) fn remove_record(&mut self, pool: &mut SegmentPool, block: &mut CompressedBlock, bytes: usize) -> bool {
        block.live -= bytes as u16;
        self.live -= bytes;
        if block.live > 0 {
            return false;
        }

        self.occupied -= block.occupied_bytes();
        self.used -= usize::from(block.used);
        let mut walk = ChainWalk::new(block, block.occupied_bytes());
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

    /// Returns whether more than half of the records, or of the segments, is dead space.
    pub(super) fn needs_compaction(&self) -> bool {
        self.used > 2 * self.live + SLACK_BYTES || self.held > 2 * self.occupied + SLACK_BYTES
    }

    /// Returns whether the block is more than half dead, or keeps a closed segment that is.
    pub(super) fn is_sparse(&self, block: &CompressedBlock) -> bool {
        let mut walk = ChainWalk::new(block, block.occupied_bytes());
        let mut closed = std::iter::from_fn(|| walk.next(&self.links))
            .filter(|(index, _)| self.end.is_none_or(|(last, _)| last != *index))
            .filter_map(|(index, _)| self.links.get(index));
        block.live < block.used / 2 || closed.any(|link| (link.occupied as usize) < link.segment.bytes() / 2)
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
        let mut segments = Vec::new();
        while free < len
            && let Ok(segment) = pool.take_at_most(self.next_segment_size_class())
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

    /// Returns the size of the next segment: 1 KiB, or the largest that is at most a sixteenth of the store.
    fn next_segment_size_class(&self) -> SegmentClass {
        SegmentClass::ALL.into_iter().rfind(|class| class.bytes() * 16 <= self.held).unwrap_or(SegmentClass::Kib1)
    }

    /// Checks the store against its blocks, each with the bytes of its live records.
    #[cfg(test)]
    pub(super) fn check_invariants<'a>(&self, blocks: impl Iterator<Item = (&'a CompressedBlock, usize)>) {
        let mut by_link = vec![0; self.links.index_end() as usize];
        let (mut used, mut live) = (0, 0);
        for (block, block_live) in blocks {
            assert!(0 < block_live && block_live == usize::from(block.live) && block.live <= block.used);
            let mut walk = ChainWalk::new(block, block.occupied_bytes());
            while let Some((index, range)) = walk.next(&self.links) {
                by_link[index as usize] += range.len();
            }
            used += usize::from(block.used);
            live += block_live;
        }
        assert_eq!((by_link.iter().sum(), used, live), (self.occupied, self.used, self.live));
        assert!(
            self.links
                .iter()
                .all(|(index, link)| link.occupied > 0 && link.occupied as usize == by_link[index as usize])
        );
        assert_eq!(self.links.iter().map(|(_, link)| link.segment.bytes()).sum::<usize>(), self.held);
        assert!(self.live <= RATIO_MAX * self.held);
    }
}

/// Steps through the segments of one block. It does not borrow the links, so that the caller can change them.
struct ChainWalk {
    link: u32,
    at: usize,
    left: usize,
}

impl ChainWalk {
    fn new(block: &CompressedBlock, len: usize) -> Self {
        Self { link: block.link, at: usize::from(block.at), left: len }
    }

    /// Returns the next link's index, and the block's range in its segment.
    fn next(&mut self, links: &ChargedSlab<Link>) -> Option<(u32, Range<usize>)> {
        if self.left == 0 {
            return None;
        }
        let link = links.get(self.link)?;
        let range = self.at..link.segment.bytes().min(self.at + self.left);
        let index = self.link;
        *self = Self { link: link.next, at: 0, left: self.left - range.len() };
        Some((index, range))
    }
}
