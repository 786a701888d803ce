//! Storage for a session's event bytes: records appended to segments from the pool.
//!
//! A record of up to 16 KiB is contiguous and can be read without copying; its header names its entry. A larger record
//! is *spread* over dedicated segments. Segments grow with the log from 1 to 64 KiB, so small sessions stay small.
//!
//! Records are removed in any order, and a segment without live records is freed at once. *Compaction* reclaims dead
//! bytes: the live records of the sparsest closed segment move to the tail or, if they do not fit, to the start of
//! their segment, which becomes the tail. Neither needs a new segment, so compaction cannot fail. One step copies at
//! most half a segment and updates the moved records' entries.
//!
//! Invariants, after each public call:
//! - `live ≤ used ≤ size` for each segment. Only the tail may have `live = 0`, and then `used = 0`.
//! - `held ≤ 2 × live + 128 KiB`; the slack covers the tail and one more segment.
//! - A spread record of n bytes occupies less than 4/3 n + 1 KiB.
//!
//! Segment descriptors (at most 24 bytes each) are not charged to the pool.

use super::entry::{BodyLocation, Entry, RecordLocation};
use crate::base::segment_pool::{CHUNK_BYTES, PoolFull, Segment, SegmentClass, SegmentPool};

/// Entry id and length, little-endian.
const HEADER_BYTES: usize = 8;
/// Longer records are spread, so less than a quarter of a 64 KiB segment is wasted at its end.
const WHOLE_BYTES_MAX: usize = CHUNK_BYTES / 4 - HEADER_BYTES;
/// Unused bytes that do not trigger compaction, since the tail may be empty.
const SLACK_BYTES: usize = CHUNK_BYTES;

#[derive(Debug, Default)]
pub(super) struct RecordLog {
    segments: Vec<Option<LogSegment>>,
    /// Indices into `segments` that are `None`.
    vacant: Vec<u32>,
    /// The segment that is appended to.
    tail: Option<u32>,
    /// Bytes of all `segments`.
    held: usize,
    /// Bytes of the live records in them, headers included.
    live: usize,
    /// Bytes of the segments of spread records.
    spread: usize,
}

#[derive(Debug)]
struct LogSegment {
    segment: Segment,
    used: u32,
    live: u32,
}

impl LogSegment {
    fn free_bytes(&self) -> usize {
        self.segment.bytes() - self.used as usize
    }

    fn dead_bytes(&self) -> usize {
        self.segment.bytes() - self.live as usize
    }
}

impl RecordLog {
    pub(super) fn held_bytes(&self) -> usize {
        self.held + self.spread
    }

    /// Appends the record of entry `id`, and updates `entries` if other records move to make space.
    pub(super) fn append(
        &mut self,
        pool: &mut SegmentPool,
        entries: &mut [Entry],
        id: u32,
        raw: &[u8],
    ) -> Result<BodyLocation, PoolFull> {
        if raw.len() > WHOLE_BYTES_MAX {
            return self.append_multi_segment_record(pool, raw).map(BodyLocation::Spread);
        }

        let need = HEADER_BYTES + raw.len();
        let index = match self.tail {
            Some(tail) if self.tail_free_bytes() >= need => tail,
            _ => self.open_tail_segment(pool, entries, need)?,
        };
        let Some(tail) = self.segments[index as usize].as_mut() else {
            return Err(PoolFull);
        };

        let at = tail.used as usize;
        let record = &mut pool.bytes_mut(&tail.segment)[at..at + need];
        record[..4].copy_from_slice(&id.to_le_bytes());
        // This length, and every length and offset cast below, is at most `CHUNK_BYTES`.
        record[4..HEADER_BYTES].copy_from_slice(&(raw.len() as u32).to_le_bytes());
        record[HEADER_BYTES..].copy_from_slice(raw);

        tail.used += need as u32;
        tail.live += need as u32;
        self.live += need;
        Ok(BodyLocation::Whole(RecordLocation { segment: index, at: at as u16 }))
    }

    /// Removes a record of `len` bytes and compacts if needed. Its entry must already be [`Entry::VACANT`].
    pub(super) fn remove(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], body: BodyLocation, len: usize) {
        match body {
            BodyLocation::Spread(segments) => self.free_multi_segment_record(pool, segments.into_vec()),
            BodyLocation::Whole(place) => {
                let need = HEADER_BYTES + len;
                self.live -= need;
                if let Some(Some(segment)) = self.segments.get_mut(place.segment as usize) {
                    segment.live -= need as u32;
                    if segment.live == 0 {
                        segment.used = 0;
                        if self.tail != Some(place.segment) {
                            self.free_segment(pool, place.segment);
                        }
                    }
                }
                while self.held > 2 * self.live + SLACK_BYTES && self.compact(pool, entries) {}
            }
        }
    }

    /// Returns a record's bytes. A spread record is reassembled in `scratch`.
    pub(super) fn read<'a>(
        &self,
        pool: &'a SegmentPool,
        body: &BodyLocation,
        len: usize,
        scratch: &'a mut Vec<u8>,
    ) -> &'a [u8] {
        match body {
            BodyLocation::Whole(place) => match &self.segments[place.segment as usize] {
                Some(segment) => {
                    let start = usize::from(place.at) + HEADER_BYTES;
                    &pool.bytes(&segment.segment)[start..start + len]
                }
                None => &[],
            },
            BodyLocation::Spread(segments) => {
                scratch.clear();
                scratch.reserve_exact(len);
                for segment in segments {
                    let bytes = pool.bytes(segment);
                    scratch.extend_from_slice(&bytes[..bytes.len().min(len - scratch.len())]);
                }
                scratch
            }
        }
    }

    /// Frees a record's dedicated segments, if any. Call it for every record before [`RecordLog::clear`].
    pub(super) fn free_record_if_multi_segment(&mut self, pool: &mut SegmentPool, body: BodyLocation) {
        if let BodyLocation::Spread(segments) = body {
            self.free_multi_segment_record(pool, segments.into_vec());
        }
    }

    /// Frees the tail segment of an empty log.
    pub(super) fn free_tail_segment(&mut self, pool: &mut SegmentPool) {
        debug_assert_eq!(self.live, 0, "only an empty log may free its tail segment");
        if let Some(tail) = self.tail.take() {
            self.free_segment(pool, tail);
        }
    }

    /// Frees all shared segments. Spread records must already have been freed.
    pub(super) fn clear(&mut self, pool: &mut SegmentPool) {
        debug_assert_eq!(self.spread, 0, "a spread record was not freed");
        self.segments.drain(..).flatten().for_each(|segment| pool.put(segment.segment));
        *self = Self::default();
    }

    fn tail_free_bytes(&self) -> usize {
        self.tail.and_then(|tail| self.segments[tail as usize].as_ref()).map_or(0, LogSegment::free_bytes)
    }

    /// Starts a tail with space for `need` bytes: a new segment or, failing that, a compacted one.
    fn open_tail_segment(
        &mut self,
        pool: &mut SegmentPool,
        entries: &mut [Entry],
        need: usize,
    ) -> Result<u32, PoolFull> {
        let least = SegmentClass::smallest_for(need).ok_or(PoolFull)?;
        let mut class = Some(least.max(self.next_segment_size_class()));
        // A nearly full pool may still have a smaller segment.
        while let Some(wanted) = class.filter(|&class| class >= least) {
            if let Ok(segment) = pool.take(wanted) {
                let tail = self.insert_segment(segment);
                self.set_tail_segment(pool, tail);
                return Ok(tail);
            }
            class = wanted.smaller();
        }

        let victim = self.closed_segments().max_by_key(|(_, segment)| segment.dead_bytes());
        // Compacting a whole segment every few records would cost too much, so require 16 KiB of dead bytes.
        let worth = |segment: &LogSegment| segment.dead_bytes() >= need.max(CHUNK_BYTES / 4);
        let Some((victim, _)) = victim.filter(|(_, segment)| worth(segment)) else {
            return Err(PoolFull);
        };

        self.compact_in_place(pool, entries, victim);
        self.set_tail_segment(pool, victim);
        Ok(victim)
    }

    /// Returns the size of the next segment: the smallest above a quarter of `held`, up to 64 KiB.
    fn next_segment_size_class(&self) -> SegmentClass {
        let fits = |class: &SegmentClass| self.held < 4 * class.bytes();
        SegmentClass::ALL.into_iter().find(fits).unwrap_or(SegmentClass::Kib64)
    }

    fn insert_segment(&mut self, segment: Segment) -> u32 {
        self.held += segment.bytes();
        let segment = Some(LogSegment { segment, used: 0, live: 0 });
        if let Some(index) = self.vacant.pop() {
            self.segments[index as usize] = segment;
            return index;
        }
        self.segments.push(segment);
        // The cast is safe: 2³² segments would be at least 4 TiB.
        (self.segments.len() - 1) as u32
    }

    /// Makes `tail` the segment to append to, and frees the previous tail if it is empty.
    fn set_tail_segment(&mut self, pool: &mut SegmentPool, tail: u32) {
        let Some(former) = self.tail.replace(tail) else {
            return;
        };
        if former != tail && self.segments[former as usize].as_ref().is_some_and(|segment| segment.live == 0) {
            self.free_segment(pool, former);
        }
    }

    fn free_segment(&mut self, pool: &mut SegmentPool, index: u32) {
        if let Some(segment) = self.segments[index as usize].take() {
            self.held -= segment.segment.bytes();
            pool.put(segment.segment);
            self.vacant.push(index);
        }
    }

    /// Compacts the sparsest closed segment. Returns false if there is none, or it is more than half live.
    ///
    /// While more than half of the closed segments' bytes are dead, the sparsest is at most half live. Compacted in
    /// place, it becomes a tail that can take any such segment of its size or smaller. At most four consecutive steps
    /// therefore free no segment.
    fn compact(&mut self, pool: &mut SegmentPool, entries: &mut [Entry]) -> bool {
        let Some(victim) = self.sparsest_segment() else {
            return false;
        };
        let Some(segment) = self.segments[victim as usize].as_ref() else {
            return false;
        };
        let live = segment.live as usize;
        if live * 2 > segment.segment.bytes() {
            return false;
        }
        match self.tail {
            Some(tail) if self.tail_free_bytes() >= live => self.move_live_records_to_tail(pool, entries, victim, tail),
            _ => {
                self.compact_in_place(pool, entries, victim);
                self.set_tail_segment(pool, victim);
            }
        }
        true
    }

    /// Returns the closed segment with the smallest share of live bytes.
    fn sparsest_segment(&self) -> Option<u32> {
        let share = |segment: &LogSegment| segment.live as usize * (CHUNK_BYTES / segment.segment.bytes());
        self.closed_segments().min_by_key(|(_, segment)| share(segment)).map(|(index, _)| index)
    }

    /// Returns all segments but the tail.
    fn closed_segments(&self) -> impl Iterator<Item = (u32, &LogSegment)> {
        let closed = (0u32..).zip(&self.segments).filter(|&(index, _)| self.tail != Some(index));
        closed.filter_map(|(index, segment)| Some((index, segment.as_ref()?)))
    }

    /// Appends the live records of segment `from` to the tail, and frees that segment.
    fn move_live_records_to_tail(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], from: u32, tail: u32) {
        let Some(source) = self.segments[from as usize].take() else {
            return;
        };
        if let Some(to) = self.segments[tail as usize].as_mut() {
            for (at, need) in live_records(pool, &source, entries, from) {
                pool.copy(&source.segment, at, &to.segment, to.used as usize, need);
                update_record_location(pool, &to.segment, to.used, entries, tail);
                to.used += need as u32;
                to.live += need as u32;
            }
        }
        self.segments[from as usize] = Some(source);
        self.free_segment(pool, from);
    }

    /// Moves all live records of a segment to its start.
    fn compact_in_place(&mut self, pool: &mut SegmentPool, entries: &mut [Entry], index: u32) {
        let Some(segment) = self.segments[index as usize].as_mut() else {
            return;
        };
        let mut used = 0;
        for (at, need) in live_records(pool, segment, entries, index) {
            pool.copy(&segment.segment, at, &segment.segment, used as usize, need);
            update_record_location(pool, &segment.segment, used, entries, index);
            used += need as u32;
        }
        debug_assert_eq!(used, segment.live, "a segment's count of live bytes does not match its records");
        segment.used = used;
    }

    fn append_multi_segment_record(&mut self, pool: &mut SegmentPool, raw: &[u8]) -> Result<Box<[Segment]>, PoolFull> {
        let mut segments = Vec::with_capacity(raw.len() / CHUNK_BYTES + 9);
        let mut rest = raw;
        while !rest.is_empty() {
            let Ok(segment) = pool.take(size_class_for_remaining_bytes(rest.len())) else {
                segments.into_iter().for_each(|segment| pool.put(segment));
                return Err(PoolFull);
            };
            let (piece, remaining) = rest.split_at(rest.len().min(segment.bytes()));
            pool.bytes_mut(&segment)[..piece.len()].copy_from_slice(piece);
            segments.push(segment);
            rest = remaining;
        }
        self.spread += segments.iter().map(Segment::bytes).sum::<usize>();
        Ok(segments.into_boxed_slice())
    }

    fn free_multi_segment_record(&mut self, pool: &mut SegmentPool, segments: Vec<Segment>) {
        for segment in segments {
            self.spread -= segment.bytes();
            pool.put(segment);
        }
    }

    #[cfg(test)]
    pub(super) fn check_invariants<'a>(&self, bodies: impl Iterator<Item = (&'a BodyLocation, usize)>) {
        let mut live = 0;
        let mut spread = 0;
        for (body, len) in bodies {
            match body {
                BodyLocation::Whole(_) => live += HEADER_BYTES + len,
                BodyLocation::Spread(segments) => {
                    let held = segments.iter().map(Segment::bytes).sum::<usize>();
                    assert!(held >= len && held < len * 4 / 3 + 1024, "{len} bytes spread over {held}");
                    spread += held;
                }
            }
        }
        assert_eq!((live, spread), (self.live, self.spread));
        let segments = || self.segments.iter().flatten();
        assert_eq!(segments().map(|segment| segment.live as usize).sum::<usize>(), self.live);
        assert_eq!(segments().map(|segment| segment.segment.bytes()).sum::<usize>(), self.held);
        for (index, segment) in self.segments.iter().enumerate() {
            let Some(segment) = segment else { continue };
            assert!(segment.live <= segment.used && segment.used as usize <= segment.segment.bytes());
            assert!(segment.live > 0 || (segment.used == 0 && self.tail == Some(index as u32)));
        }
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

/// Returns the offset and length, with header, of each live record. They are collected so that the caller can move
/// them.
fn live_records(pool: &SegmentPool, segment: &LogSegment, entries: &[Entry], index: u32) -> Vec<(usize, usize)> {
    let bytes = pool.bytes(&segment.segment);
    let mut records = Vec::new();
    let mut at = 0;
    while at < segment.used as usize {
        let (id, len) = read_record_header(bytes, at);
        let place = RecordLocation { segment: index, at: at as u16 };
        if entries.get(id as usize).is_some_and(|entry| matches!(entry.body, BodyLocation::Whole(own) if own == place))
        {
            records.push((at, HEADER_BYTES + len));
        }
        at += HEADER_BYTES + len;
    }
    records
}

/// Points the entry of the record at offset `at` to that location.
fn update_record_location(pool: &SegmentPool, segment: &Segment, at: u32, entries: &mut [Entry], index: u32) {
    let (id, _) = read_record_header(pool.bytes(segment), at as usize);
    if let Some(entry) = entries.get_mut(id as usize) {
        entry.body = BodyLocation::Whole(RecordLocation { segment: index, at: at as u16 });
    }
}

fn read_record_header(bytes: &[u8], at: usize) -> (u32, usize) {
    let number = |at: usize| bytes[at..].first_chunk().map_or(0, |number| u32::from_le_bytes(*number));
    (number(at), number(at + 4) as usize)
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
