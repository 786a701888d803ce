//! Reads a session's buffered events, by position or by arrival.

use std::ops::ControlFlow;

use super::SessionBuffer;
use super::block_cache::BlockReader;
use super::entry::Entry;
use super::watermarks::EventSortKey;
use crate::base::segment_pool::SegmentPool;
use crate::relay::event::{Outline, Position};

/// An event read from the buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredEvent<'a> {
    /// The event's position, if it has one.
    pub position: Option<Position>,
    /// The event's position, or the one it follows if it has none. `None` sorts first.
    pub(crate) placement: Option<Position>,
    /// The event's arrival number or, during a catch-up, that of its duplicate.
    pub arrival: u64,
    /// The attributes needed to frame the event without parsing it.
    pub outline: Outline,
    /// The event as it was received.
    pub raw: &'a [u8],
    /// The bytes that the store has read or decompressed for this event, whether or not the visitor examines it.
    pub(crate) read_bytes: usize,
}

impl<'a> StoredEvent<'a> {
    /// Creates an event for which the store has read only `raw`.
    pub(crate) fn new(key: EventSortKey, position: Option<Position>, outline: Outline, raw: &'a [u8]) -> Self {
        Self { position, placement: key.placement, arrival: key.arrival, outline, raw, read_bytes: raw.len() }
    }

    pub(crate) fn sort_key(&self) -> EventSortKey {
        EventSortKey { placement: self.placement, arrival: self.arrival }
    }
}

/// Which events of a session a scan visits, and in what order.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ScanOrder {
    /// Those that first arrived after this arrival number, in order of arrival.
    ArrivedAfter(u64),
    /// Those that arrived in `(after, until]`, in order of arrival. An event can count again for its latest duplicate.
    ArrivedBetween { after: u64, until: u64, with_duplicates: bool },
    /// Those above this key, or all, in ascending order.
    After(Option<EventSortKey>),
    /// Those below this key, or all, in descending order.
    Before(Option<EventSortKey>),
}

impl SessionBuffer {
    /// Visits events in `order` until `visit` breaks. Returns `Continue` if the scan reached the end.
    ///
    /// Events whose first arrival is above `arrived_until` are skipped without being read.
    pub(crate) fn scan_events(
        &self,
        pool: &SegmentPool,
        mut reader: BlockReader<'_>,
        order: ScanOrder,
        arrived_until: u64,
        visit: &mut dyn FnMut(StoredEvent<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let mut visit_as = |arrival, entry: &Entry| {
            if entry.arrival() > arrived_until {
                return ControlFlow::Continue(());
            }
            let (raw, read_bytes) = self.log.read(pool, entry, &mut reader);
            let (position, placement, outline) = (entry.position(), entry.placement(), entry.outline());
            visit(StoredEvent { position, placement, arrival, outline, raw, read_bytes })
        };
        let visit = |entry: &Entry| visit_as(entry.arrival(), entry);
        match order {
            ScanOrder::ArrivedAfter(after) => self.table.entries_arrived_between(after, u64::MAX).try_for_each(visit),
            ScanOrder::ArrivedBetween { after, until, with_duplicates } => {
                let arrivals = self.table.arrivals_after(after).take_while(|(number, _)| *number <= until);
                let mut wanted = arrivals.filter(|(number, entry)| with_duplicates || *number == entry.arrival());
                wanted.try_for_each(|(number, entry)| visit_as(number, entry))
            }
            ScanOrder::After(after) => self.table.entries_ascending(|key| Some(key) <= after).try_for_each(visit),
            ScanOrder::Before(before) => self.table.entries_descending(before).try_for_each(visit),
        }
    }
}
