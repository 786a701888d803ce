//! The queries that the database offers. [`IndexReader`] and [`EventIndex`](super::EventIndex) describe each one.

use super::HistoryDatabase;
use super::checksum::StoredText;
use super::index::{IndexReader, OldestSessionsSearch, RankedNames, ScanVisitor, ScannedEntry};
use super::query::IndexQuery;
use super::rows::{HistoryResult, ScanOrder, SortPosition, StoredSession};

impl HistoryDatabase {
    fn reader(&self) -> IndexReader<'_> {
        self.index.reader(&self.connection)
    }

    pub(crate) fn session(&self, name: &str) -> HistoryResult<Option<StoredSession>> {
        self.reader().session(name)
    }

    pub(crate) fn session_count(&self) -> u64 {
        self.index.session_count()
    }

    pub(crate) fn did_events_arrive_in_position_order(&self, query: &dyn IndexQuery) -> HistoryResult<bool> {
        self.reader().did_events_arrive_in_position_order(query)
    }

    pub(crate) fn scan_events_by_arrival(
        &self,
        after: u64,
        query: &dyn IndexQuery,
        visit: &mut ScanVisitor<'_>,
    ) -> HistoryResult<bool> {
        self.reader().scan_events_by_arrival(after, query, visit)
    }

    pub(crate) fn visit_session_events(
        &self,
        session: &StoredSession,
        order: ScanOrder,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(ScannedEntry, StoredText<'_>) -> bool,
    ) -> HistoryResult<bool> {
        self.reader().visit_session_events(session, order, query, visit)
    }

    pub(crate) fn earliest_position(&self, session: &StoredSession) -> HistoryResult<Option<SortPosition>> {
        self.reader().earliest_position(session)
    }

    pub(crate) fn count_matching_events(
        &self,
        session: &StoredSession,
        query: &dyn IndexQuery,
    ) -> HistoryResult<Option<u64>> {
        self.reader().count_matching_events(session, query)
    }

    pub(crate) fn latest_sessions(
        &self,
        before: u64,
        count: usize,
        query: &dyn IndexQuery,
    ) -> HistoryResult<(RankedNames, Option<u64>)> {
        self.reader().latest_sessions(before, count, query)
    }

    pub(crate) fn oldest_sessions(
        &self,
        after: u64,
        paused: Option<OldestSessionsSearch>,
        found: &mut RankedNames,
        query: &dyn IndexQuery,
    ) -> HistoryResult<Option<OldestSessionsSearch>> {
        self.reader().oldest_sessions(after, paused, found, query)
    }

    pub(crate) fn visit_sessions_with_losses(
        &self,
        after: u64,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(&StoredSession) -> HistoryResult<bool>,
    ) -> HistoryResult<()> {
        self.reader().visit_sessions_with_losses(after, query, visit)
    }

    pub(crate) fn take_found_damaged_event_flag(&mut self) -> bool {
        self.index.take_found_damaged_event_flag()
    }
}
