//! One owner's replay buffers as an [`EventStore`].

mod merge;

use std::ops::Bound;
use std::sync::Arc;

use super::store::{
    ANY_TIME, ArrivalVisitor, EventSelection, EventStore, KeyRange, KeyedItem, LossHorizon, MatchSummary, SessionBatch,
    SessionFacts, SessionNeed, StoreMiss, StoreResult, WalkStep,
};
use crate::relay::buffer::ScanOrder;
use crate::relay::cursor::OwnerId;
use crate::relay::directory::{Directory, Kept};
use crate::relay::filter::partial::{GroupMatch, KnownAttributes};
use crate::relay::mail::walk::{ArrivalMerge, RecencyWalk};

/// The unwanted sessions that a walk skips for one page.
const SKIPPED_SESSIONS_MAX: usize = if cfg!(test) { 2 } else { 1024 };

pub(super) struct MemoryStore<'a> {
    pub(super) directory: &'a Directory,
    /// Whether a read by arrival stands in for live delivery without a cursor. It then repeats an event that was
    /// published again, and names each session that has lost events.
    pub(super) replaces_live: bool,
    /// Decides whether memory may serve a session.
    pub(super) may_serve: &'a dyn Fn(&str, SessionNeed) -> bool,
}

pub(super) fn facts_of(directory: &Directory, kept: &Kept<'_>) -> SessionFacts {
    let marks = *kept.marks();
    let (earliest, first_arrival, rank) = match kept {
        Kept::Held(session, buffer) => (buffer.earliest(), buffer.first_arrival(), directory.tick(*session)),
        Kept::Gone(_) => (marks.earliest_to_come(), None, 0),
    };
    let evicted = Some(marks.evicted_arrival()).filter(|arrival| *arrival > 0);
    let known_since = first_arrival.into_iter().chain(evicted).min().unwrap_or(u64::MAX);
    SessionFacts { marks, earliest, known_since, rank, has_uncertain_end: false }
}

impl EventStore for MemoryStore<'_> {
    fn horizon(&self) -> LossHorizon {
        let directory = self.directory;
        LossHorizon {
            removed: directory.newest_arrival(),
            forgotten: directory.forgotten_arrival(),
            ..LossHorizon::default()
        }
    }

    fn has_forgotten_unread(&self, lowest: u64, read_until: &dyn Fn(OwnerId) -> u64) -> StoreResult<bool> {
        Ok(self.directory.forgotten().has_unread(lowest, read_until))
    }

    fn session(&self, name: &str) -> StoreResult<Option<SessionFacts>> {
        Ok(self.directory.find_kept(name).map(|kept| facts_of(self.directory, &kept)))
    }

    fn open(&self, name: &str, need: SessionNeed) -> StoreResult<Option<SessionFacts>> {
        if (self.may_serve)(name, need) { self.session(name) } else { Err(StoreMiss) }
    }

    fn losses(
        &self,
        after: u64,
        _: &EventSelection<'_>,
        visit: &mut dyn FnMut(&str, &SessionFacts) -> bool,
    ) -> StoreResult<()> {
        let mut lossy =
            self.changed(after, Bound::Unbounded).filter(|(_, kept)| kept.marks().evicted_arrival() > after);
        let _visited_all = lossy.all(|(name, kept)| visit(name, &facts_of(self.directory, &kept)));
        Ok(())
    }

    fn by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(KeyedItem<'_>) -> bool,
    ) -> StoreResult<bool> {
        let Some((session, until)) = self.directory.session(name).zip(selection.until_of(name)) else {
            return Ok(true);
        };
        let order = match range {
            KeyRange::After(key) => ScanOrder::After(key),
            KeyRange::Before(key) => ScanOrder::Before(key),
        };
        Ok(self.directory.scan(session, order, &mut |event| event.arrival > until || visit(KeyedItem::Event(event))))
    }

    fn by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        self.merge_sessions(after, selection, merge, visitor);
        Ok(())
    }

    fn is_in_order(&self, selection: &EventSelection<'_>) -> StoreResult<bool> {
        let wanted = self.candidates(selection, 0, Bound::Unbounded).filter_map(|(name, kept)| match kept {
            Kept::Held(_, buffer) => Some(buffer).filter(|_| selection.filter.admits_session(name)),
            Kept::Gone(_) => None,
        });
        // Only a single merge can tell earlier evictions from those during the replay, and only if they arrived first.
        Ok(wanted.enumerate().all(|(count, buffer)| {
            count < merge::MERGED_SESSIONS_MAX
                && buffer.is_in_arrival_order()
                && buffer.first_arrival().is_none_or(|first| buffer.marks().evicted_arrival() < first)
        }))
    }

    fn next_oldest(&self, walk: &mut RecencyWalk, selection: &EventSelection<'_>) -> StoreResult<WalkStep> {
        let (until, mut skipped) = (selection.until(), 0);
        // A session in a reused slot began after the walk, so it has no wanted event.
        for (tick, slot, name, buffer) in self.directory.oldest_from(walk.rank, walk.slot) {
            if !walk.visited.insert(slot) {
                continue;
            }
            (walk.rank, walk.slot) = (tick, slot);
            if selection.filter.admits_session(name) && buffer.first_arrival().is_some_and(|first| first <= until) {
                return Ok(WalkStep::Session((tick, Arc::clone(name))));
            }
            skipped += 1;
            if skipped == SKIPPED_SESSIONS_MAX {
                return Ok(WalkStep::Paused);
            }
        }
        Ok(WalkStep::End)
    }

    fn newest(&self, before: u64, count: usize, selection: &EventSelection<'_>) -> StoreResult<SessionBatch> {
        let wanted =
            self.directory.ranked().filter(|(rank, name)| *rank < before && selection.filter.admits_session(name));
        let sessions: Vec<_> = wanted.take(count).map(|(rank, name)| (rank, Arc::clone(name))).collect();
        let next = sessions.last().filter(|_| sessions.len() == count).map(|(rank, _)| *rank);
        Ok(SessionBatch { sessions, next })
    }

    fn summary(&self, name: &str, selection: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>> {
        let Some(Kept::Held(session, buffer)) = self.directory.find_kept(name) else { return Ok(None) };
        let known = KnownAttributes { session: Some(name), ..KnownAttributes::default() };
        let takes_all = selection.times == ANY_TIME
            && buffer.last_arrival() <= selection.until()
            && selection.filter.matches_group(known) == GroupMatch::All;
        let end = |order| {
            let mut raw = Vec::new();
            self.directory.scan(session, order, &mut |event| {
                raw.extend_from_slice(event.raw);
                false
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
