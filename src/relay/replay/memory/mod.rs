//! One owner's replay buffers as an [`EventStore`]. `replay/gap.rs` says what they remember of lost events.

mod arrival_merge;

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::event_store::{
    ANY_TIME, ArrivalVisitor, EventSelection, EventStore, KeyRange, LossWatermarks, MatchSummary, RecencyScanStep,
    ScanItem, SessionBatch, SessionMetadata, StoreResult,
};
use super::newest_first::NewestFirstSearch;
use crate::relay::buffer::ScanOrder;
use crate::relay::cursor::OwnerId;
use crate::relay::directory::{BufferOrTombstone, Directory};
use crate::relay::event::Position;
use crate::relay::filter::partial_attribute_match::{GroupMatch, KnownAttributes};
use crate::relay::mail::name_listing::NameListing;
use crate::relay::mail::scan_state::{ArrivalMerge, RecencyScan};
use crate::relay::mail::suspect_jumps::SuspectJumps;
use crate::store::history::LatestSessionsSearch;

/// The unwanted sessions that a walk skips for one page.
const SKIPPED_SESSIONS_MAX: usize = if cfg!(test) { 2 } else { 1024 };

pub(super) struct MemoryStore<'a> {
    pub(super) directory: &'a Directory,
    /// Whether a read by arrival stands in for live delivery without a cursor. It then repeats an event that was
    /// published again, and names each session that has lost events.
    pub(super) replaces_live: bool,
    pub(super) suspect_jumps: Option<&'a SuspectJumps>,
}

pub(super) fn session_metadata_from_entry(directory: &Directory, kept: &BufferOrTombstone<'_>) -> SessionMetadata {
    let marks = *kept.watermarks();
    let (earliest, first_arrival, rank) = match kept {
        BufferOrTombstone::Held(session, buffer) => {
            (buffer.earliest(), buffer.lowest_arrival_number(), directory.last_write_tick(*session))
        }
        BufferOrTombstone::Gone(_) => (marks.next_expected_position(), None, 0),
    };

    // The marks do not record when they began, but they existed when any event that they cover arrived.
    let evicted = Some(marks.evicted_arrival()).filter(|arrival| *arrival > 0);
    let known_since = first_arrival.into_iter().chain(evicted).min().unwrap_or(u64::MAX);
    SessionMetadata { marks, earliest, known_since, rank, has_uncertain_end: false }
}

impl EventStore for MemoryStore<'_> {
    fn loss_watermarks(&self) -> LossWatermarks {
        let directory = self.directory;
        LossWatermarks {
            // Even the newest event may have been evicted, and an exact bound would take a walk over all sessions.
            removed: directory.newest_arrival(),
            forgotten: directory.highest_forgotten_arrival(),
            ..LossWatermarks::default()
        }
    }

    fn may_have_lost_unread_events(&self, lowest: u64, read_until: &dyn Fn(OwnerId) -> u64) -> StoreResult<bool> {
        Ok(self.directory.forgotten_events().may_include_unread_event(lowest, read_until))
    }

    fn session_metadata(&self, name: &str) -> StoreResult<Option<SessionMetadata>> {
        Ok(self.directory.find_buffer_or_tombstone(name).map(|kept| session_metadata_from_entry(self.directory, &kept)))
    }

    fn highest_suspect_position(&self, name: &str) -> Option<Position> {
        self.suspect_jumps?.highest_position(name)
    }

    fn last_unvouched_arrival(&self) -> u64 {
        self.suspect_jumps.map_or(0, SuspectJumps::last_unvouched_arrival)
    }

    fn visit_losses(
        &self,
        after: u64,
        _: &EventSelection<'_>,
        visit: &mut dyn FnMut(&str, &SessionMetadata) -> ControlFlow<()>,
    ) -> StoreResult<()> {
        let mut lossy = self
            .sessions_changed_after(after, Bound::Unbounded)
            .filter(|(_, kept)| kept.watermarks().evicted_arrival() > after);
        _ = lossy.try_for_each(|(name, kept)| visit(name, &session_metadata_from_entry(self.directory, &kept)));
        Ok(())
    }

    fn scan_by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(ScanItem<'_>) -> ControlFlow<()>,
    ) -> StoreResult<ControlFlow<()>> {
        let Some((session, until)) = self.directory.session(name).zip(selection.last_arrival_for_session(name)) else {
            return Ok(ControlFlow::Continue(()));
        };
        let order = match range {
            KeyRange::After(key) => ScanOrder::After(key),
            KeyRange::Before(key) => ScanOrder::Before(key),
        };
        Ok(self.directory.scan_session_events_until(session, order, until, &mut |event| visit(ScanItem::Event(event))))
    }

    fn scan_by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        self.merge_sessions_by_arrival(after, selection, merge, visitor);
        Ok(())
    }

    fn arrived_in_position_order(&self, selection: &EventSelection<'_>) -> StoreResult<bool> {
        let wanted = self.candidate_sessions(selection, 0, Bound::Unbounded).filter_map(|(name, kept)| match kept {
            BufferOrTombstone::Held(_, buffer) if selection.filter.admits_session(name) => Some(buffer),
            BufferOrTombstone::Held(..) | BufferOrTombstone::Gone(_) => None,
        });
        // Only a single merge can tell earlier evictions from those during the replay, and only if they arrived first.
        Ok(wanted.enumerate().all(|(count, buffer)| {
            count < arrival_merge::MERGED_SESSIONS_MAX
                && buffer.is_in_arrival_order()
                && buffer.lowest_arrival_number().is_none_or(|first| buffer.marks().evicted_arrival() < first)
        }))
    }

    fn next_oldest_session(
        &self,
        walk: &mut RecencyScan,
        selection: &EventSelection<'_>,
    ) -> StoreResult<RecencyScanStep> {
        let until = selection.last_wanted_arrival();
        let mut skipped = 0;
        // A session in a reused slot began after the walk, so it has no wanted event.
        for (tick, slot, name, buffer) in self.directory.sessions_oldest_first_from(walk.rank, walk.slot) {
            if !walk.visited.insert(slot) {
                continue;
            }

            walk.rank = tick;
            walk.slot = slot;
            if selection.filter.admits_session(name)
                && buffer.lowest_arrival_number().is_some_and(|first| first <= until)
            {
                return Ok(RecencyScanStep::Session((tick, Arc::clone(name))));
            }

            skipped += 1;
            if skipped == SKIPPED_SESSIONS_MAX {
                return Ok(RecencyScanStep::Paused);
            }
        }

        Ok(RecencyScanStep::End)
    }

    fn newest_sessions(
        &self,
        before: u64,
        count: usize,
        _: &mut Option<LatestSessionsSearch>,
        selection: &EventSelection<'_>,
    ) -> StoreResult<SessionBatch> {
        let entry = |(rank, name)| (rank, name, ());
        let by_rank = self.directory.names_newest_first().map(entry);
        let by_name_from = |start: &str| self.directory.names_in_order_from(start).map(entry);
        let search = NewestFirstSearch { ranks: 0..before, count, examined_max: usize::MAX };
        Ok(search.run(selection, by_rank, by_name_from, |()| true))
    }

    fn offer_session_names(&self, listing: &mut NameListing) -> StoreResult<()> {
        let start = listing.start();
        _ = self.directory.sessions_and_tombstones(Bound::Included(&start)).all(|(name, _)| listing.offer(name));
        Ok(())
    }

    fn summarize_session(&self, name: &str, selection: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>> {
        let Some(BufferOrTombstone::Held(session, buffer)) = self.directory.find_buffer_or_tombstone(name) else {
            return Ok(None);
        };
        let known = KnownAttributes { session: Some(name), ..KnownAttributes::default() };
        let takes_all = selection.times == ANY_TIME
            && buffer.last_arrival() <= selection.last_wanted_arrival()
            && selection.filter.match_known_attributes(known) == GroupMatch::All;
        let end = |order| {
            let mut raw = Vec::new();
            _ = self.directory.scan_session_events(session, order, &mut |event| {
                raw.extend_from_slice(event.raw);
                ControlFlow::Break(())
            });
            raw
        };
        let count = buffer.len() as u64;
        Ok(takes_all.then(|| MatchSummary {
            count,
            first: end(ScanOrder::After(None)),
            latest: end(ScanOrder::Before(None)),
        }))
    }
}
