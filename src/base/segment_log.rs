//! A FIFO queue of byte records with random access, stored in segments from a [`SegmentPool`].
//!
//! Records are packed across segment boundaries, so they can have any length and leave no gaps. Segments grow with the
//! log from 1 to 64 KiB, which keeps a short log small. A segment is returned with the last record that uses it. Each
//! record has a *note*: metadata that the caller chooses.
//!
//! Invariants:
//! - A position counts all bytes ever appended. Segments are contiguous in positions, and so are records.
//! - The indexes of records and segments are charged to the pool before they grow.
//! - An empty log holds no memory.
//!
//! Dropping a log without [`SegmentLog::clear`] leaks its segments.

use std::collections::VecDeque;
use std::ops::Range;

use super::segment_pool::{PoolFull, Segment, SegmentClass, SegmentPool};

/// An index shrinks when its capacity exceeds this multiple of its length.
const SLACK: usize = 4;

/// Records, oldest first, each with a note.
#[derive(Debug)]
pub(crate) struct SegmentLog<M> {
    records: PoolChargedQueue<LogRecord<M>>,
    pieces: PoolChargedQueue<LogPiece>,
    /// The position after the newest record.
    end: u64,
}

#[derive(Debug)]
struct LogRecord<M> {
    start: u64,
    note: M,
}

/// Records that are laid out once and then appended to many logs.
#[derive(Debug)]
pub(crate) struct PackedRecords<M> {
    records: Vec<LogRecord<M>>,
    bytes: Vec<u8>,
}

impl<M> PackedRecords<M> {
    pub(crate) fn new<'a>(records: impl Iterator<Item = (M, &'a [u8])>) -> Self {
        let mut packed = Self { records: Vec::new(), bytes: Vec::new() };
        for (note, bytes) in records {
            packed.records.push(LogRecord { start: packed.bytes.len() as u64, note });
            packed.bytes.extend_from_slice(bytes);
        }
        packed
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }
}

#[derive(Debug)]
struct LogPiece {
    start: u64,
    segment: Segment,
}

impl LogPiece {
    fn end_position(&self) -> u64 {
        self.start + self.segment.bytes() as u64
    }
}

/// A queue whose memory is charged to the pool.
#[derive(Debug)]
struct PoolChargedQueue<T> {
    items: VecDeque<T>,
    /// The capacity that has been charged, in items.
    capacity: usize,
}

impl<T> Default for PoolChargedQueue<T> {
    fn default() -> Self {
        Self { items: VecDeque::new(), capacity: 0 }
    }
}

impl<T> PoolChargedQueue<T> {
    fn capacity_bytes(&self) -> usize {
        self.capacity * size_of::<T>()
    }

    fn reserve(&mut self, pool: &mut SegmentPool, count: usize) -> Result<(), PoolFull> {
        while self.items.len() + count > self.capacity {
            let more = self.capacity / 2 + 1;
            pool.charge(more * size_of::<T>())?;
            self.capacity += more;
            self.items.reserve_exact(self.capacity - self.items.len());
        }
        Ok(())
    }

    /// Frees capacity if the queue is mostly empty.
    fn shrink(&mut self, pool: &mut SegmentPool) {
        if self.capacity > SLACK * self.items.len() {
            let capacity = 2 * self.items.len();
            self.items.shrink_to(capacity);
            pool.release((self.capacity - capacity) * size_of::<T>());
            self.capacity = capacity;
        }
    }
}

impl<M> Default for SegmentLog<M> {
    fn default() -> Self {
        Self { records: PoolChargedQueue::default(), pieces: PoolChargedQueue::default(), end: 0 }
    }
}

impl<M: Copy> SegmentLog<M> {
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.records.items.len()
    }

    /// Returns the pool memory held: whole segments and the indexes.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes_before_position(self.last_segment_end_position())
            + self.records.capacity_bytes()
            + self.pieces.capacity_bytes()
    }

    /// Appends the concatenation of `parts` as one record.
    ///
    /// # Errors
    /// [`PoolFull`] if the pool is full. The records are then unchanged.
    pub(crate) fn push(&mut self, pool: &mut SegmentPool, note: M, parts: &[&[u8]]) -> Result<(), PoolFull> {
        self.reserve(pool, 1, parts.iter().map(|part| part.len()).sum())?;
        self.records.items.push_back(LogRecord { start: self.end, note });
        parts.iter().for_each(|part| self.copy_into_reserved_segments(pool, part));
        Ok(())
    }

    /// Appends all of `records` with one copy per segment, or none of them if the pool is full.
    pub(crate) fn extend(&mut self, pool: &mut SegmentPool, records: &PackedRecords<M>) -> Result<(), PoolFull> {
        self.reserve(pool, records.len(), records.bytes.len())?;
        let placed = |record: &LogRecord<M>| LogRecord { start: self.end + record.start, note: record.note };
        self.records.items.extend(records.records.iter().map(placed));
        self.copy_into_reserved_segments(pool, &records.bytes);
        Ok(())
    }

    /// Copies bytes to the end of the log, into reserved segments.
    #[inline]
    fn copy_into_reserved_segments(&mut self, pool: &mut SegmentPool, mut bytes: &[u8]) {
        let end = self.end + bytes.len() as u64;
        for (segment, range) in self.segment_ranges(self.end..end) {
            let (piece, rest) = bytes.split_at(range.len());
            pool.bytes_mut(segment)[range].copy_from_slice(piece);
            bytes = rest;
        }
        self.end = end;
    }

    /// Removes the oldest record and returns its note.
    pub(crate) fn pop(&mut self, pool: &mut SegmentPool) -> Option<M> {
        let record = self.records.items.pop_front()?;
        self.release_unused(pool);
        Some(record.note)
    }

    /// Removes the `count` oldest records, or all if there are fewer.
    pub(crate) fn discard_oldest(&mut self, pool: &mut SegmentPool, count: usize) {
        self.records.items.drain(..count.min(self.len()));
        self.release_unused(pool);
    }

    /// Returns the segments before the oldest record to the pool.
    #[inline]
    fn release_unused(&mut self, pool: &mut SegmentPool) {
        let start = self.records.items.front().map(|oldest| oldest.start);
        while let Some(piece) =
            self.pieces.items.pop_front_if(|piece| start.is_none_or(|start| piece.end_position() <= start))
        {
            pool.put(piece.segment);
        }
        self.shrink_indexes(pool);
    }

    pub(crate) fn clear(&mut self, pool: &mut SegmentPool) {
        self.records.items.clear();
        self.pieces.items.drain(..).for_each(|piece| pool.put(piece.segment));
        self.shrink_indexes(pool);
    }

    /// Returns a record's note. Index 0 is the oldest.
    #[must_use]
    pub(crate) fn record_metadata(&self, index: usize) -> Option<M> {
        self.records.items.get(index).map(|record| record.note)
    }

    #[must_use]
    pub(crate) fn record_len(&self, index: usize) -> Option<usize> {
        self.record_range(index).map(|range| (range.end - range.start) as usize)
    }

    /// Appends a record to `out` and returns its note. Index 0 is the oldest.
    pub(crate) fn read(&self, pool: &SegmentPool, index: usize, out: &mut Vec<u8>) -> Option<M> {
        out.reserve(self.record_len(index)?);
        for (segment, range) in self.segment_ranges(self.record_range(index)?) {
            out.extend_from_slice(&pool.bytes(segment)[range]);
        }
        self.record_metadata(index)
    }

    /// Returns the positions of a record.
    fn record_range(&self, index: usize) -> Option<Range<u64>> {
        let start = self.records.items.get(index)?.start;
        Some(start..self.records.items.get(index + 1).map_or(self.end, |next| next.start))
    }

    /// Maps a range of positions to ranges of segments.
    fn segment_ranges(&self, Range { start, end }: Range<u64>) -> impl Iterator<Item = (&Segment, Range<usize>)> {
        let after = self.pieces.items.partition_point(|piece| piece.start <= start);
        let pieces = self.pieces.items.range(after.saturating_sub(1)..);
        pieces.take_while(move |piece| piece.start < end).map(move |piece| {
            // The offsets are within a segment, so the casts are lossless.
            let from = start.saturating_sub(piece.start) as usize;
            (&piece.segment, from..(end.min(piece.end_position()) - piece.start) as usize)
        })
    }

    /// Returns the bytes from the start of the oldest segment to `position`.
    fn bytes_before_position(&self, position: u64) -> usize {
        self.pieces.items.front().map_or(0, |oldest| (position - oldest.start) as usize)
    }

    /// Returns the position at which the last segment ends.
    fn last_segment_end_position(&self) -> u64 {
        self.pieces.items.back().map_or(self.end, LogPiece::end_position)
    }

    /// Reserves memory for `records` more records of `len` bytes in total. On failure, frees the new segments.
    #[inline]
    fn reserve(&mut self, pool: &mut SegmentPool, records: usize, len: usize) -> Result<(), PoolFull> {
        let before = self.pieces.items.len();
        self.records.reserve(pool, records).and_then(|()| self.add_segments(pool, len)).inspect_err(|_| {
            self.pieces.items.drain(before..).for_each(|piece| pool.put(piece.segment));
            self.shrink_indexes(pool);
        })
    }

    /// Adds segments until `len` more bytes fit.
    #[inline]
    fn add_segments(&mut self, pool: &mut SegmentPool, len: usize) -> Result<(), PoolFull> {
        let end = self.end + len as u64;
        let class = segment_class_for_log(self.bytes_before_position(self.end) + len);
        while self.last_segment_end_position() < end {
            self.pieces.reserve(pool, 1)?;
            let segment = pool.take_at_most(class)?;
            self.pieces.items.push_back(LogPiece { start: self.last_segment_end_position(), segment });
        }
        Ok(())
    }

    fn shrink_indexes(&mut self, pool: &mut SegmentPool) {
        self.records.shrink(pool);
        self.pieces.shrink(pool);
    }
}

/// Returns the segment size for a log of `bytes`. It wastes at most a quarter of them, or 1 KiB.
fn segment_class_for_log(bytes: usize) -> SegmentClass {
    SegmentClass::ALL.into_iter().find(|class| bytes < 16 * class.bytes()).unwrap_or(SegmentClass::Kib64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::segment_pool::{CHUNK_BYTES, PoolBudget};
    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Push(Vec<usize>),
        Extend(Vec<usize>),
        Pop(usize),
        Discard(usize),
        Clear,
    }

    fn arbitrary_steps() -> impl Strategy<Value = Vec<Step>> {
        let len = prop_oneof![8 => 0usize..2000, 1 => 0usize..100_000, 1 => Just(1024), 1 => Just(0)];
        let step = prop_oneof![
            3 => prop::collection::vec(len.clone(), 0..12).prop_map(Step::Extend),
            3 => (0usize..12).prop_map(Step::Discard),
            20 => prop::collection::vec(len, 0..4).prop_map(Step::Push),
            8 => (1usize..4).prop_map(Step::Pop),
            1 => (0usize..100).prop_map(Step::Pop),
            1 => Just(Step::Clear),
        ];
        prop::collection::vec(step, 1..200)
    }

    /// Returns bytes that depend on `seed` and on their offset.
    fn test_bytes(seed: usize, len: usize) -> Vec<u8> {
        (0..len).map(|at| (at * 7 + at / 251 + seed) as u8).collect()
    }

    fn assert_matches_model(log: &SegmentLog<usize>, pool: &SegmentPool, expected: &VecDeque<(usize, Vec<u8>)>) {
        assert_eq!(log.len(), expected.len());
        let mut out = Vec::new();
        for (index, (note, record)) in expected.iter().enumerate() {
            out.truncate(1);
            assert_eq!(log.read(pool, index, &mut out), Some(*note));
            assert!(out.ends_with(record) && out.len() - record.len() <= 1, "record {index}");
            assert_eq!((log.record_metadata(index), log.record_len(index)), (Some(*note), Some(record.len())));
        }
        let after = expected.len();
        assert_eq!(
            (log.record_metadata(after), log.record_len(after), log.read(pool, after, &mut out)),
            (None, None, None)
        );
    }

    #[test]
    fn a_small_log_uses_little_memory() {
        let mut pool = SegmentPool::new(PoolBudget::new(2 * CHUNK_BYTES));
        let mut log = SegmentLog::default();
        log.push(&mut pool, 1u32, &[&[1; 700], &[2; 100]]).unwrap();
        log.push(&mut pool, 2, &[&[3; 300]]).unwrap();
        assert_eq!(log.bytes(), 2048 + 2 * 16 + 2 * 16);
        log.clear(&mut pool);
        assert_eq!((log.bytes(), pool.held_bytes()), (0, 0));
    }

    #[test]
    fn segments_grow_with_the_log_and_waste_little() {
        let mut pool = SegmentPool::new(PoolBudget::new(64 << 20));
        let mut log = SegmentLog::default();

        let mut live = 0;
        while live < 4 << 20 {
            log.push(&mut pool, (), &[&[0; 300]]).unwrap();
            live += 300;
            let index = log.records.capacity_bytes() + log.pieces.capacity_bytes();
            assert!(
                log.bytes() - index < live + (live / 4).max(1024),
                "{live} bytes use {} bytes of memory",
                log.bytes()
            );
        }
        assert!(log.pieces.items.len() < 110, "{}", log.pieces.items.len());

        // With one pop per push, the log does not grow.
        let held = log.bytes();
        for _ in 0..50_000 {
            log.push(&mut pool, (), &[&[0; 300]]).unwrap();
            log.pop(&mut pool).unwrap();
        }
        assert!(log.bytes() <= held + 2 * CHUNK_BYTES);

        while log.len() > 1 {
            log.pop(&mut pool).unwrap();
        }
        assert!(log.bytes() <= CHUNK_BYTES + 64, "the index should shrink too: {}", log.bytes());
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn records_round_trip_and_all_memory_is_released(steps in arbitrary_steps()) {
            let budget = PoolBudget::new(8 * CHUNK_BYTES);
            let mut pool = SegmentPool::new(budget.clone());
            let mut log = SegmentLog::default();
            let mut expected = VecDeque::new();

            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Push(lens) => {
                        let parts: Vec<Vec<u8>> = lens.iter().map(|len| test_bytes(number, *len)).collect();
                        let slices: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
                        match log.push(&mut pool, number, &slices) {
                            Ok(()) => expected.push_back((number, parts.concat())),
                            // Fragmentation alone must not cause a failure: the log must nearly fill the budget.
                            Err(PoolFull) => {
                                let live: usize = expected.iter().map(|(_, record)| record.len()).sum();
                                let wanted = live + lens.iter().sum::<usize>();
                                prop_assert!(wanted + 3 * CHUNK_BYTES > budget.capacity_bytes(), "{wanted}");
                            }
                        }
                    }
                    Step::Extend(lens) => {
                        let records: Vec<_> = (number..).zip(lens).map(|(note, len)| (note, test_bytes(note, len))).collect();
                        let packed = PackedRecords::new(records.iter().map(|(note, bytes)| (*note, &bytes[..])));
                        if log.extend(&mut pool, &packed).is_ok() {
                            expected.extend(records);
                        }
                    }
                    Step::Discard(count) => {
                        log.discard_oldest(&mut pool, count);
                        expected.drain(..count.min(expected.len()));
                    }
                    Step::Pop(times) => for _ in 0..times {
                        prop_assert_eq!(log.pop(&mut pool), expected.pop_front().map(|(note, _)| note));
                    },
                    Step::Clear => {
                        log.clear(&mut pool);
                        expected.clear();
                    }
                }

                pool.check_invariants();
                prop_assert!(log.bytes() <= pool.held_bytes());
                prop_assert!(log.len() > 0 || (log.bytes(), pool.held_bytes()) == (0, 0));
                assert_matches_model(&log, &pool, &expected);
            }

            log.clear(&mut pool);
            prop_assert_eq!(budget.used_bytes(), 0);
        }
    }
}
