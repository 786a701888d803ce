//! The indexes of one session's events: by sort key (`order`), by arrival number (`arrivals`) and by fingerprint.
//!
//! The indexes hold 4-byte entry ids. An entry keeps its id, so records in the log can refer to it.
//!
//! Most sessions have neither late events nor duplicates. `order` is then sorted by arrival too, so `arrivals` is only
//! created for the first of them.
//!
//! Each table's capacity is charged to the pool before it grows; only growth can fail. The tables are freed when the
//! session becomes empty and never shrink otherwise, so the session's event limit determines their maximum size.
//!
//! Invariants:
//! - `order` lists exactly the live entries, ascending by [`EventSortKey`].
//! - `arrivals` is ascending. An item is *current* if its number is that of its entry or of that entry's latest
//!   duplicate, and *stale* otherwise. If the table exists, both numbers of a live entry have an item, unless 0.
//! - The first item of `arrivals` is current.
//! - `order.len() ≤ capacity`, `arrivals.len() ≤ arrivals_capacity`.

use std::collections::VecDeque;

use super::charged_slab::next_capacity;
use super::entry::Entry;
use super::fingerprints::{BUCKET_BYTES, ENTRIES_MAX, Fingerprints, bucket_count_for};
use super::watermarks::EventSortKey;
use crate::base::segment_pool::{PoolFull, SegmentPool};
use crate::relay::event::Position;

/// The size of an entry and its slot in `order`.
const ENTRY_BYTES: usize = size_of::<Entry>() + size_of::<u32>();
const ARRIVAL_BYTES: usize = size_of::<Arrival>();

/// The arrival of an event or of a duplicate.
#[derive(Debug, Clone, Copy)]
#[repr(C, packed(4))]
struct Arrival {
    number: u64,
    id: u32,
}

#[derive(Debug, Default)]
pub(super) struct EntryTable {
    /// Indexed by id.
    entries: Vec<Entry>,
    /// The id of the next entry: the first of a list of vacant ones, which ends with the length of `entries`.
    vacant: u32,
    /// The arrival number of each entry's latest duplicate, or 0, by id. It is empty until the first duplicate.
    duplicate_arrivals: Vec<u64>,
    order: VecDeque<u32>,
    arrivals: VecDeque<Arrival>,
    fingerprints: Fingerprints,
    capacity: usize,
    /// 0 until `arrivals` exists.
    arrivals_capacity: usize,
    /// The arrival number of the latest entry that was sorted before an earlier one, or 0.
    reordered: u64,
}

impl EntryTable {
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    pub(super) fn charged_bytes(&self) -> usize {
        table_bytes(self.capacity) + self.arrivals_capacity * ARRIVAL_BYTES + size_of_val(&self.duplicate_arrivals[..])
    }

    /// Returns the id of the entry with this fingerprint.
    pub(super) fn find_by_fingerprint(&self, fingerprint: u128) -> Option<u32> {
        self.fingerprints.find(fingerprint, |id| self.entry(id).fingerprint() == fingerprint)
    }

    /// Loads the buckets for inserting `fingerprints`, and for evicting the entries that then exceed `entries_max`.
    pub(super) fn prefetch_fingerprint_buckets(
        &self,
        fingerprints: impl ExactSizeIterator<Item = u128>,
        entries_max: usize,
    ) {
        let evicted = (self.len() + fingerprints.len()).saturating_sub(entries_max).min(fingerprints.len());
        self.fingerprints.prefetch(fingerprints);
        self.fingerprints.prefetch(self.order.iter().take(evicted).map(|&id| self.entry(id).fingerprint()));
    }

    pub(super) fn lowest_entry(&self) -> Option<&Entry> {
        self.order.front().map(|&id| self.entry(id))
    }

    pub(super) fn highest_entry(&self) -> Option<&Entry> {
        self.order.back().map(|&id| self.entry(id))
    }

    /// Returns the entries in ascending order, skipping the prefix for which `is_before` is true. `is_before` must be
    /// false for all later entries.
    pub(super) fn entries_ascending(&self, is_before: impl Fn(EventSortKey) -> bool) -> impl Iterator<Item = &Entry> {
        let start = self.order.partition_point(|&id| is_before(self.entry(id).sort_key()));
        self.order.range(start..).map(|&id| self.entry(id))
    }

    /// Returns the entries in descending order, from the last one below `before`.
    pub(super) fn entries_descending(&self, before: Option<EventSortKey>) -> impl Iterator<Item = &Entry> {
        let end = self.order.partition_point(|&id| before.is_none_or(|before| self.entry(id).sort_key() < before));
        self.order.range(..end).rev().map(|&id| self.entry(id))
    }

    /// Returns the current arrivals above `after` in ascending order, including duplicates.
    pub(super) fn arrivals_after(&self, after: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let by_key = self.order.range(if self.has_arrivals() {
            0..0
        } else {
            self.order.partition_point(|&id| self.entry(id).arrival() <= after)..self.order.len()
        });
        let listed = self.arrivals.range(self.arrivals.partition_point(|arrival| arrival.number <= after)..);

        let by_key = by_key.map(|&id| self.entry(id)).map(|entry| (entry.arrival(), entry));
        by_key.chain(listed.filter(|&&arrival| self.is_current(arrival)).map(|a| (a.number, self.entry(a.id))))
    }

    /// Returns the entries whose first arrival is in `(after, until]`, in order of arrival.
    pub(super) fn entries_arrived_between(&self, after: u64, until: u64) -> impl Iterator<Item = &Entry> {
        let arrivals = self.arrivals_after(after).take_while(move |(number, _)| *number <= until);
        arrivals.filter(|(number, entry)| *number == entry.arrival()).map(|(_, entry)| entry)
    }

    /// Returns true only if sorting by key and sorting by arrival give the same order.
    pub(super) fn is_in_arrival_order(&self) -> bool {
        self.arrivals.front().is_none_or(|first| first.number >= self.reordered)
    }

    /// Reserves capacity for one more entry, which has this placement. The capacity grows in steps, up to `entries_max`.
    pub(super) fn reserve_entry(
        &mut self,
        pool: &mut SegmentPool,
        placement: Option<Position>,
        entries_max: usize,
    ) -> Result<(), PoolFull> {
        if self.order.len() == self.capacity {
            let capacity = next_capacity(self.capacity).min(entries_max).max(self.capacity + 1);
            if capacity > ENTRIES_MAX {
                return Err(PoolFull);
            }
            pool.charge(table_bytes(capacity) - table_bytes(self.capacity))?;
            let more = capacity - self.capacity;
            self.entries.reserve_exact(more);
            self.order.reserve_exact(capacity - self.order.len());
            if bucket_count_for(capacity) != bucket_count_for(self.capacity) || self.capacity == 0 {
                self.fingerprints = Fingerprints::with_buckets(bucket_count_for(capacity));
                for &id in &self.order {
                    self.fingerprints.insert(self.entries[id as usize].fingerprint(), id);
                }
            }
            self.capacity = capacity;
        }

        let is_late = || self.highest_entry().is_some_and(|highest| placement < highest.placement());
        if self.has_arrivals() || is_late() { self.reserve_arrival(pool) } else { Ok(()) }
    }

    /// Reserves capacity for the arrival of a duplicate.
    pub(super) fn reserve_duplicate(&mut self, pool: &mut SegmentPool) -> Result<(), PoolFull> {
        let more = self.capacity - self.duplicate_arrivals.len();
        if more > 0 {
            pool.charge(more * size_of::<u64>())?;
            self.duplicate_arrivals.reserve_exact(more);
            self.duplicate_arrivals.resize(self.capacity, 0);
        }
        self.reserve_arrival(pool)
    }

    /// Reserves capacity for one more arrival by removing stale items. If that frees less than a quarter, the capacity
    /// grows, which keeps the amortized cost constant.
    fn reserve_arrival(&mut self, pool: &mut SegmentPool) -> Result<(), PoolFull> {
        if self.arrivals.len() < self.arrivals_capacity {
            return Ok(());
        }
        if !self.has_arrivals() {
            return self.create_arrivals(pool);
        }

        // Every entry has a current item, so only further items can be stale. The scan loads every entry.
        if self.arrivals.len() > self.order.len() {
            let mut arrivals = std::mem::take(&mut self.arrivals);
            arrivals.retain(|&arrival| self.is_current(arrival));
            self.arrivals = arrivals;
        }

        if self.arrivals.len() * 4 > self.arrivals_capacity * 3 {
            let capacity = next_capacity(self.arrivals_capacity);
            pool.charge((capacity - self.arrivals_capacity) * ARRIVAL_BYTES)?;
            self.arrivals.reserve_exact(capacity - self.arrivals.len());
            self.arrivals_capacity = capacity;
        }
        Ok(())
    }

    fn has_arrivals(&self) -> bool {
        self.arrivals_capacity > 0
    }

    /// Lists the arrivals of all entries, with capacity for one more.
    #[cold]
    fn create_arrivals(&mut self, pool: &mut SegmentPool) -> Result<(), PoolFull> {
        let capacity = next_capacity(self.order.len());
        pool.charge(capacity * ARRIVAL_BYTES)?;

        let mut arrivals = VecDeque::with_capacity(capacity);
        arrivals.extend(self.order.iter().map(|&id| Arrival { number: self.entry(id).arrival(), id }));
        (self.arrivals, self.arrivals_capacity) = (arrivals, capacity);
        Ok(())
    }

    pub(super) fn next_entry_id(&self) -> u32 {
        self.vacant
    }

    /// Returns the entries by id, so that the log can update the locations of moved records.
    pub(super) fn entries_mut(&mut self) -> &mut [Entry] {
        &mut self.entries
    }

    /// Adds an entry, which must be the latest arrival. Call `reserve_entry` first.
    pub(super) fn insert(&mut self, entry: Entry) {
        let id = self.next_entry_id();
        let key = entry.sort_key();
        debug_assert!(self.arrivals_after(entry.arrival() - 1).next().is_none(), "arrivals out of order");
        self.fingerprints.insert(entry.fingerprint(), id);
        if self.has_arrivals() {
            self.arrivals.push_back(Arrival { number: entry.arrival(), id });
        }
        if let Some(vacant) = self.entries.get_mut(id as usize) {
            self.vacant = std::mem::replace(vacant, entry).next_vacant();
        } else {
            self.entries.push(entry);
            self.vacant = id + 1;
        }
        if self.highest_entry().is_none_or(|highest| highest.sort_key() < key) {
            self.order.push_back(id);
        } else {
            let at = self.order.partition_point(|&other| self.entry(other).sort_key() < key);
            self.order.insert(at, id);
            self.reordered = key.arrival;
        }
    }

    /// Records the arrival of a duplicate of entry `id`. Call `reserve_duplicate` first.
    pub(super) fn record_duplicate_arrival(&mut self, id: u32, arrival: u64) {
        debug_assert!(self.arrivals.back().is_none_or(|last| last.number < arrival), "arrivals out of order");
        self.duplicate_arrivals[id as usize] = arrival;
        self.arrivals.push_back(Arrival { number: arrival, id });
        self.drop_stale_arrivals();
    }

    pub(super) fn remove_lowest(&mut self) -> Option<Entry> {
        let id = self.order.pop_front()?;
        let entry = *self.entry(id);
        self.entries[id as usize].vacate(std::mem::replace(&mut self.vacant, id));
        if let Some(duplicate_arrival) = self.duplicate_arrivals.get_mut(id as usize) {
            *duplicate_arrival = 0;
        }
        self.fingerprints.remove(entry.fingerprint(), id, |other| self.entries[other as usize].fingerprint());
        self.drop_stale_arrivals();
        Some(entry)
    }

    /// Removes all entries, in no particular order, and releases the tables' memory.
    pub(super) fn take_all(&mut self, pool: &mut SegmentPool) -> impl Iterator<Item = Entry> + use<> {
        pool.release(self.charged_bytes());
        std::mem::take(self).entries.into_iter().filter(|entry| entry.arrival() > 0)
    }

    fn entry(&self, id: u32) -> &Entry {
        &self.entries[id as usize]
    }

    fn duplicate_arrival(&self, id: u32) -> u64 {
        self.duplicate_arrivals.get(id as usize).copied().unwrap_or(0)
    }

    /// Returns whether the item's entry still has its number. Numbers are unique, so a reused id cannot match.
    fn is_current(&self, Arrival { number, id }: Arrival) -> bool {
        self.entry(id).arrival() == number || self.duplicate_arrival(id) == number
    }

    fn drop_stale_arrivals(&mut self) {
        while self.arrivals.front().is_some_and(|&arrival| !self.is_current(arrival)) {
            self.arrivals.pop_front();
        }
    }

    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert!(self.order.len() <= self.capacity && self.entries.len() <= self.capacity);
        assert!(self.arrivals.len() <= self.arrivals_capacity);
        let next_vacant = |&id: &u32| self.entries.get(id as usize).map(Entry::next_vacant);
        let vacant = std::iter::successors(Some(self.vacant), next_vacant).count() - 1;
        assert_eq!(self.order.len() + vacant, self.entries.len());
        assert_eq!(self.fingerprints.len(), self.order.len());
        assert!(self.order.iter().is_sorted_by(|&&a, &&b| self.entry(a).sort_key() < self.entry(b).sort_key()));
        assert!(self.arrivals.iter().is_sorted_by(|a, b| a.number < b.number));
        assert!(self.has_arrivals() || self.order.iter().is_sorted_by_key(|&id| self.entry(id).arrival()));
        assert!(self.arrivals.front().is_none_or(|&first| self.is_current(first)));
        for &id in &self.order {
            let entry = self.entry(id);
            assert!(entry.arrival() > 0);
            assert_eq!(self.find_by_fingerprint(entry.fingerprint()), Some(id));
            let numbers = [entry.arrival(), self.duplicate_arrival(id)];
            let items = self.arrivals.iter().filter(|a| a.id == id && numbers.contains(&{ a.number })).count();
            assert_eq!(items, usize::from(self.has_arrivals()) + usize::from(self.duplicate_arrival(id) > 0));
        }
    }
}

fn table_bytes(capacity: usize) -> usize {
    let buckets = if capacity == 0 { 0 } else { bucket_count_for(capacity) };
    capacity * ENTRY_BYTES + buckets * BUCKET_BYTES
}
