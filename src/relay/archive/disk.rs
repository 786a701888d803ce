//! Presents `history.db` to a replay.

use std::cell::RefCell;
use std::ops::Bound;

use super::convert::{marks_of, place_key, position_of, stored};
use crate::relay::mail::walk::{ArrivalMerge, RecencyWalk};
use crate::relay::replay::store::{
    ArrivalVisitor, EventSelection, EventStore, KeyRange, KeyedItem, LossHorizon, MatchSummary, SessionBatch,
    SessionFacts, StoreMiss, StoreResult, WalkStep,
};
use crate::store::history::{
    EventPlace, HistoryDatabase, HistoryError, HistoryResult, PlaceOrder, ScannedEvent, StoredSession, StoredText,
};

/// How many names or places one query takes.
const QUERY_ROWS: u32 = 32;
/// How many sessions a walk finds ahead.
const QUEUE_MAX: usize = 1024;

/// The archive, for the duration of one read transaction.
pub(super) struct DiskStore<'a> {
    database: &'a HistoryDatabase,
    error: RefCell<Option<HistoryError>>,
}

impl<'a> DiskStore<'a> {
    pub(super) fn new(database: &'a HistoryDatabase) -> Self {
        Self { database, error: RefCell::default() }
    }

    /// Returns the error behind a [`StoreMiss`], if there was one.
    pub(super) fn finish(self) -> HistoryResult<()> {
        self.error.into_inner().map_or(Ok(()), Err)
    }

    fn checked<T>(&self, result: HistoryResult<T>) -> StoreResult<T> {
        result.map_err(|error| {
            self.error.replace(Some(error));
            StoreMiss
        })
    }

    /// Visits a session's places in `order`, until `visit` returns false. Returns whether all were visited.
    fn places(
        &self,
        session: &StoredSession,
        mut order: PlaceOrder,
        visit: &mut dyn FnMut(EventPlace) -> HistoryResult<bool>,
    ) -> StoreResult<bool> {
        loop {
            let places = self.checked(self.database.places(session, order, QUERY_ROWS))?;
            for place in &places {
                if !self.checked(visit(*place))? {
                    return Ok(false);
                }
            }
            let Some(last) = places.last() else { return Ok(true) };
            order = match order {
                PlaceOrder::After(_) => PlaceOrder::After(Some(last.key())),
                PlaceOrder::Before(_) => PlaceOrder::Before(Some(last.key())),
            };
        }
    }

    fn each_session(&self, visit: &mut dyn FnMut(StoredSession) -> StoreResult<()>) -> StoreResult<()> {
        let mut names = self.checked(self.database.names(Bound::Unbounded, QUERY_ROWS))?;
        while let Some(last) = names.last().cloned() {
            for name in &names {
                if let Some(session) = self.checked(self.database.session(name))? {
                    visit(session)?;
                }
            }
            names = self.checked(self.database.names(Bound::Excluded(&*last), QUERY_ROWS))?;
        }
        Ok(())
    }
}

fn item_of(place: EventPlace, text: StoredText<'_>) -> KeyedItem<'_> {
    match text {
        StoredText::Intact(raw) => KeyedItem::Event(stored(place, raw)),
        StoredText::Erased => KeyedItem::Skipped(stored(place, &[]).key(), 1),
        StoredText::Damaged => KeyedItem::Damaged(stored(place, &[]).key()),
    }
}

impl EventStore for DiskStore<'_> {
    fn horizon(&self) -> LossHorizon {
        let bounds = self.database.bounds();
        let lost = bounds.removed.max(bounds.erased);
        LossHorizon { removed: 0, forgotten: lost, unattributed: lost }
    }

    fn session(&self, name: &str) -> StoreResult<Option<SessionFacts>> {
        let Some(session) = self.checked(self.database.session(name))? else { return Ok(None) };
        let mut marks = marks_of(&session);
        let mut earliest = marks.lowest_admitted();
        if session.removed.is_some() {
            marks = marks.with_evicted_arrival(self.database.bounds().removed.min(session.last_arrival));
            earliest = marks.earliest_to_come();
            self.places(&session, PlaceOrder::After(None), &mut |place| {
                earliest = position_of(place.placement).filter(|_| place.is_sequenced).or(earliest);
                Ok(!place.is_sequenced)
            })?;
        }
        let (known_since, rank) = (session.id, session.last_arrival);
        Ok(Some(SessionFacts { marks, earliest, known_since, rank, has_uncertain_end: false }))
    }

    fn losses(&self, _after: u64, _visit: &mut dyn FnMut(&str, &SessionFacts) -> bool) -> StoreResult<()> {
        // The horizon reports every loss as unattributed.
        Ok(())
    }

    fn by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(KeyedItem<'_>) -> bool,
    ) -> StoreResult<bool> {
        let Some(until) = selection.until_of(name) else { return Ok(true) };
        let Some(session) = self.checked(self.database.session(name))? else { return Ok(true) };
        let order = match range {
            KeyRange::After(key) => PlaceOrder::After(key.map(place_key)),
            KeyRange::Before(key) => PlaceOrder::Before(key.map(place_key)),
        };
        self.places(&session, order, &mut |place| {
            if place.arrival > until || !selection.times.contains(&place.time_ms) {
                return Ok(visit(KeyedItem::Skipped(stored(place, &[]).key(), 1)));
            }
            self.database.event(&session, place, |text| visit(item_of(place, text)))
        })
    }

    fn by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        _merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        let (until, mut done) = (selection.until(), after);
        let is_wanted = |name: &str| selection.until_of(name).is_some();
        let is_finished = self.database.scan((after, until), &is_wanted, &mut |event| {
            match event {
                ScannedEvent::Wanted(name, place, text) => {
                    if Some(place.arrival) <= selection.until_of(name) {
                        visitor.item(name, item_of(place, text));
                    }
                    done = place.arrival;
                }
                ScannedEvent::Skipped { arrival, .. } => done = arrival,
                ScannedEvent::Missing => {
                    visitor.loss(None, done + 1);
                    return true;
                }
            }
            visitor.advance(done, 1)
        });
        if self.checked(is_finished)? {
            visitor.advance(until, 0);
        }
        Ok(())
    }

    fn is_in_order(&self, _selection: &EventSelection<'_>) -> StoreResult<bool> {
        let bounds = self.database.bounds();
        Ok(bounds.disordered <= bounds.removed)
    }

    fn next_oldest(&self, walk: &mut RecencyWalk, selection: &EventSelection<'_>) -> StoreResult<WalkStep> {
        if walk.queue.is_empty() {
            self.each_session(&mut |session| {
                let Some(until) = selection.until_of(&session.name) else { return Ok(()) };
                let mut rank = session.last_arrival;
                if rank > until {
                    let places = self.checked(self.database.places_arrived(&session, (0, until), u32::MAX))?;
                    rank = places.last().map_or(0, |place| place.arrival);
                }
                if rank > walk.rank {
                    walk.queue.insert(walk.queue.partition_point(|(other, _)| *other < rank), (rank, session.name));
                    walk.queue.truncate(QUEUE_MAX);
                }
                Ok(())
            })?;
            walk.queue.reverse();
        }
        let Some(next) = walk.queue.pop() else { return Ok(WalkStep::End) };
        walk.rank = next.0;
        Ok(WalkStep::Session(next))
    }

    fn newest(&self, before: u64, count: usize, selection: &EventSelection<'_>) -> StoreResult<SessionBatch> {
        let mut admits = |name: &str| selection.until_of(name).is_some();
        let found = self.database.latest_sessions(before, *selection.times.end(), count, &mut admits);
        let (sessions, reached) = self.checked(found)?;
        let next = if sessions.len() == count { sessions.last().map(|(rank, _)| *rank) } else { reached };
        Ok(SessionBatch { sessions, next })
    }

    fn summary(&self, _name: &str, _selection: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>> {
        Ok(None)
    }
}
