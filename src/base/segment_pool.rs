//! The memory pool of the replay buffers, which allocates segments of 1, 4, 16 and 64 KiB.
//!
//! A [`PoolBudget`] sets a fixed capacity for all cores. Each core has a single-threaded [`SegmentPool`], which charges
//! whole 64 KiB chunks to the budget and divides them into segments of mixed sizes. A chunk is released with its last
//! segment, so no capacity is stranded in one size class or on one core. Index memory is charged to the same budget.
//!
//! A [`Segment`] is a handle that cannot be copied or forged. Its bytes are accessed through its pool. On [`PoolFull`],
//! the caller decides what to evict.
//!
//! Invariants:
//! - `used_bytes` is the sum of all pools' `held_bytes`. No charge takes it above `capacity_bytes` plus the overdraft.
//! - `held_bytes = chunks in use × 64 KiB + charged`.
//! - A chunk is in `partial[c]` exactly when `c` is the largest class that still fits. An entirely free chunk is not in
//!   use.
//!
//! Each core also caches up to [`CHUNKS_CACHED_MAX`] free chunks, to avoid allocations. They are not charged to the
//! budget, so they never cause a failure on another core.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes that a pool takes from its budget at a time; also the largest segment.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// The bytes per bit of a chunk's mask; also the smallest segment.
const UNIT_BYTES: usize = 1 << 10;
/// The maximum number of free chunks that a core caches: 1 MiB.
pub(crate) const CHUNKS_CACHED_MAX: usize = 16;
/// A pool is fragmented if the free space inside its chunks exceeds one chunk plus its memory divided by this.
const FRAGMENTED_SHARE: usize = 16;

const _: () = assert!(CHUNK_BYTES / UNIT_BYTES == u64::BITS as usize);

/// The allocation would exceed the memory budget. Nothing was allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolFull;

impl fmt::Display for PoolFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the replay buffers have reached their memory limit")
    }
}

impl std::error::Error for PoolFull {}

/// The memory limit that several pools share.
#[derive(Debug)]
pub struct PoolBudget {
    capacity_bytes: usize,
    /// The bytes by which the pools may exceed the capacity for now.
    overdraft_bytes: AtomicUsize,
    /// Relaxed ordering suffices, because the count publishes no other memory.
    used_bytes: AtomicUsize,
}

impl PoolBudget {
    /// Creates a budget with a fixed capacity.
    #[must_use]
    pub fn new(capacity_bytes: usize) -> Arc<Self> {
        Arc::new(Self { capacity_bytes, overdraft_bytes: AtomicUsize::new(0), used_bytes: AtomicUsize::new(0) })
    }

    /// Returns the limit in bytes.
    #[must_use]
    pub(crate) fn capacity_bytes(&self) -> usize {
        self.capacity_bytes
    }

    /// Returns the bytes that all pools hold.
    #[must_use]
    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes still available.
    #[must_use]
    pub(crate) fn free_bytes(&self) -> usize {
        self.capacity_bytes.saturating_sub(self.used_bytes())
    }

    /// Lets the pools exceed the capacity by `bytes`.
    pub(crate) fn set_overdraft(&self, bytes: usize) {
        self.overdraft_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Lowers the overdraft by up to `bytes`.
    pub(crate) fn repay_overdraft(&self, bytes: usize) {
        let lower = |overdraft: usize| (overdraft > 0).then(|| overdraft.saturating_sub(bytes));
        let _usually_none = self.overdraft_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, lower);
    }

    fn charge(&self, bytes: usize) -> Result<(), PoolFull> {
        let bytes_max = self.capacity_bytes.saturating_add(self.overdraft_bytes.load(Ordering::Relaxed));
        let within = |used: usize| used.checked_add(bytes).filter(|&sum| sum <= bytes_max);
        self.used_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, within).map(drop).map_err(|_| PoolFull)
    }

    fn release(&self, bytes: usize) {
        let before = self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(before >= bytes, "more bytes were released than were charged");
    }
}

/// The sizes of segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum SegmentClass {
    /// 1 KiB
    Kib1,
    /// 4 KiB
    Kib4,
    /// 16 KiB
    Kib16,
    /// 64 KiB: a whole chunk
    Kib64,
}

impl SegmentClass {
    /// All classes, smallest first.
    pub const ALL: [Self; 4] = [Self::Kib1, Self::Kib4, Self::Kib16, Self::Kib64];

    /// Returns the size of a segment of this class.
    #[must_use]
    pub const fn bytes(self) -> usize {
        self.unit_count() as usize * UNIT_BYTES
    }

    /// Returns the smallest class that holds `bytes`, if any does.
    #[must_use]
    pub(crate) fn smallest_for(bytes: usize) -> Option<Self> {
        Self::ALL.into_iter().find(|class| class.bytes() >= bytes)
    }

    /// Returns the next smaller class.
    #[must_use]
    pub(crate) const fn smaller(self) -> Option<Self> {
        match self {
            Self::Kib1 => None,
            Self::Kib4 => Some(Self::Kib1),
            Self::Kib16 => Some(Self::Kib4),
            Self::Kib64 => Some(Self::Kib16),
        }
    }

    const fn unit_count(self) -> u32 {
        1 << (2 * self as u32)
    }

    /// Returns the mask of a segment of this class at unit 0.
    const fn unit_mask(self) -> u64 {
        u64::MAX >> (u64::BITS - self.unit_count())
    }

    /// Returns the first aligned unit at which a segment of this class fits into the `free` units.
    fn first_fitting_unit(self, free: u64) -> Option<u8> {
        let starts = match self {
            Self::Kib1 => free,
            Self::Kib4 => aligned_free_4_unit_mask(free),
            Self::Kib16 => aligned_free_16_unit_mask(free),
            Self::Kib64 => u64::from(free == u64::MAX),
        };
        // The value is below 64, so the cast is lossless.
        (starts != 0).then(|| starts.trailing_zeros() as u8)
    }

    /// Returns the largest class that fits into the `free` units.
    fn largest_fitting(free: u64) -> Option<Self> {
        Self::ALL.into_iter().rev().find(|class| class.first_fitting_unit(free).is_some())
    }
}

/// Returns a bit at the start of each aligned run of 4 free units.
fn aligned_free_4_unit_mask(free: u64) -> u64 {
    free & free >> 1 & free >> 2 & free >> 3 & 0x1111_1111_1111_1111
}

/// Returns a bit at the start of each aligned run of 16 free units.
fn aligned_free_16_unit_mask(free: u64) -> u64 {
    let fours = aligned_free_4_unit_mask(free);
    fours & fours >> 4 & fours >> 8 & fours >> 12 & 0x0001_0001_0001_0001
}

/// A handle to allocated pool memory. Dropping it without [`SegmentPool::put`] leaks that memory.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "return the segment with SegmentPool::put, or the pool can never reuse its memory"]
pub struct Segment {
    chunk: u32,
    unit: u8,
    class: SegmentClass,
}

impl Segment {
    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.class.bytes()
    }

    fn unit_mask(&self) -> u64 {
        self.class.unit_mask() << self.unit
    }

    fn range_in_chunk(&self) -> Range<usize> {
        let start = usize::from(self.unit) * UNIT_BYTES;
        start..start + self.bytes()
    }
}

/// One core's segment allocator.
#[derive(Debug)]
pub struct SegmentPool {
    budget: Arc<PoolBudget>,
    chunks: Vec<Chunk>,
    /// Unused indices of `chunks`.
    vacant: Vec<u32>,
    cached: Vec<Box<[u8]>>,
    /// Partly used chunks, by the largest class that fits. The lowest index is used first, so that the others can
    /// empty.
    partial: [BTreeSet<u32>; 3],
    held_bytes: usize,
    /// The bytes of the allocated segments.
    segment_bytes: usize,
}

#[derive(Debug)]
struct Chunk {
    /// Empty exactly while the index is vacant.
    bytes: Box<[u8]>,
    /// One bit per unit, set while it is free.
    free: u64,
}

impl SegmentPool {
    /// Creates an empty pool.
    #[must_use]
    pub fn new(budget: Arc<PoolBudget>) -> Self {
        Self {
            budget,
            chunks: Vec::new(),
            vacant: Vec::new(),
            cached: Vec::new(),
            partial: Default::default(),
            held_bytes: 0,
            segment_bytes: 0,
        }
    }

    /// Returns the pool's budget.
    #[must_use]
    pub(crate) fn budget(&self) -> &Arc<PoolBudget> {
        &self.budget
    }

    /// Returns this pool's share of the budget: its chunks in use and its charges.
    #[must_use]
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Allocates a segment, without clearing its bytes.
    pub fn take(&mut self, class: SegmentClass) -> Result<Segment, PoolFull> {
        // Best fit keeps long runs of free units for large segments.
        let tightest = self.partial.iter().skip(class as usize).find_map(|chunks| chunks.first().copied());
        let chunk = match tightest {
            Some(chunk) => chunk,
            None => self.allocate_chunk()?,
        };
        self.take_from_chunk(chunk, class)
    }

    fn take_from_chunk(&mut self, chunk: u32, class: SegmentClass) -> Result<Segment, PoolFull> {
        let unit = class.first_fitting_unit(self.free_unit_mask(chunk)).ok_or(PoolFull)?;
        let segment = Segment { chunk, unit, class };
        self.set_free_unit_mask(chunk, self.free_unit_mask(chunk) & !segment.unit_mask());
        self.segment_bytes += segment.bytes();
        Ok(segment)
    }

    /// Allocates a segment of `class`, or the largest smaller one that is available.
    pub(crate) fn take_at_most(&mut self, mut class: SegmentClass) -> Result<Segment, PoolFull> {
        loop {
            match (self.take(class), class.smaller()) {
                (Err(PoolFull), Some(smaller)) => class = smaller,
                (taken, _) => return taken,
            }
        }
    }

    /// Frees a segment.
    pub fn put(&mut self, segment: Segment) {
        let free = self.free_unit_mask(segment.chunk);
        debug_assert_eq!(free & segment.unit_mask(), 0, "a segment was freed twice");
        self.set_free_unit_mask(segment.chunk, free | segment.unit_mask());
        self.segment_bytes -= segment.bytes();
    }

    /// Returns whether much of the pool's memory is free space inside chunks. Only this pool's segments can use that
    /// space, and neither a charge nor another core can.
    pub(crate) fn is_fragmented(&self) -> bool {
        let chunk_bytes = (self.chunks.len() - self.vacant.len()) * CHUNK_BYTES;
        chunk_bytes - self.segment_bytes > CHUNK_BYTES + self.held_bytes / FRAGMENTED_SHARE
    }

    /// Moves a segment and its bytes to the lowest chunk that has space, so that the highest chunks become free.
    pub(crate) fn pack(&mut self, segment: &mut Segment) {
        // The segments would fill this many chunks, so none of those has to become free.
        if (segment.chunk as usize) < self.segment_bytes / CHUNK_BYTES {
            return;
        }

        let with_space = self.partial.iter().skip(segment.class as usize).filter_map(BTreeSet::first);
        if let Some(&lowest) = with_space.min()
            && lowest < segment.chunk
            && let Ok(moved) = self.take_from_chunk(lowest, segment.class)
        {
            let (lower, higher) = self.chunks.split_at_mut(segment.chunk as usize);
            lower[lowest as usize].bytes[moved.range_in_chunk()]
                .copy_from_slice(&higher[0].bytes[segment.range_in_chunk()]);
            self.put(std::mem::replace(segment, moved));
        }
    }

    /// Charges other memory, such as an index, to the budget.
    pub(crate) fn charge(&mut self, bytes: usize) -> Result<(), PoolFull> {
        self.budget.charge(bytes)?;
        self.held_bytes += bytes;
        Ok(())
    }

    /// Reverses a [charge](Self::charge).
    pub fn release(&mut self, bytes: usize) {
        debug_assert!(self.held_bytes >= bytes, "more bytes were released than were charged");
        self.held_bytes -= bytes;
        self.budget.release(bytes);
    }

    /// Returns the bytes of one of this pool's segments.
    #[must_use]
    pub fn bytes(&self, segment: &Segment) -> &[u8] {
        &self.chunks[segment.chunk as usize].bytes[segment.range_in_chunk()]
    }

    /// Returns the bytes of one of this pool's segments, for writing.
    pub(crate) fn bytes_mut(&mut self, segment: &Segment) -> &mut [u8] {
        &mut self.chunks[segment.chunk as usize].bytes[segment.range_in_chunk()]
    }

    fn free_unit_mask(&self, chunk: u32) -> u64 {
        self.chunks[chunk as usize].free
    }

    /// Sets a chunk's free units and updates `partial`. Releases the chunk if all units are free.
    fn set_free_unit_mask(&mut self, chunk: u32, free: u64) {
        let before = SegmentClass::largest_fitting(std::mem::replace(&mut self.chunks[chunk as usize].free, free));
        let after = SegmentClass::largest_fitting(free);
        if before != after {
            // A whole chunk (`Kib64`) is in no list: it is either just opened or about to be closed.
            if let Some(chunks) = before.and_then(|class| self.partial.get_mut(class as usize)) {
                chunks.remove(&chunk);
            }
            match after.map(|class| self.partial.get_mut(class as usize)) {
                Some(Some(chunks)) => drop(chunks.insert(chunk)),
                Some(None) => self.release_chunk(chunk),
                None => {}
            }
        }
    }

    fn allocate_chunk(&mut self) -> Result<u32, PoolFull> {
        let fresh = u32::try_from(self.chunks.len()).map_err(|_| PoolFull)?;
        self.charge(CHUNK_BYTES)?;
        let bytes = self.cached.pop().unwrap_or_else(|| vec![0; CHUNK_BYTES].into_boxed_slice());
        let chunk = Chunk { bytes, free: u64::MAX };
        if let Some(index) = self.vacant.pop() {
            self.chunks[index as usize] = chunk;
            return Ok(index);
        }
        self.chunks.push(chunk);
        Ok(fresh)
    }

    fn release_chunk(&mut self, chunk: u32) {
        let bytes = std::mem::take(&mut self.chunks[chunk as usize].bytes);
        if self.cached.len() < CHUNKS_CACHED_MAX {
            self.cached.push(bytes);
        }
        self.vacant.push(chunk);
        self.release(CHUNK_BYTES);
    }

    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        assert!(self.budget.used_bytes() <= self.budget.capacity_bytes());
        assert!(self.held_bytes <= self.budget.used_bytes());
        assert!(self.cached.len() <= CHUNKS_CACHED_MAX);
        let in_use = self.chunks.iter().filter(|chunk| !chunk.bytes.is_empty()).count();
        assert_eq!(in_use + self.vacant.len(), self.chunks.len());
        assert!(in_use * CHUNK_BYTES <= self.held_bytes);
        let used_units: usize = self.chunks.iter().map(|chunk| chunk.free.count_zeros() as usize).sum();
        assert_eq!(used_units * UNIT_BYTES, self.segment_bytes);
        for (index, chunk) in self.chunks.iter().enumerate() {
            assert_eq!(chunk.bytes.is_empty(), self.vacant.contains(&(index as u32)));
            assert_eq!(chunk.bytes.is_empty(), chunk.free == u64::MAX);
            for (class, listed) in SegmentClass::ALL.into_iter().zip(&self.partial) {
                let largest = SegmentClass::largest_fitting(chunk.free) == Some(class);
                assert_eq!(largest, listed.contains(&(index as u32)));
            }
        }
    }
}

impl Drop for SegmentPool {
    fn drop(&mut self) {
        self.budget.release(self.held_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn smallest_class_that_holds_the_size_is_chosen() {
        assert_eq!(SegmentClass::smallest_for(0), Some(SegmentClass::Kib1));
        assert_eq!(SegmentClass::smallest_for(1024), Some(SegmentClass::Kib1));
        assert_eq!(SegmentClass::smallest_for(1025), Some(SegmentClass::Kib4));
        assert_eq!(SegmentClass::smallest_for(65_536), Some(SegmentClass::Kib64));
        assert_eq!(SegmentClass::smallest_for(65_537), None);
    }

    #[test]
    fn chunk_serves_mixed_classes_and_is_released_when_empty() {
        let budget = PoolBudget::new(CHUNK_BYTES);
        let mut pool = SegmentPool::new(budget.clone());
        let mut allocated: Vec<_> = [SegmentClass::Kib1, SegmentClass::Kib16, SegmentClass::Kib4, SegmentClass::Kib16]
            .map(|class| pool.take(class).unwrap())
            .into();
        assert_eq!(budget.used_bytes(), CHUNK_BYTES);
        assert_eq!(pool.take(SegmentClass::Kib64), Err(PoolFull));
        // The rest of a partly used 16 KiB range is still available.
        allocated.push(pool.take(SegmentClass::Kib4).unwrap());
        pool.check_invariants();
        allocated.into_iter().for_each(|segment| pool.put(segment));
        pool.check_invariants();
        assert_eq!(budget.used_bytes(), 0);
        let whole = pool.take(SegmentClass::Kib64).unwrap();
        pool.put(whole);
    }

    #[test]
    fn packing_frees_the_chunks_of_scattered_segments_and_keeps_their_bytes() {
        let mut pool = SegmentPool::new(PoolBudget::new(usize::MAX));
        let mut all: Vec<_> = (0..1000).map(|at| pool.take(SegmentClass::ALL[at % 3]).unwrap()).collect();
        // In this order, a segment is packed before the lower ones have moved.
        all.reverse();
        let mut kept = Vec::new();
        for (at, segment) in all.into_iter().enumerate() {
            if at % 7 == 0 {
                pool.bytes_mut(&segment).fill(kept.len() as u8);
                kept.push(segment);
            } else {
                pool.put(segment);
            }
        }
        assert!(pool.is_fragmented() && pool.held_bytes() > 4 * pool.segment_bytes);

        kept.iter_mut().for_each(|segment| pool.pack(segment));
        pool.check_invariants();
        assert!(pool.held_bytes() < pool.segment_bytes * 5 / 4, "{} bytes are held", pool.held_bytes());
        for (at, segment) in kept.iter().enumerate() {
            assert!(pool.bytes(segment).iter().all(|byte| *byte == at as u8));
        }
    }

    #[test]
    fn cached_chunks_do_not_count_against_other_cores() {
        let budget = PoolBudget::new(CHUNKS_CACHED_MAX * CHUNK_BYTES);
        let mut first = SegmentPool::new(budget.clone());
        let mut second = SegmentPool::new(budget.clone());
        let allocated: Vec<_> = (0..CHUNKS_CACHED_MAX).map(|_| first.take(SegmentClass::Kib64).unwrap()).collect();
        assert_eq!(second.take(SegmentClass::Kib1), Err(PoolFull));
        allocated.into_iter().for_each(|segment| first.put(segment));
        for _ in 0..CHUNKS_CACHED_MAX {
            drop(second.take(SegmentClass::Kib64).unwrap());
        }
        assert_eq!(first.charge(1), Err(PoolFull));
        drop(second);
        assert_eq!(budget.used_bytes(), 0);
    }

    proptest! {
        /// Segments never overlap, the budget is never exceeded, and all memory is released.
        #[test]
        fn segments_never_overlap_or_exceed_the_budget(steps in prop::collection::vec((0usize..6, any::<prop::sample::Index>()), 1..300)) {
            let budget = PoolBudget::new(3 * CHUNK_BYTES + 5000);
            let mut pool = SegmentPool::new(budget.clone());
            let mut allocated: Vec<(Segment, u8)> = Vec::new();
            let mut charged = 0;

            for (number, (step, pick)) in steps.into_iter().enumerate() {
                match SegmentClass::ALL.get(step) {
                    Some(&class) => if let Ok(segment) = pool.take(class) {
                        let fill = number as u8;
                        pool.bytes_mut(&segment).fill(fill);
                        allocated.push((segment, fill));
                    },
                    None if step == 4 && !allocated.is_empty() => {
                        let (segment, fill) = allocated.swap_remove(pick.index(allocated.len()));
                        prop_assert!(pool.bytes(&segment).iter().all(|&byte| byte == fill));
                        pool.put(segment);
                    }
                    None => if pool.charge(1000).is_ok() { charged += 1000; },
                }

                pool.check_invariants();
                let sum: usize = allocated.iter().map(|(segment, _)| segment.bytes()).sum();
                prop_assert!(sum + charged <= pool.held_bytes());
            }

            for (segment, fill) in allocated.drain(..) {
                prop_assert!(pool.bytes(&segment).iter().all(|&byte| byte == fill));
                pool.put(segment);
            }
            prop_assert_eq!(pool.held_bytes(), charged);
            pool.release(charged);
            prop_assert_eq!(budget.used_bytes(), 0);
        }
    }
}
