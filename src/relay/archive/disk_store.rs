//! Presents `history.db` to a replay.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;

use super::event_label::SelectionQuery;
use super::row_conversions::{
    from_database_position, session_watermarks, to_buffer_key, to_database_key, to_scan_item,
};
use crate::relay::mail::scan_state::{ArrivalMerge, RecencyScan};
use crate::relay::replay::event_store::{
    ArrivalVisitor, EventSelection, EventStore, KeyRange, LossWatermarks, MatchSummary, RecencyScanStep, ScanItem,
    SessionBatch, SessionMetadata, StoreResult, StoreUnavailable,
};
use crate::store::history::{
    ArrivalBounds, HistoryDatabase, HistoryError, HistoryResult, OwnerId, ScanOrder, ScannedEntry, ScannedEvent,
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

    /// Returns the error behind a [`StoreUnavailable`], if there was one.
    pub(super) fn into_recorded_error(self) -> HistoryResult<()> {
        self.error.into_inner().map_or(Ok(()), Err)
    }

    fn record_error_as_unavailable<T>(&self, result: HistoryResult<T>) -> StoreResult<T> {
        result.map_err(|error| {
            self.error.replace(Some(error));
            StoreUnavailable
        })
    }

    fn find_session(&self, name: &str) -> StoreResult<Option<Rc<StoredSession>>> {
        let mut current = self.current.borrow_mut();
        if current.as_ref().is_none_or(|current| *current.name != *name) {
            *current = self.record_error_as_unavailable(self.database.reader().session(name))?.map(Rc::new);
        }
        Ok(current.clone())
    }

    fn read_session_metadata(&self, session: &StoredSession) -> HistoryResult<SessionMetadata> {
        let marks = session_watermarks(session);
        let earliest = match session.removed {
            Some(_) => self
                .database
                .reader()
                .earliest_position(session)?
                .and_then(from_database_position)
                .or(marks.next_expected_position()),
            None => marks.lowest_admitted(),
        };
        let known_since = session.id;
        let rank = session.last_arrival();
        Ok(SessionMetadata { marks, earliest, known_since, rank, has_uncertain_end: false })
    }

    /// Returns the text of a session's first wanted event in `order`, unless it is damaged.
    fn first_event_text(
        &self,
        session: &StoredSession,
        order: ScanOrder,
        selection: &EventSelection<'_>,
    ) -> StoreResult<Option<Vec<u8>>> {
        let mut first = None;
        self.record_error_as_unavailable(self.database.reader().visit_session_events(
            session,
            order,
            &SelectionQuery(selection),
            &mut |found, text| {
                if let StoredText::Intact(raw, _) = text {
                    first = Some(raw.to_vec());
                }
                matches!(found, ScannedEntry::Skipped(..))
            },
        ))?;
        Ok(first)
    }
}

impl EventStore for DiskStore<'_> {
    fn loss_watermarks(&self) -> LossWatermarks {
        let ArrivalBounds { removed, forgotten, unattributed, .. } = self.database.arrival_bounds();
        let thinned = self.database.partly_evicted_range();
        LossWatermarks { removed, thinned: thinned.until, thinnings: thinned.version, forgotten, unattributed }
    }

    fn may_have_lost_unread_events(&self, lowest: u64, read_until: &dyn Fn(OwnerId) -> u64) -> StoreResult<bool> {
        self.record_error_as_unavailable(self.database.may_have_dropped_unread_events(lowest, read_until))
    }

    fn session_metadata(&self, name: &str) -> StoreResult<Option<SessionMetadata>> {
        self.record_error_as_unavailable(
            self.find_session(name)?.map(|session| self.read_session_metadata(&session)).transpose(),
        )
    }

    fn visit_losses(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(&str, &SessionMetadata) -> ControlFlow<()>,
    ) -> StoreResult<()> {
        self.record_error_as_unavailable(self.database.reader().visit_sessions_with_losses(
            after,
            &SelectionQuery(selection),
            &mut |session| Ok(visit(&session.name, &self.read_session_metadata(session)?).is_continue()),
        ))
    }

    fn scan_by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(ScanItem<'_>) -> ControlFlow<()>,
    ) -> StoreResult<ControlFlow<()>> {
        let Some(session) = self.find_session(name)? else { return Ok(ControlFlow::Continue(())) };
        let order = match range {
            KeyRange::After(key) => ScanOrder::After(key.map(to_database_key)),
            KeyRange::Before(key) => ScanOrder::Before(key.map(to_database_key)),
        };
        let is_finished = self.record_error_as_unavailable(self.database.reader().visit_session_events(
            &session,
            order,
            &SelectionQuery(selection),
            &mut |found, text| match found {
                ScannedEntry::Wanted(place) => visit(to_scan_item(place, text)).is_continue(),
                ScannedEntry::Skipped(key, cost) => visit(ScanItem::Skipped(to_buffer_key(key), cost)).is_continue(),
            },
        ))?;
        Ok(if is_finished { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }

    fn scan_by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        _merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        let is_finished = self.database.reader().scan_events_by_arrival(
            after,
            &SelectionQuery(selection),
            &mut |event| match event {
                ScannedEvent::Wanted(name, place, text) => {
                    visitor.on_item(name, to_scan_item(place, text));
                    visitor.mark_visited_up_to(place.arrival, 0).is_continue()
                }
                ScannedEvent::Skipped { arrival, cost } => visitor.mark_visited_up_to(arrival, cost).is_continue(),
                ScannedEvent::Missing(arrival) => {
                    visitor.on_loss(None, arrival);
                    visitor.mark_visited_up_to(arrival, 1).is_continue()
                }
            },
        );
        if self.record_error_as_unavailable(is_finished)? {
            _ = visitor.mark_visited_up_to(selection.last_wanted_arrival(), 0);
        }
        Ok(())
    }

    fn arrived_in_position_order(&self, selection: &EventSelection<'_>) -> StoreResult<bool> {
        self.record_error_as_unavailable(
            self.database.reader().did_events_arrive_in_position_order(&SelectionQuery(selection)),
        )
    }

    fn next_oldest_session(
        &self,
        walk: &mut RecencyScan,
        selection: &EventSelection<'_>,
    ) -> StoreResult<RecencyScanStep> {
        if walk.queue.is_empty() || walk.search.is_some() {
            walk.search = self.record_error_as_unavailable(self.database.reader().oldest_sessions(
                walk.rank,
                walk.search,
                &mut walk.queue,
                &SelectionQuery(selection),
            ))?;
        }
        if walk.search.is_some() {
            return Ok(RecencyScanStep::Paused);
        }
        let Some(next) = walk.queue.pop() else { return Ok(RecencyScanStep::End) };
        walk.rank = next.0;
        Ok(RecencyScanStep::Session(next))
    }

    fn newest_sessions(&self, before: u64, count: usize, selection: &EventSelection<'_>) -> StoreResult<SessionBatch> {
        let (sessions, next) = self.record_error_as_unavailable(self.database.reader().latest_sessions(
            before,
            count,
            &SelectionQuery(selection),
        ))?;
        Ok(SessionBatch { sessions, next })
    }

    fn summarize_session(&self, name: &str, selection: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>> {
        let Some(session) = self.find_session(name)? else { return Ok(Some(MatchSummary::default())) };
        let Some(count) = self.record_error_as_unavailable(
            self.database.reader().count_matching_events(&session, &SelectionQuery(selection)),
        )?
        else {
            return Ok(None);
        };
        if count == 0 {
            return Ok(Some(MatchSummary::default()));
        }
        let first = self.first_event_text(&session, ScanOrder::After(None), selection)?;
        let latest = self.first_event_text(&session, ScanOrder::Before(None), selection)?;
        Ok(first.zip(latest).map(|(first, latest)| MatchSummary { count, first, latest }))
    }
}
