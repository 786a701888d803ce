//! The released paged reader of a session's buffer, which only other programs use. The relay reads with `scan.rs`.
//!
//! A reader first reads, by position, the events that arrived before it subscribed ([`ReplayCursor`]). It then reads
//! later events by arrival ([`CatchUpCursor`]). The session is not copied. Cursors hold keys and arrival numbers rather
//! than entry ids, so they stay valid across admissions, evictions and the recreation of the session.
//!
//! Call [`SessionBuffer::replay_position_if_gap`] before each page to detect evictions ahead of the cursor since the
//! previous page. It never misses one, but may report a gap again if positions below long-evicted ones were readmitted.

use super::record_log::RecordLog;
use super::watermarks::{EventSortKey, Marks};
use super::{SessionBuffer, StoredEvent};
use crate::base::segment_pool::SegmentPool;
use crate::relay::buffer::entry::Entry;
use crate::relay::event::Position;

/// The position reported for a gap in a session that never had a sequenced event.
const LOWEST: Position = Position { epoch: 0, seq: 0 };

/// The progress of a replay in position order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayCursor {
    /// Events at or below this position are skipped. `None` replays everything.
    from: Option<Position>,
    /// The last entry served.
    last_served: Option<EventSortKey>,
    /// The session's eviction count when the last page was served.
    evictions: u64,
}

/// The progress of a catch-up in arrival order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatchUpCursor {
    /// The last arrival number served.
    after: u64,
    /// The session's eviction count at the last page. `None` before the first, so that earlier evictions count too.
    evictions: Option<u64>,
}

/// The result of reading one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageEnd<C> {
    /// The cursor for the next page.
    pub next: C,
    /// Whether this was the last page.
    pub finished: bool,
    /// The number of events skipped.
    pub passed: usize,
}

impl ReplayCursor {
    /// Creates a cursor over all buffered events.
    #[must_use]
    pub fn everything(marks: &Marks) -> Self {
        Self { from: None, last_served: None, evictions: marks.eviction_count() }
    }

    /// Creates a cursor over the events after `from`, including unsequenced ones placed at `from`.
    /// [`SessionBuffer::earliest_position_if_gap`] reports gaps that already exist.
    #[must_use]
    pub fn after(marks: &Marks, from: Position) -> Self {
        Self { from: Some(from), ..Self::everything(marks) }
    }

    /// Returns whether an event ahead of the cursor was evicted since the last page. Always false for
    /// [`ReplayCursor::everything`].
    #[must_use]
    pub fn has_missed_events(&self, marks: &Marks) -> bool {
        self.from.is_some_and(|from| {
            marks.eviction_count() != self.evictions && marks.has_evicted_unserved_event(from, self.last_served)
        })
    }
}

impl CatchUpCursor {
    /// Creates a cursor over the arrivals above `after`, the last arrival number that the replay covered.
    #[must_use]
    pub fn after(after: u64) -> Self {
        Self { after, evictions: None }
    }

    /// Returns the last arrival number covered so far.
    #[must_use]
    pub fn arrival(&self) -> u64 {
        self.after
    }

    /// Returns whether an arrival ahead of the cursor was evicted since the last page.
    fn has_missed_events(&self, marks: &Marks) -> bool {
        self.evictions != Some(marks.eviction_count()) && marks.evicted_arrival() > self.after
    }

    /// Returns the position to report if the eviction of the whole session caused a gap ahead of the cursor.
    #[must_use]
    pub fn resume_position_if_gap(&self, marks: &Marks) -> Option<Position> {
        self.has_missed_events(marks).then(|| marks.next_expected_position().unwrap_or(LOWEST))
    }
}

impl Marks {
    /// Returns the position to report if a resume from `from` may have a gap and no event is buffered.
    #[must_use]
    pub fn next_position_if_gap(&self, from: Position) -> Option<Position> {
        if self.may_have_gap_after(from) { self.next_expected_position() } else { None }
    }
}

impl SessionBuffer {
    /// Returns the earliest available position if a resume from `from` may have a gap.
    #[must_use]
    pub fn earliest_position_if_gap(&self, from: Position) -> Option<Position> {
        if self.marks.may_have_gap_after(from) { self.earliest() } else { None }
    }

    /// Returns the position to report if an event ahead of the cursor was evicted since the last page.
    #[must_use]
    pub fn replay_position_if_gap(&self, cursor: &ReplayCursor) -> Option<Position> {
        if cursor.has_missed_events(&self.marks) { self.earliest() } else { None }
    }

    /// Returns the position to report if an arrival ahead of the cursor was evicted since the last page. It is `0:0` if
    /// the session never had a sequenced event.
    #[must_use]
    pub fn catch_up_position_if_gap(&self, cursor: &CatchUpCursor) -> Option<Position> {
        cursor.has_missed_events(&self.marks).then(|| self.earliest().unwrap_or(LOWEST))
    }

    /// Visits the next events that arrived no later than `arrived_until`, up to `bytes_max` bytes but at least one
    /// event. `scratch` is used to reassemble records that span segments.
    pub fn page<C: PageCursor>(
        &self,
        pool: &SegmentPool,
        cursor: C,
        arrived_until: u64,
        bytes_max: usize,
        scratch: &mut Vec<u8>,
        visit: &mut dyn FnMut(StoredEvent<'_>),
    ) -> PageEnd<C> {
        let mut serving = PageInProgress { log: &self.log, pool, scratch, visit, left: bytes_max, is_empty: true };
        cursor.serve(self, arrived_until, &mut serving)
    }
}

/// A cursor that defines the order in which a session is read.
pub trait PageCursor: Copy {
    /// Serves events until none is left or the page is full.
    fn serve(self, buffer: &SessionBuffer, arrived_until: u64, serving: &mut PageInProgress<'_>) -> PageEnd<Self>;
}

/// Reads in position order.
impl PageCursor for ReplayCursor {
    fn serve(self, buffer: &SessionBuffer, arrived_until: u64, serving: &mut PageInProgress<'_>) -> PageEnd<Self> {
        let mut next = Self { evictions: buffer.marks.eviction_count(), ..self };
        let is_before = |key: EventSortKey| match self.last_served {
            Some(last_served) => key <= last_served,
            None => self.from.is_some_and(|from| key.placement < Some(from)),
        };
        let mut passed = 0;
        for entry in buffer.table.entries_ascending(is_before) {
            let at_or_below = self.from.is_some() && entry.position().is_some_and(|own| Some(own) <= self.from);
            if entry.arrival > arrived_until || at_or_below {
                passed += 1;
                continue;
            }
            if !serving.visit_entry_if_it_fits(entry, entry.arrival) {
                return PageEnd { next, finished: false, passed };
            }
            next.last_served = Some(entry.sort_key());
        }
        PageEnd { next, finished: true, passed }
    }
}

/// Reads in arrival order, serving an event again for its latest duplicate. Finishes at `arrived_until`.
impl PageCursor for CatchUpCursor {
    fn serve(self, buffer: &SessionBuffer, arrived_until: u64, serving: &mut PageInProgress<'_>) -> PageEnd<Self> {
        let mut next = Self { evictions: Some(buffer.marks.eviction_count()), ..self };
        for (number, entry) in
            buffer.table.arrivals_after(self.after).take_while(|&(number, _)| number <= arrived_until)
        {
            if !serving.visit_entry_if_it_fits(entry, number) {
                return PageEnd { next, finished: false, passed: 0 };
            }
            next.after = number;
        }
        next.after = next.after.max(arrived_until);
        PageEnd { next, finished: true, passed: 0 }
    }
}

/// A page in progress: its remaining byte budget and its visitor.
#[expect(missing_debug_implementations, reason = "it lends a closure")]
pub struct PageInProgress<'a> {
    log: &'a RecordLog,
    pool: &'a SegmentPool,
    scratch: &'a mut Vec<u8>,
    visit: &'a mut dyn FnMut(StoredEvent<'_>),
    left: usize,
    is_empty: bool,
}

impl PageInProgress<'_> {
    /// Visits an entry, or returns false if it does not fit. The first entry always fits, so that paging advances.
    fn visit_entry_if_it_fits(&mut self, entry: &Entry, arrival: u64) -> bool {
        let len = entry.len as usize;
        if len > self.left && !self.is_empty {
            return false;
        }
        self.left = self.left.saturating_sub(len);
        self.is_empty = false;
        let raw = self.log.read(self.pool, &entry.body, len, self.scratch);
        (self.visit)(StoredEvent::new(entry, arrival, raw));
        true
    }
}
