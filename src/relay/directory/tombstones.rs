//! Keeps the [`Marks`] of evicted sessions, so that a resuming consumer gets a gap notice (protocol §3).
//!
//! Tombstones are limited by count and by bytes, names included, and the oldest are dropped first. Their bytes are
//! charged to the replay budget. An evicted session without a tombstone is *forgotten*, which makes gap notices less
//! exact (`relay/replay/gap.rs`).
//!
//! Invariants:
//! - `bytes ≤ bytes_max`, and exactly `bytes` are charged.
//! - A tombstone that is dropped or does not fit leaves its highest arrival number in [`ForgottenEvents`].

use std::ops::Bound;
use std::sync::Arc;

use super::forgotten_events::ForgottenEvents;
use crate::base::aged_map::AgedMap;
use crate::base::segment_pool::SegmentPool;
use crate::relay::buffer::Marks;

/// A tombstone's overhead in bytes: its map entry and its name's reference counts.
const TOMBSTONE_BYTES: usize = AgedMap::<Marks>::ENTRY_BYTES + 2 * size_of::<usize>();

#[derive(Debug)]
pub(super) struct Tombstones {
    entries: AgedMap<Marks>,
    bytes: usize,
    count_max: usize,
    bytes_max: usize,
    /// The highest arrival number among the events of all sessions ever evicted whole.
    evicted_arrival: u64,
    forgotten: ForgottenEvents,
    /// The name and marks of each forgotten session, in order, for the simulation's reference model.
    #[cfg(test)]
    forgotten_sessions: Vec<(Arc<str>, Marks)>,
}

impl Tombstones {
    pub(super) fn new(count_max: usize, bytes_max: usize) -> Self {
        Self {
            entries: AgedMap::default(),
            bytes: 0,
            count_max,
            bytes_max,
            evicted_arrival: 0,
            forgotten: ForgottenEvents::default(),
            #[cfg(test)]
            forgotten_sessions: Vec::new(),
        }
    }

    pub(super) fn highest_evicted_arrival(&self) -> u64 {
        self.evicted_arrival
    }

    pub(super) fn forgotten_events(&self) -> &ForgottenEvents {
        &self.forgotten
    }

    pub(super) fn forgotten_events_mut(&mut self) -> &mut ForgottenEvents {
        &mut self.forgotten
    }

    pub(super) fn iter_from(&self, name: Bound<&str>) -> impl Iterator<Item = (&Arc<str>, &Marks)> {
        self.entries.iter_by_name_from(name)
    }

    pub(super) fn find(&self, name: &str) -> Option<&Marks> {
        self.entries.get(name)
    }

    /// Adds or replaces a tombstone, dropping the oldest ones if a limit requires it.
    pub(super) fn insert(&mut self, pool: &mut SegmentPool, name: Arc<str>, marks: Marks) {
        self.remove(pool, &name);
        self.insert_new(pool, name, marks);
    }

    /// Like [`Tombstones::insert`], for a name that has no tombstone.
    pub(super) fn insert_new(&mut self, pool: &mut SegmentPool, name: Arc<str>, marks: Marks) {
        let bytes = tombstone_bytes(&name);
        self.evicted_arrival = self.evicted_arrival.max(marks.evicted_arrival());
        if bytes > self.bytes_max || self.count_max == 0 {
            return self.forget(&name, &marks);
        }

        while self.entries.len() >= self.count_max || self.bytes + bytes > self.bytes_max {
            self.forget_oldest(pool);
        }
        // The buffers share the replay budget, so it can be full although the tombstones are within their limits.
        while pool.charge(bytes).is_err() {
            if self.entries.is_empty() {
                return self.forget(&name, &marks);
            }
            self.forget_oldest(pool);
        }

        self.bytes += bytes;
        self.entries.insert(name, marks);
    }

    /// Removes a tombstone without recording a loss. The caller must keep the marks elsewhere, or record an erasure.
    pub(super) fn remove(&mut self, pool: &mut SegmentPool, name: &str) {
        if self.entries.remove(name).is_some() {
            self.release_bytes(pool, name);
        }
    }

    fn forget_oldest(&mut self, pool: &mut SegmentPool) {
        let Some((name, marks)) = self.entries.pop_oldest_entry() else { return };
        self.forget(&name, &marks);
        self.release_bytes(pool, &name);
    }

    /// Records that a session's marks are no longer kept.
    fn forget(&mut self, _name: &Arc<str>, marks: &Marks) {
        self.forgotten.record_forgotten(marks.evicted_arrival());
        #[cfg(test)]
        self.forgotten_sessions.push((Arc::clone(_name), *marks));
    }

    fn release_bytes(&mut self, pool: &mut SegmentPool, name: &str) {
        self.bytes -= tombstone_bytes(name);
        pool.release(tombstone_bytes(name));
    }

    #[cfg(test)]
    pub(super) fn forgotten_marks(&self, name: &str) -> impl Iterator<Item = Marks> {
        self.forgotten_sessions.iter().filter(move |(forgotten, _)| **forgotten == *name).map(|(_, marks)| *marks)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert!(self.bytes <= self.bytes_max && self.entries.len() <= self.count_max);
        assert_eq!(self.bytes, self.iter_from(Bound::Unbounded).map(|(name, _)| tombstone_bytes(name)).sum::<usize>());
    }
}

fn tombstone_bytes(name: &str) -> usize {
    TOMBSTONE_BYTES + name.len()
}
