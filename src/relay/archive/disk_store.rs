//! Presents `history.db` to a replay: its events, and what it knows about the events that it has lost.
//!
//! `relay/replay/gap.rs` decides who gets a gap notice. This comment lists the losses of this store, and what that rule
//! makes of each. Eviction from the replay buffers is not a loss, because the read then goes to the disk. Nor is a
//! restart or a crash of the process, or a failed write: an event is committed before any consumer receives it.
//!
//! # Losses in a known session
//!
//! - **Retention** expires the oldest events of all sessions, at the age or size limit. It raises
//!   [`LossWatermarks::removed`].
//! - **Fair eviction** removes only the heaviest principals' oldest events, at the size limit. It raises
//!   [`LossWatermarks::thinned`] and [`LossWatermarks::thinnings`].
//!
//! For both, each session records the highest position and arrival number that it has lost, and stays as a *tombstone*
//! when its last event is gone. [`EventStore::visit_losses`] and [`SessionMetadata::marks`] report those numbers. A
//! consumer gets a notice if a session that it watches has lost an event beyond its cursor or position. Whether that
//! event matched the rest of the filter is no longer known.
//!
//! For example, everything up to 10 expires, of which session A had event 8 and session B event 10. A cursor at 9 gets
//! a notice if it watches B or all sessions, and none if its filter names only A.
//!
//! # Forgotten sessions
//!
//! **Erasure** deletes a session together with its name. So does **dropping a tombstone**, when tombstones exceed their
//! share of the size limit. Both raise [`LossWatermarks::forgotten`] to the session's last arrival number. A cursor
//! below that watermark gets a notice, with two exceptions:
//!
//! - Its filter names only sessions that the store has known since the cursor or before
//!   ([`SessionMetadata::known_since`]).
//! - Its entry for each erased session's core is at or above that session's last event, and neither retention nor fair
//!   eviction has passed its lowest entry ([`EventStore::may_have_lost_unread_events`]).
//!
//! # Losses in any session
//!
//! These raise [`LossWatermarks::unattributed`]. Every cursor below it gets a notice, whichever sessions it watches.
//!
//! - A **restored backup** lacks whatever the original stored later (`store/history/backup.rs`). The notice's reason is
//!   `evicted`, or `unknown-cursor` if the cursor's process started after the backup was made.
//! - A **power failure** can undo the commits since the last sync, and a **disk snapshot** lacks the later ones
//!   (`store/history/unclean_stop.rs`).
//! - A **run without the history** has stored nothing (`store/history/runs_without_history.rs`). It does not count if
//!   it stopped cleanly without receiving an event, or if its snapshot supplied its events.
//! - An **imported snapshot** lacks the events that its buffers had evicted (`snapshot_import.rs`).
//! - A **file of schema 2** did not record whose events it had removed (`store/history/index/migrate.rs`).
//!
//! The first three have no arrival numbers for their lost events. They use up one new number, above all earlier
//! cursors.
//!
//! A consumer that resumes by position gets a notice if the event at that position arrived before such a loss
//! ([`EventStore::last_unvouched_arrival`]). A list of sessions shows which of them began later
//! ([`EventStore::began_after_loss`]), so that their export needs no warning.
//!
//! # Losses that only a cursor shows
//!
//! A **volume that is rolled back in place** has no trace of the later commits, so no watermark rises.
//! But each process records the arrival number at which it began (`process_registration.rs`), and a cursor that is
//! beyond the end of its own process gets a notice (`relay/cursor/`). A cursor that covers none of the lost events
//! gets no notice, and a consumer that resumes by position may get none. A cursor of a process that the file does not
//! list always gets one, as after the file was **deleted or emptied**.
//!
//! # Damage
//!
//! Damage raises no watermark. Each read that meets it reports it at that point, even to a consumer that asked only for
//! whatever is stored.
//!
//! | Damage | Report | The consumer |
//! |---|---|---|
//! | An event is unreadable, and its key is known | [`ScanItem::Damaged`] | gets a notice in its place |
//! | A scan by arrival finds no intact row or name | [`ArrivalVisitor::on_loss`] | gets a notice if it has a cursor |
//! | SQLite fails | [`StoreUnavailable`] | is disconnected, and can retry |
//!
//! In the second case, a consumer without a cursor is made to reconnect, because its notices must name a session.
//!
//! A missing row in the index by position or by recency is not detected. A read that relies on it can miss events
//! without a notice. The index by arrival does detect its missing rows. A cursor normally uses that index, but may
//! use the others if its filter or token restricts the sessions, or if it is `start` and a session is disordered.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;

use super::event_label::SelectionQuery;
use super::row_conversions::{
    from_database_position, session_watermarks, to_buffer_key, to_database_key, to_scan_item,
};
use crate::relay::event::Position;
use crate::relay::filter::Filter;
use crate::relay::mail::name_listing::NameListing;
use crate::relay::mail::scan_state::{ArrivalMerge, RecencyScan};
use crate::relay::replay::event_store::{
    ANY_TIME, ArrivalVisitor, EventSelection, EventStore, KeyRange, LossWatermarks, MatchSummary, RecencyScanStep,
    ScanItem, SessionBatch, SessionMetadata, StoreResult, StoreUnavailable,
};
use crate::store::history::{
    ArrivalBounds, HistoryDatabase, HistoryError, HistoryResult, LatestSessionsSearch, OwnerId, ScanOrder,
    ScannedEntry, ScannedEvent, StoredSession, StoredText,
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
        let known_since = session.id.began_at();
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
        _ = self.record_error_as_unavailable(self.database.reader().visit_session_events(
            session,
            order,
            &SelectionQuery(selection),
            &mut |found, text| {
                if let StoredText::Intact(raw, _) = text {
                    first = Some(raw.to_vec());
                }
                match found {
                    ScannedEntry::Wanted(_) => ControlFlow::Break(()),
                    ScannedEntry::Skipped { .. } => ControlFlow::Continue(()),
                }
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

    fn last_unvouched_arrival(&self) -> u64 {
        self.database.arrival_bounds().unattributed
    }

    fn began_after_loss(&self, name: &str, selection: &EventSelection<'_>) -> StoreResult<bool> {
        let loss = self.last_unvouched_arrival();
        let Some(began_at) = self.find_session(name)?.map(|session| session.id.began_at()) else { return Ok(false) };
        if loss == 0 || began_at <= loss {
            return Ok(false);
        }

        let all = EventSelection { filter: &Filter::everything(), times: ANY_TIME, ..*selection };
        let mut is_beginning = false;
        _ = self.scan_by_position(name, KeyRange::After(None), &all, &mut |item| {
            if let ScanItem::Event(first) = item {
                is_beginning = first.arrival == began_at && first.position == Some(Position { epoch: 0, seq: 0 });
            }
            ControlFlow::Break(())
        })?;
        Ok(is_beginning)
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
            &mut |session| Ok(visit(&session.name, &self.read_session_metadata(session)?)),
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
        self.record_error_as_unavailable(self.database.reader().visit_session_events(
            &session,
            order,
            &SelectionQuery(selection),
            &mut |found, text| match found {
                ScannedEntry::Wanted(place) => visit(to_scan_item(place, text)),
                ScannedEntry::Skipped { key, cost } => visit(ScanItem::Skipped(to_buffer_key(key), cost)),
            },
        ))
    }

    fn scan_by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        _merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        let flow =
            self.database.reader().scan_events_by_arrival(
                after,
                &SelectionQuery(selection),
                &mut |event| match event {
                    ScannedEvent::Wanted(name, place, text) => {
                        visitor.on_item(name, to_scan_item(place, text));
                        visitor.mark_visited_up_to(place.arrival, 0)
                    }
                    ScannedEvent::Skipped { arrival, cost } => visitor.mark_visited_up_to(arrival, cost),
                    ScannedEvent::Missing(arrival) => {
                        visitor.on_loss(None, arrival);
                        visitor.mark_visited_up_to(arrival, 1)
                    }
                },
            );
        if self.record_error_as_unavailable(flow)?.is_continue() {
            // The database does not report the unwanted or unused numbers after its last item.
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
                walk.search.clone(),
                &mut walk.queue,
                &SelectionQuery(selection),
            ))?;
        }
        if walk.search.is_some() {
            return Ok(RecencyScanStep::Paused);
        }
        let Some((rank, name)) = walk.queue.pop() else { return Ok(RecencyScanStep::End) };
        walk.rank = rank;
        Ok(RecencyScanStep::Session((rank, name)))
    }

    fn newest_sessions(
        &self,
        before: u64,
        count: usize,
        search: &mut Option<LatestSessionsSearch>,
        selection: &EventSelection<'_>,
    ) -> StoreResult<SessionBatch> {
        let (sessions, next) = self.record_error_as_unavailable(self.database.reader().latest_sessions(
            before,
            count,
            search,
            &SelectionQuery(selection),
        ))?;
        Ok(SessionBatch { sessions, next })
    }

    fn offer_session_names(&self, listing: &mut NameListing) -> StoreResult<()> {
        let start = listing.start();
        self.record_error_as_unavailable(self.database.reader().visit_names_from(&start, |name| listing.offer(name)))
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
