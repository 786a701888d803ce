//! The replay buffer of one session: admission, deduplication, eviction and resume
//! (docs/reference/protocol-activity.md §3).
//!
//! A [`SessionBuffer`] belongs to the core that owns the session. Its event bytes and indexes count against that core's
//! [`SegmentPool`]. [`SessionBuffer::close`] frees both and returns the session's [`Marks`].
//!
//! Older events are compressed in blocks (`record_log.rs`). Live delivery does not read the buffer. Replays
//! decompress the blocks through the core's [`BlockCache`].
//!
//! The caller supplies each event's arrival number (increasing, from 1) and fingerprint (a keyed hash of `(source,
//! id)`). The buffer does not parse JSON.
//!
//! Invariants:
//! - At most `events_max` events are buffered, and never more than 201 million. The lowest position is evicted first.
//!   After the limit is lowered, each admission evicts up to 1,000 events until it is met.
//! - Every buffered event can be found by its fingerprint, and no two share one.
//! - A [`PoolFull`] error leaves the session's events unchanged.
//! - Admission is O(1) for an event that sorts last, as nearly all do.

mod block_cache;
mod block_store;
mod charged_slab;
#[cfg(test)]
pub(in crate::relay) mod compression_tests;
mod entry;
mod entry_table;
mod fingerprints;
#[cfg(test)]
mod model_tests;
mod record_log;
mod scan;
mod watermarks;

pub(crate) use block_cache::BlockCache;
pub(crate) use scan::ScanOrder;
pub(crate) use scan::StoredEvent;
pub(crate) use watermarks::Marks;
pub(crate) use watermarks::{EventSortKey, agent_hash};

use crate::base::segment_pool::{PoolFull, SegmentPool};
use crate::relay::buffer::entry::Entry;
use crate::relay::event::{Outline, Position};
use entry_table::EntryTable;
use record_log::RecordLog;

/// Maximum evictions per admission. More than one is needed only after the limit was lowered.
const EVICTIONS_MAX: usize = 1000;

/// An event to add to a [`SessionBuffer`].
#[derive(Debug, Clone, Copy)]
pub struct NewEvent<'a> {
    /// The event as it was received.
    pub raw: &'a [u8],
    /// The event's position, or `None` if it has no `seq`.
    pub position: Option<Position>,
    /// A keyed hash of `(source, id)`.
    pub fingerprint: u128,
    /// The event's number in order of receipt on the owner core. Starts at 1 and counts duplicates.
    pub arrival: u64,
    /// The attributes needed to frame the event without parsing it.
    pub outline: Outline,
}

/// The result of adding an event to a [`SessionBuffer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The event is not a duplicate.
    Placed {
        /// The event's position, or the one it follows if it has none. `None` sorts first.
        placement: Option<Position>,
        /// False if the event was evicted on arrival: it sorted first in a full buffer, or memory was full.
        kept: bool,
        /// The number of events evicted, including this one if it was not kept.
        evicted: usize,
    },
    /// The event is already buffered.
    Duplicate,
}

/// The replay buffer of one session.
#[derive(Debug, Default)]
pub struct SessionBuffer {
    table: EntryTable,
    log: RecordLog,
    marks: Marks,
    last_arrival: u64,
}

impl SessionBuffer {
    /// Creates an empty buffer. `marks` come from the session's tombstone, or are the default for a new session.
    #[must_use]
    pub fn new(marks: Marks) -> Self {
        Self { marks, ..Self::default() }
    }

    /// Returns the number of buffered events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns whether no event is buffered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the placement of the event that sorts last.
    #[must_use]
    pub(crate) fn highest(&self) -> Option<Position> {
        self.table.highest_entry().and_then(Entry::placement)
    }

    /// Returns the bytes used by segments and indexes.
    #[must_use]
    pub(crate) fn held_bytes(&self) -> usize {
        self.log.held_bytes() + self.table.charged_bytes()
    }

    /// Returns the last recorded arrival number. A reader that has reached it is caught up.
    #[must_use]
    pub(crate) fn last_arrival(&self) -> u64 {
        self.last_arrival
    }

    /// Returns the lowest arrival number among the events held.
    pub(crate) fn lowest_arrival_number(&self) -> Option<u64> {
        self.table.arrivals_after(0).next().map(|(number, _)| number)
    }

    /// Returns the lowest arrival number above `after` among the events held.
    pub(crate) fn next_arrival_number(&self, after: u64, with_duplicates: bool) -> Option<u64> {
        let next =
            self.table.arrivals_after(after).find(|(number, entry)| with_duplicates || *number == entry.arrival());
        next.map(|(number, _)| number)
    }

    /// Returns the arrival numbers of the events held, in ascending order.
    pub(crate) fn arrival_numbers(&self) -> impl Iterator<Item = u64> {
        self.table.entries_arrived_between(0, u64::MAX).map(|entry| entry.arrival())
    }

    /// Evicts the lowest events until none is left that arrived up to `arrival`.
    pub(crate) fn evict_up_to_arrival(&mut self, pool: &mut SegmentPool, arrival: u64) {
        let mut left = self.table.entries_arrived_between(0, arrival).count();
        while left > 0
            && let Some(lowest) = self.table.lowest_entry()
        {
            left -= usize::from(lowest.arrival() <= arrival);
            self.evict_lowest_event(pool);
        }
    }

    /// Returns true only if the events arrived in the order of their positions.
    pub(crate) fn is_in_arrival_order(&self) -> bool {
        self.table.is_in_arrival_order()
    }

    /// Records which agent began the session.
    pub(crate) fn set_agent(&mut self, agent: &str) {
        self.marks.set_agent(agent);
    }

    /// Returns the session's admission and eviction watermarks.
    #[must_use]
    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Adds an event, or records the new arrival of a duplicate. `events_max` must be at least 1.
    pub fn admit(
        &mut self,
        pool: &mut SegmentPool,
        event: &NewEvent<'_>,
        events_max: usize,
    ) -> Result<Admission, PoolFull> {
        if let Some(id) = self.table.find_by_fingerprint(event.fingerprint) {
            self.table.reserve_duplicate(pool)?;
            self.table.record_duplicate_arrival(id, event.arrival);
            self.last_arrival = event.arrival;
            return Ok(Admission::Duplicate);
        }

        let events_max = events_max.min(fingerprints::ENTRIES_MAX - 1);
        let len = u32::try_from(event.raw.len()).map_err(|_| PoolFull)?;
        let placement = self.sort_position_for_event(event);
        // The length is checked first, because the lowest entry is rarely in the CPU cache.
        let is_full = self.table.len() >= events_max;
        if is_full && self.table.lowest_entry().is_some_and(|lowest| placement < lowest.placement()) {
            return Ok(self.record_as_evicted(event));
        }

        self.table.reserve_entry(pool, placement, events_max + 1)?;
        let id = self.table.next_entry_id();
        let location = self.log.append(pool, id, event.raw)?;
        self.table.insert(Entry::new(event, len, placement, location));
        self.marks.on_admitted(event.position);
        self.last_arrival = event.arrival;

        let mut evicted = 0;
        while self.table.len() > events_max && evicted < EVICTIONS_MAX && self.evict_lowest_event(pool) {
            evicted += 1;
        }
        if evicted == 0 {
            // Compaction needs free memory, so a full pool may have prevented it during the last evictions.
            self.log.compact_if_sparse(pool, self.table.entries_mut());
        }
        Ok(Admission::Placed { placement, kept: true, evicted })
    }

    /// Returns the indices, in order of arrival, of the events that begin a block.
    pub(crate) fn block_starts(&self) -> impl Iterator<Item = usize> {
        let entries = self.table.entries_arrived_between(0, u64::MAX).enumerate();
        entries.filter(|(_, entry)| RecordLog::begins_block(entry)).map(|(index, _)| index)
    }

    /// Prepares for the next event of a snapshot. `begins_block` says whether the snapshot's writer had it among its
    /// [`SessionBuffer::block_starts`].
    pub(crate) fn prepare_restored_event(&mut self, pool: &mut SegmentPool, begins_block: bool) {
        self.log.prepare_restored_record(pool, begins_block);
    }

    /// Warms the CPU cache for admitting events with these fingerprints.
    pub(crate) fn prefetch_for_admission(&self, fingerprints: impl ExactSizeIterator<Item = u128>, events_max: usize) {
        self.table.prefetch_fingerprint_buckets(fingerprints, events_max);
    }

    /// Records an event as evicted on arrival because memory is full, so that resumes report the gap. A duplicate is
    /// still detected, but its arrival is not recorded.
    pub(crate) fn record_as_evicted_unless_duplicate(&mut self, event: &NewEvent<'_>) -> Admission {
        if self.table.find_by_fingerprint(event.fingerprint).is_some() {
            Admission::Duplicate
        } else {
            self.record_as_evicted(event)
        }
    }

    /// Evicts the lowest events until `bytes` bytes are freed or none is left, and then compacts the others. Returns
    /// the number evicted.
    pub(crate) fn trim_lowest(&mut self, pool: &mut SegmentPool, bytes: usize) -> usize {
        let held = self.held_bytes();
        let mut evicted = 0;
        while held.saturating_sub(self.held_bytes()) < bytes && self.evict_lowest_event(pool) {
            evicted += 1;
        }
        self.log.compact_in_full_pool(pool, self.table.entries_mut());
        evicted
    }

    /// Packs the buffer's segment number `index` ([`SegmentPool::pack`]). Returns whether more segments follow.
    pub(crate) fn pack_segment(&mut self, pool: &mut SegmentPool, index: u32) -> bool {
        self.log.pack_segment(pool, index)
    }

    /// Evicts all events and returns their memory to the pool.
    #[must_use = "the returned marks record which of the session's events were evicted"]
    pub fn close(mut self, pool: &mut SegmentPool) -> Marks {
        for entry in self.table.take_all(pool) {
            self.marks.on_evicted(entry.sort_key(), entry.is_sequenced());
        }
        self.log.clear(pool);
        self.marks
    }

    /// Returns the lowest buffered position or, without one, the position after the highest ever admitted.
    #[must_use]
    pub(crate) fn earliest(&self) -> Option<Position> {
        self.table
            .entries_ascending(|_| false)
            .find_map(Entry::position)
            .or_else(|| self.marks.next_expected_position())
    }

    /// Returns the event's sort position. An event without `seq` follows the highest buffered or evicted position.
    fn sort_position_for_event(&self, event: &NewEvent<'_>) -> Option<Position> {
        let buffered = || self.table.highest_entry().and_then(Entry::placement);
        event.position.or_else(|| buffered().max(self.marks.highest_evicted()))
    }

    /// Records an event as admitted and evicted, without storing it.
    fn record_as_evicted(&mut self, event: &NewEvent<'_>) -> Admission {
        let placement = self.sort_position_for_event(event);
        self.marks.on_admitted(event.position);
        self.marks.on_evicted(EventSortKey { placement, arrival: event.arrival }, event.position.is_some());
        self.last_arrival = event.arrival;
        Admission::Placed { placement, kept: false, evicted: 1 }
    }

    fn evict_lowest_event(&mut self, pool: &mut SegmentPool) -> bool {
        let Some(entry) = self.table.remove_lowest() else {
            return false;
        };
        self.marks.on_evicted(entry.sort_key(), entry.is_sequenced());
        self.log.remove(pool, &entry);
        self.log.compact_if_sparse(pool, self.table.entries_mut());
        if self.table.len() == 0 {
            self.log.clear(pool);
            drop(self.table.take_all(pool));
        }
        true
    }

    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        self.table.check_invariants();
        self.marks.check_invariants();
        self.log.check_invariants(self.table.entries_ascending(|_| false));
        assert!(!self.is_empty() || self.held_bytes() == 0 || self.table.charged_bytes() > 0);
    }
}
