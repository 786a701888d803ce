//! Presents `history.db` to a replay.

use std::cell::RefCell;
use std::rc::Rc;

use super::convert::{item_of, key_of, marks_of, place_key, position_of};
use super::label::SelectionQuery;
use crate::relay::mail::walk::{ArrivalMerge, RecencyWalk};
use crate::relay::replay::store::{
    ArrivalVisitor, EventSelection, EventStore, KeyRange, KeyedItem, LossHorizon, MatchSummary, SessionBatch,
    SessionFacts, StoreMiss, StoreResult, WalkStep,
};
use crate::store::history::{
    ArrivalBounds, HistoryDatabase, HistoryError, HistoryResult, OwnerId, PlaceOrder, ScannedEvent, ScannedPlace,
    StoredSession, StoredText,
};

/// The archive, for the duration of one read transaction.
pub(super) struct DiskStore<'a> {
    database: &'a HistoryDatabase,
    /// The session that was looked up last.
    current: RefCell<Option<Rc<StoredSession>>>,
    error: RefCell<Option<HistoryError>>,
}

impl<'a> DiskStore<'a> {
    pub(super) fn new(database: &'a HistoryDatabase) -> Self {
        Self { database, current: RefCell::default(), error: RefCell::default() }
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

    fn find(&self, name: &str) -> StoreResult<Option<Rc<StoredSession>>> {
        let mut current = self.current.borrow_mut();
        if current.as_ref().is_none_or(|current| *current.name != *name) {
            *current = self.checked(self.database.session(name))?.map(Rc::new);
        }
        Ok(current.clone())
    }

    fn facts(&self, session: &StoredSession) -> HistoryResult<SessionFacts> {
        let marks = marks_of(session);
        let earliest = match session.removed {
            Some(_) => self.database.earliest(session)?.and_then(position_of).or(marks.earliest_to_come()),
            None => marks.lowest_admitted(),
        };
        let (known_since, rank) = (session.id, session.last_arrival());
        Ok(SessionFacts { marks, earliest, known_since, rank, has_uncertain_end: false })
    }

    /// Returns the text of a session's first wanted event in `order`, unless it is damaged.
    fn first_text(
        &self,
        session: &StoredSession,
        order: PlaceOrder,
        selection: &EventSelection<'_>,
    ) -> StoreResult<Option<Vec<u8>>> {
        let mut first = None;
        self.checked(self.database.events(session, order, &SelectionQuery(selection), &mut |found, text| {
            if let StoredText::Intact(raw, _) = text {
                first = Some(raw.to_vec());
            }
            matches!(found, ScannedPlace::Skipped(..))
        }))?;
        Ok(first)
    }
}

impl EventStore for DiskStore<'_> {
    fn horizon(&self) -> LossHorizon {
        let ArrivalBounds { removed, forgotten, unattributed, .. } = self.database.bounds();
        let thinned = self.database.thinned();
        LossHorizon { removed, thinned: thinned.until, thinnings: thinned.version, forgotten, unattributed }
    }

    fn has_forgotten_unread(&self, lowest: u64, read_until: &dyn Fn(OwnerId) -> u64) -> StoreResult<bool> {
        self.checked(self.database.has_forgotten_unread(lowest, read_until))
    }

    fn session(&self, name: &str) -> StoreResult<Option<SessionFacts>> {
        self.checked(self.find(name)?.map(|session| self.facts(&session)).transpose())
    }

    fn losses(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(&str, &SessionFacts) -> bool,
    ) -> StoreResult<()> {
        self.checked(
            self.database.losses(after, &SelectionQuery(selection), &mut |session| {
                Ok(visit(&session.name, &self.facts(session)?))
            }),
        )
    }

    fn by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(KeyedItem<'_>) -> bool,
    ) -> StoreResult<bool> {
        let Some(session) = self.find(name)? else { return Ok(true) };
        let order = match range {
            KeyRange::After(key) => PlaceOrder::After(key.map(place_key)),
            KeyRange::Before(key) => PlaceOrder::Before(key.map(place_key)),
        };
        self.checked(self.database.events(
            &session,
            order,
            &SelectionQuery(selection),
            &mut |found, text| match found {
                ScannedPlace::Wanted(place) => visit(item_of(place, text)),
                ScannedPlace::Skipped(key, cost) => visit(KeyedItem::Skipped(key_of(key), cost)),
            },
        ))
    }

    fn by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        _merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        let is_finished = self.database.scan(after, &SelectionQuery(selection), &mut |event| match event {
            ScannedEvent::Wanted(name, place, text) => {
                visitor.item(name, item_of(place, text));
                visitor.advance(place.arrival, 0)
            }
            ScannedEvent::Skipped { arrival, cost } => visitor.advance(arrival, cost),
            ScannedEvent::Missing(arrival) => {
                visitor.loss(None, arrival);
                visitor.advance(arrival, 1)
            }
        });
        if self.checked(is_finished)? {
            visitor.advance(selection.until(), 0);
        }
        Ok(())
    }

    fn is_in_order(&self, selection: &EventSelection<'_>) -> StoreResult<bool> {
        self.checked(self.database.is_in_order(&SelectionQuery(selection)))
    }

    fn next_oldest(&self, walk: &mut RecencyWalk, selection: &EventSelection<'_>) -> StoreResult<WalkStep> {
        if walk.queue.is_empty() || walk.search.is_some() {
            walk.search = self.checked(self.database.oldest_sessions(
                walk.rank,
                walk.search,
                &mut walk.queue,
                &SelectionQuery(selection),
            ))?;
        }
        if walk.search.is_some() {
            return Ok(WalkStep::Paused);
        }
        let Some(next) = walk.queue.pop() else { return Ok(WalkStep::End) };
        walk.rank = next.0;
        Ok(WalkStep::Session(next))
    }

    fn newest(&self, before: u64, count: usize, selection: &EventSelection<'_>) -> StoreResult<SessionBatch> {
        let (sessions, next) =
            self.checked(self.database.latest_sessions(before, count, &SelectionQuery(selection)))?;
        Ok(SessionBatch { sessions, next })
    }

    fn summary(&self, name: &str, selection: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>> {
        let Some(session) = self.find(name)? else { return Ok(Some(MatchSummary::default())) };
        let Some(count) = self.checked(self.database.count(&session, &SelectionQuery(selection)))? else {
            return Ok(None);
        };
        if count == 0 {
            return Ok(Some(MatchSummary::default()));
        }
        let first = self.first_text(&session, PlaceOrder::After(None), selection)?;
        let latest = self.first_text(&session, PlaceOrder::Before(None), selection)?;
        Ok(first.zip(latest).map(|(first, latest)| MatchSummary { count, first, latest }))
    }
}
