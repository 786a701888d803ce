//! The catalog and the loaded chunks as an [`EventStore`]. A miss records what must happen before the read can go on.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::cache::{CachedChunk, ChunkCache};
use super::catalog::StreamCatalog;
use super::catalog_session::{CatalogSession, SessionPart, preceding_position};
use super::chunk::{ChunkKind, ChunkRequest, StreamChunk};
use super::filter_search::FilterSearch;
use crate::relay::buffer::{EventSortKey, Marks, StoredEvent};
use crate::relay::cursor::UncheckedTag;
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::GroupMatch;
use crate::relay::mail::cluster::StreamPageRequest;
use crate::relay::mail::read_progress::{PageSource, ReplayPhase};
use crate::relay::mail::replay_page::CachedSession;
use crate::relay::mail::scan_state::{ArrivalMerge, RecencyScan};
use crate::relay::replay::event_store::{
    ArrivalVisitor, EventSelection, EventStore, KeyRange, LossWatermarks, MatchSummary, RecencyScanStep, ScanItem,
    SessionBatch, SessionMetadata, SessionRequirement, StoreResult, StoreUnavailable,
};

/// If a cursor's filter names at most this many sessions, only their subjects are read.
const SUBJECTS_MAX: usize = 32;
/// The catalog entries that a walk examines for one page.
const SEARCHED_SESSIONS_MAX: usize = 2048;
/// The catalog entries that a list queues at once. It would miss any other that is written while it waits for NATS.
const QUEUED_SESSIONS_MAX: usize = 8192;
/// The parts of a session that the catalog cannot divide.
const UNDIVIDED: &[SessionPart] = &[SessionPart { after: 0, position: None, events: 0, unverified: None }];

pub(super) enum MissReason {
    Chunk(ChunkRequest),
    /// The owner must continue, with this source.
    Memory(PageSource),
}

pub(super) struct StreamStore<'a> {
    catalog: &'a StreamCatalog,
    cache: &'a ChunkCache,
    search: Option<&'a FilterSearch>,
    /// The request's last arrival number.
    until: u64,
    unchecked: Option<UncheckedTag>,
    /// The session for which the owner passed the request on, and what its memory has of that.
    requested: Option<Arc<str>>,
    cached: Option<CachedSession>,
    /// Whether the request resumes that session from a position.
    is_resume: bool,
    need: Cell<Option<MissReason>>,
}

impl<'a> StreamStore<'a> {
    pub(super) fn new(
        catalog: &'a StreamCatalog,
        cache: &'a ChunkCache,
        search: Option<&'a FilterSearch>,
        read: &StreamPageRequest,
    ) -> Self {
        let progress = &read.request.progress;
        Self {
            catalog,
            cache,
            search,
            until: progress.until.min(catalog.last_read_arrival()),
            unchecked: progress.joint.as_ref().and_then(|range| range.unchecked),
            requested: progress.requested_session().cloned(),
            cached: read.cached,
            is_resume: matches!(&progress.phase, ReplayPhase::Positions { asked, .. }
                if asked.front().is_some_and(|first| first.last_seen_position().is_some())),
            need: Cell::new(None),
        }
    }

    /// Returns whether the request's cursor would skip records that a restore may have replaced.
    pub(super) fn rejects_cursor(&self) -> bool {
        self.unchecked.is_some_and(|(_, highest)| self.catalog.may_retain_events_before(highest))
    }

    pub(super) fn into_miss_reason(self) -> Option<MissReason> {
        self.need.into_inner()
    }

    fn fail_with_miss_reason<T>(&self, need: MissReason) -> StoreResult<T> {
        self.need.set(Some(need));
        Err(StoreUnavailable)
    }

    /// Returns the parts of a session that may have events.
    fn session_parts(&self, name: &str) -> &'a [SessionPart] {
        let catalog = self.catalog;
        let floor = self.catalog.last_expired_arrival();
        match catalog.session(name) {
            None if !catalog.may_have_dropped_session(name) => &[],
            Some(session) if session.last_arrival() <= floor => &[],
            _ => self.catalog.fully_indexed_session(name).map_or(UNDIVIDED, |session| session.unexpired_parts(floor)),
        }
    }

    fn cached_part_or_miss(&self, name: &str, parts: &[SessionPart], index: usize) -> StoreResult<&'a CachedChunk> {
        let request = chunk_request_for_part(name, parts, index);
        let newest = self.catalog.session(name).map(|session| session.last_arrival());
        match self.cache.find_session_part(&request.key, request.until.or(newest).unwrap_or(u64::MAX).min(self.until)) {
            Some(part) => Ok(part),
            None => self.fail_with_miss_reason(MissReason::Chunk(request)),
        }
    }

    /// Makes sure that the catalog knows which of a session's events in `(after, until]` are duplicates.
    fn require_duplicates_identified(&self, session: &CatalogSession, after: u64, until: u64) -> StoreResult<()> {
        let parts = session.unexpired_parts(after.max(self.catalog.last_expired_arrival()));
        let after = after.max(self.catalog.last_expired_arrival());
        let mut begun = parts.iter().take_while(|part| part.after < until);
        match begun.position(|part| part.unverified.is_some_and(|(first, last)| first <= until && last > after)) {
            Some(index) => {
                self.fail_with_miss_reason(MissReason::Chunk(chunk_request_for_part(session.name(), parts, index)))
            }
            None => Ok(()),
        }
    }

    /// Makes sure that the catalog has the exact rank and size of every wanted session.
    fn prepare_search(&self, selection: &EventSelection<'_>) -> StoreResult<()> {
        let mut wanted =
            self.catalog.unverified_sessions().filter(|session| session_may_match_selection(session, selection));
        wanted.try_for_each(|session| self.require_duplicates_identified(session, 0, self.until))
    }

    /// Returns whether the session's events from before memory's first cannot matter to the read.
    fn do_buffered_events_suffice(&self, name: &str, cached: &CachedSession, need: SessionRequirement) -> bool {
        let Some(session) = self.catalog.fully_indexed_session(name).filter(|_| cached.needs_confirmation) else {
            return false;
        };
        let reaches_back =
            matches!(need, SessionRequirement::Events(from) if cached.earliest.is_some() && cached.earliest <= from);
        let has_all =
            session.first_known_arrival() >= cached.known_since && !self.session_start_may_have_expired(&cached.marks);
        has_all || (reaches_back && session.has_no_late_or_duplicate_events())
    }

    /// Returns whether a session's lowest known position suggests that its beginning expired before this relay saw it.
    fn session_start_may_have_expired(&self, marks: &Marks) -> bool {
        self.catalog.loss_watermarks().forgotten > 0 && marks.lowest_admitted().is_some_and(|lowest| lowest.seq > 1)
    }

    /// Returns a session's facts, given its first part.
    fn metadata_from_first_part(&self, name: &str, part: &StreamChunk) -> Option<SessionMetadata> {
        let known = self
            .catalog
            .session(name)
            .map(|session| session.session_metadata(self.catalog.last_expired_arrival(), Some(part)));
        if part.events.is_empty() && known.is_none()
            || self.catalog.fully_indexed_session(name).is_some() && !part.is_truncated()
        {
            return known;
        }
        let known = known.unwrap_or_default();
        let highest = part.events.last().and_then(|last| last.key.sort_position()).max(known.marks.highest_admitted());
        let lowest = part.earliest_position().max(part.certain_from.filter(|_| self.is_resume));
        let has_lost = part.is_truncated() || known.marks.has_evicted_any_event();
        let removed = has_lost.then(|| (lowest.map_or(highest, preceding_position), true));
        let agent = if part.agent == 0 { known.marks.agent() } else { part.agent };
        let lost = part.holes.last().copied().unwrap_or(0).max(known.marks.evicted_arrival());
        let marks = Marks::from_archive(lowest.or(highest), highest, removed, agent).with_evicted_arrival(lost);
        let earliest = lowest.or(marks.next_expected_position());
        Some(SessionMetadata { marks, earliest, has_uncertain_end: part.has_uncertain_end, ..known })
    }

    /// Returns the facts that a read of a session's events needs.
    fn exact_session_metadata(&self, name: &str) -> StoreResult<Option<SessionMetadata>> {
        let parts = self.session_parts(name);
        let known = self
            .catalog
            .session(name)
            .map(|session| session.session_metadata(self.catalog.last_expired_arrival(), None));
        if parts.is_empty() || (parts.len() > 1 && known.is_some_and(|known| !known.marks.has_evicted_any_event())) {
            return Ok(known);
        }
        let part = &self.cached_part_or_miss(name, parts, 0)?.chunk;
        // Memory may have what NATS has lost. But a redelivered old event there can also hide a gap after it.
        let reaches_further = |cached: CachedSession| {
            part.earliest_position()
                .is_none_or(|own| cached.earliest < Some(own) && !cached.marks.may_have_gap_after(own))
        };
        if part.is_truncated() && parts.len() == 1 && self.cached.is_some_and(reaches_further) {
            return self.fail_with_miss_reason(MissReason::Memory(PageSource::Memory));
        }
        Ok(self.metadata_from_first_part(name, part))
    }
}

fn chunk_request_for_part(name: &str, parts: &[SessionPart], index: usize) -> ChunkRequest {
    ChunkRequest {
        key: (ChunkKind::Part(name.into()), parts[index].after),
        until: parts.get(index + 1).map(|next| next.after),
    }
}

fn session_may_match_selection(session: &CatalogSession, selection: &EventSelection<'_>) -> bool {
    let has_begun = |until| session.first_known_arrival() <= until || !session.is_fully_indexed();
    selection.last_arrival_for_session(session.name()).is_some_and(has_begun)
        && session.match_against_filter(selection.filter, &selection.times) != GroupMatch::None
}

/// Visits the events of a part that are in `range`. `cut` stands for the part's lost beginning.
fn visit_part_events(
    part: &StreamChunk,
    cut: Option<EventSortKey>,
    (range, until): (KeyRange, u64),
    visit: &mut dyn FnMut(ScanItem<'_>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let (cut, events) = match range {
        KeyRange::After(key) => {
            (cut.filter(|_| cut > key), &part.events[part.events.partition_point(|event| Some(event.key) <= key)..])
        }
        KeyRange::Before(key) => {
            let is_before = |own: &EventSortKey| key.is_none_or(|key| *own < key);
            (cut.filter(is_before), &part.events[..part.events.partition_point(|event| is_before(&event.key))])
        }
    };

    let events = events
        .iter()
        .filter(|event| event.key.arrival() <= until)
        .map(|event| ScanItem::Event(event.as_stored_event()));
    let mut items = cut.map(ScanItem::Damaged).into_iter().chain(events);
    match range {
        KeyRange::After(_) => items.try_for_each(visit),
        KeyRange::Before(_) => items.rev().try_for_each(visit),
    }
}

impl EventStore for StreamStore<'_> {
    fn loss_watermarks(&self) -> LossWatermarks {
        let horizon = self.catalog.loss_watermarks();
        // An unconfirmed tag here belongs to a cursor that precedes every retained record, so any event may be lost.
        let is_invalid = self.unchecked.is_some();
        LossWatermarks { unattributed: if is_invalid { self.until } else { horizon.unattributed }, ..horizon }
    }

    fn session_metadata(&self, name: &str) -> StoreResult<Option<SessionMetadata>> {
        Ok(self
            .catalog
            .session(name)
            .map(|session| session.session_metadata(self.catalog.last_expired_arrival(), None)))
    }

    fn open_session(&self, name: &str, need: SessionRequirement) -> StoreResult<Option<SessionMetadata>> {
        if self.requested.as_ref().is_some_and(|requested| **requested != *name) {
            return self.fail_with_miss_reason(MissReason::Memory(PageSource::Any));
        }
        if let Some(cached) = self.cached.filter(|cached| self.do_buffered_events_suffice(name, cached, need)) {
            return self.fail_with_miss_reason(MissReason::Memory(PageSource::Confirmed(cached.last_arrival)));
        }

        match (need, self.catalog.session(name)) {
            (SessionRequirement::Rank, session) => {
                session.map_or(Ok(()), |session| {
                    self.require_duplicates_identified(session, session.last_unique_arrival(), self.until)
                })?;
                self.session_metadata(name)
            }
            (SessionRequirement::HighestPosition, _) if self.catalog.fully_indexed_session(name).is_some() => {
                self.session_metadata(name)
            }
            (SessionRequirement::HighestPosition | SessionRequirement::Events(_), _) => {
                Ok(self.exact_session_metadata(name)?.map(|mut facts| {
                    let marks = facts.marks;
                    if !marks.has_evicted_any_event() && self.session_start_may_have_expired(&marks) {
                        let removed = Some((marks.lowest_admitted().and_then(preceding_position), true));
                        facts.marks = Marks::from_archive(
                            marks.lowest_admitted(),
                            marks.highest_admitted(),
                            removed,
                            marks.agent(),
                        );
                    }
                    facts
                }))
            }
        }
    }

    fn visit_losses(
        &self,
        after: u64,
        _: &EventSelection<'_>,
        visit: &mut dyn FnMut(&str, &SessionMetadata) -> ControlFlow<()>,
    ) -> StoreResult<()> {
        let floor = self.catalog.last_expired_arrival();
        let ranked = self.catalog.sessions_by_last_unique_arrival(after + 1..).map(|(_, session)| session);
        // An unverified event does not raise its session's rank.
        let unverified = self.catalog.unverified_sessions().filter(|session| session.last_unique_arrival() <= after);
        let mut lossy = ranked.chain(unverified).filter(|session| session.first_known_arrival() <= floor);
        _ = lossy.try_for_each(|session| visit(session.name(), &session.session_metadata(floor, None)));
        Ok(())
    }

    fn scan_by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(ScanItem<'_>) -> ControlFlow<()>,
    ) -> StoreResult<ControlFlow<()>> {
        let (Some(until), parts @ [_, later @ ..]) =
            (selection.last_arrival_for_session(name), self.session_parts(name))
        else {
            return Ok(ControlFlow::Continue(()));
        };

        let last = later.partition_point(|part| part.after < until);
        let start = |part: &SessionPart| EventSortKey::new(part.position, 0);
        let indexes: &mut dyn Iterator<Item = usize> = match range {
            KeyRange::After(key) => &mut (later.partition_point(|part| Some(start(part)) <= key)..=last),
            KeyRange::Before(key) => {
                &mut (0..=later[..last].partition_point(|part| key.is_none_or(|key| start(part) < key))).rev()
            }
        };

        for index in indexes {
            let CachedChunk { chunk, is_half_read, .. } = self.cached_part_or_miss(name, parts, index)?;
            // A resume and `/history` learn from the facts that an undivided session's beginning is cut off.
            let cut =
                (chunk.is_truncated() && (parts.len() > 1 || matches!(range, KeyRange::After(None)))).then(|| {
                    let next = chunk.earliest_position().or(parts.get(index + 1).and_then(|next| next.position));
                    let highest = || self.catalog.session(name)?.session_metadata(0, None).marks.highest_admitted();
                    let key = EventSortKey::new(next.map_or_else(highest, preceding_position), chunk.until);
                    chunk.events.first().map_or(key, |first| key.min(first.key.with_arrival(first.key.arrival() - 1)))
                });

            let certain = chunk.certain_from.filter(|_| self.is_resume).map(|first| EventSortKey::new(Some(first), 0));
            let range = if let KeyRange::After(key) = range { KeyRange::After(key.max(certain)) } else { range };
            // The chunk may have been loaded before the session was divided here.
            let until = later.get(index).map_or(until, |next| next.after.min(until));
            is_half_read.set(visit_part_events(chunk, cut, (range, until), visit).is_break());

            // Passing the boundary lets the read continue without this part.
            let boundary = match range {
                KeyRange::After(_) => later[..last].get(index),
                KeyRange::Before(_) => later[..index].last(),
            };
            if is_half_read.get() || boundary.is_some_and(|part| visit(ScanItem::Skipped(start(part), 0)).is_break()) {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn scan_by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        _: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        let after = after.max(self.catalog.last_expired_arrival());
        if after >= self.until {
            _ = visitor.mark_visited_up_to(selection.last_wanted_arrival(), 0);
            return Ok(());
        }

        let names = selection.named_sessions(SUBJECTS_MAX).map(|names| names.into_iter().cloned().collect());
        let key = (ChunkKind::Window(names), after);
        let CachedChunk { chunk, is_half_read, .. } = match self.cache.find_window_at_arrival(&key) {
            Ok(window) => window,
            Err(until) => return self.fail_with_miss_reason(MissReason::Chunk(ChunkRequest { key, until })),
        };

        // The horizon already accounts for the losses that were found earlier.
        if let Some(hole) =
            chunk.holes.last().filter(|hole| **hole > after.max(self.catalog.loss_watermarks().unattributed))
        {
            visitor.on_loss(None, *hole);
        }

        is_half_read.set(true);
        let ahead = &chunk.events[chunk.events.partition_point(|event| event.key.arrival() <= after)..];
        for event in ahead.iter().take_while(|event| event.key.arrival() <= self.until) {
            let arrival = event.key.arrival();
            if selection.last_arrival_for_session(&event.session) >= Some(arrival) {
                let session = self.catalog.session(&event.session);
                session.map_or(Ok(()), |session| self.require_duplicates_identified(session, arrival - 1, arrival))?;
                if session.is_none_or(|session| !session.is_duplicate(arrival)) {
                    let placement = event.position.or_else(|| session?.highest_position_before(event));
                    visitor
                        .on_item(&event.session, ScanItem::Event(StoredEvent { placement, ..event.as_stored_event() }));
                }
            }
            if visitor.mark_visited_up_to(arrival, 1).is_break() {
                return Ok(());
            }
        }

        is_half_read.set(false);
        _ = visitor.mark_visited_up_to(chunk.until, 0);
        Ok(())
    }

    fn arrived_in_position_order(&self, selection: &EventSelection<'_>) -> StoreResult<bool> {
        if let Some(names) = selection.named_sessions(SUBJECTS_MAX) {
            return Ok(names.iter().all(|name| {
                self.catalog.fully_indexed_session(name).is_some_and(CatalogSession::has_no_late_or_duplicate_events)
            }));
        }
        self.prepare_search(selection)?;
        let mut sessions = self.catalog.sessions_by_last_unique_arrival(self.catalog.last_expired_arrival() + 1..);
        Ok(!sessions.any(|(_, session)| session.is_disordered() && session_may_match_selection(session, selection)))
    }

    fn can_list_all_sessions(&self) -> bool {
        !self.catalog.has_dropped_sessions()
    }

    fn may_omit_sessions(&self, selection: &EventSelection<'_>) -> bool {
        let catalog = self.catalog;
        let grants = selection.filter.grants();
        // The result must not confirm a scoped token's guess at the names or attributes of other sessions.
        let is_hidden = |name: &str| grants.is_some_and(|grants| !grants.may_reveal_session(name, None));
        let filter = if grants.is_some() { &Filter::everything() } else { selection.filter };
        let may_lack =
            |name: &str| is_hidden(name) || (catalog.session(name).is_none() && catalog.may_have_dropped_session(name));
        catalog.dropped_sessions().may_match_filter(filter, &selection.times, catalog.last_expired_arrival())
            && selection.named_sessions(usize::MAX).is_none_or(|names| names.iter().any(|name| may_lack(name)))
    }

    fn next_oldest_session(
        &self,
        walk: &mut RecencyScan,
        selection: &EventSelection<'_>,
    ) -> StoreResult<RecencyScanStep> {
        if walk.rank == 0 {
            self.prepare_search(selection)?;
        }
        for (count, (slot, session)) in self
            .catalog
            .sessions_by_last_unique_arrival(walk.rank.max(self.catalog.last_expired_arrival()) + 1..)
            .enumerate()
        {
            walk.rank = session.last_unique_arrival();
            if walk.visited.insert(slot) && session_may_match_selection(session, selection) {
                return Ok(RecencyScanStep::Session((session.last_unique_arrival(), Arc::clone(session.name()))));
            }
            if count == SEARCHED_SESSIONS_MAX {
                return Ok(RecencyScanStep::Paused);
            }
        }
        Ok(RecencyScanStep::End)
    }

    fn newest_sessions(&self, before: u64, _: usize, selection: &EventSelection<'_>) -> StoreResult<SessionBatch> {
        self.prepare_search(selection)?;
        let retained = self
            .catalog
            .sessions_by_last_unique_arrival(..before)
            .rev()
            .take_while(|(_, session)| session.last_unique_arrival() > self.catalog.last_expired_arrival());
        let mut batch = SessionBatch::default();
        for (examined, (_, session)) in retained.enumerate() {
            if examined == QUEUED_SESSIONS_MAX {
                batch.next = Some(session.last_unique_arrival() + 1);
                break;
            }
            batch.sessions.extend(
                session_may_match_selection(session, selection)
                    .then(|| (session.last_unique_arrival(), Arc::clone(session.name()))),
            );
        }
        Ok(batch)
    }

    fn summarize_session(&self, name: &str, selection: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>> {
        if let Some((search, session)) = self.search.zip(self.catalog.session(name))
            && search.excludes_session(self.catalog, session, &selection.times, self.until)
        {
            return Ok(Some(MatchSummary::default()));
        }

        let session = self
            .catalog
            .fully_indexed_session(name)
            .filter(|session| session.match_against_filter(selection.filter, &selection.times) == GroupMatch::All);
        let (Some(session), Some(until), all @ [_, later @ ..]) =
            (session, selection.last_arrival_for_session(name), self.session_parts(name))
        else {
            return Ok(None);
        };

        let last = later.partition_point(|part| part.after < until);
        let [first, latest] = session.first_and_latest_events().clone();
        let is_trimmed = session.has_expired_events(self.catalog.last_expired_arrival());
        let needs_first = is_trimmed || first.is_empty();
        let needs_last = session.last_arrival() > until || latest.is_empty();

        let mut summary = MatchSummary { count: 0, first, latest };
        for (index, part) in all[..=last].iter().enumerate() {
            if !(index == 0 && needs_first || index == last && needs_last) {
                summary.count += part.events;
                continue;
            }

            let until = later.get(index).map_or(until, |next| next.after.min(until));
            let events = self
                .cached_part_or_miss(name, all, index)?
                .chunk
                .events
                .iter()
                .filter(|event| event.key.arrival() <= until);
            let Some((first, latest)) = events.clone().next().zip(events.clone().next_back()) else { return Ok(None) };

            summary.count += events.count() as u64;
            if index == 0 {
                summary.first = first.raw.to_vec();
            }
            if index == last {
                summary.latest = latest.raw.to_vec();
            }
        }

        Ok(Some(summary))
    }
}
