//! Reads the first events of `cursor=last-N`: the newest matches of each session that the filter names (protocol §10).
//!
//! A session is searched backwards for its N-th newest match, and then read forwards from there. Both steps ignore the
//! events that arrived after the subscription, so they agree although the session grows between their pages.
//!
//! With an archive, memory serves the search if it lacks nothing above the point that the search has reached. A session
//! whose beginning has left memory is therefore still joined without the archive.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::event_store::{EventSelection, KeyRange, ScanItem, SessionRequirement, StoreResult};
use super::page_router::CacheGuard;
use super::page_writer::ReplayPageWriter;
use super::{Completion, PageReader, PhaseStep, StoreRole, gap};
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Attribute;
use crate::relay::mail::read_progress::{
    NewestEvents, NewestSearch, NewestStage, PageSource, ResumePosition, SessionProgress,
};

/// The search ends after this many of a session's events, even if it has found fewer matches than were asked for.
const SEARCHED_EVENTS_MAX: usize = 10_000;

impl PageReader<'_> {
    /// Continues with the current session, or begins the next one that this owner has.
    pub(super) fn read_newest_events(
        self,
        writer: &mut ReplayPageWriter<'_>,
        guard: &mut CacheGuard<'_>,
        selection: &EventSelection<'_>,
        newest: &mut NewestEvents,
        source: &mut PageSource,
    ) -> StoreResult<PhaseStep> {
        let Some((name, stage)) = &mut newest.current else { return Ok(begin_next_session(newest, selection)) };
        // The archive has handed this session back to memory, so the losses of memory count.
        let reader = Self { role: if *source == PageSource::Memory { StoreRole::Only } else { self.role }, ..self };

        if let NewestStage::Searching(search) = stage {
            if reader.search_newest_events(writer, guard, selection, name, newest.count, search)? == Completion::Paused
            {
                return Ok(PhaseStep::EndPage);
            }
            if let Some(oldest) = search.oldest_match {
                let facts = self.store.session_metadata(name)?;
                *stage = NewestStage::Sending(Some(SessionProgress {
                    last: Some(oldest.with_arrival(oldest.arrival().saturating_sub(1))),
                    loss_stamp: facts.as_ref().map_or(0, gap::loss_change_counter),
                    announced: None,
                }));
                // The request's excerpt of memory was copied for the search.
                if *source == PageSource::Both {
                    return Ok(PhaseStep::EndPage);
                }
            }
        }

        if let NewestStage::Sending(at) = stage {
            let session = ResumePosition { session: Arc::clone(name), position: None };
            if reader.read_session(writer, guard, selection, &session, at)? == Completion::Paused {
                return Ok(PhaseStep::EndPage);
            }
        }

        guard.forget_source();
        *source = PageSource::Any;
        Ok(begin_next_session(newest, selection))
    }

    /// Continues the search for a session's newest `count` matches.
    fn search_newest_events(
        self,
        writer: &mut ReplayPageWriter<'_>,
        guard: &mut CacheGuard<'_>,
        selection: &EventSelection<'_>,
        name: &str,
        count: usize,
        search: &mut NewestSearch,
    ) -> StoreResult<Completion> {
        if self.role == StoreRole::Archive {
            self.store.open_session(name, SessionRequirement::Events(None))?;
        }
        writer.count_skipped_events(self.session_opening_cost());
        writer.begin_session(name, None);

        let verified = *search;
        let is_over = |search: &NewestSearch| search.matches >= count || search.examined >= SEARCHED_EVENTS_MAX;
        let scan = self.store.scan_by_position(name, KeyRange::Before(search.before), selection, &mut |item| {
            let (is_match, examined) = match &item {
                ScanItem::Event(event) => (writer.check_event_without_adding(event), 1),
                ScanItem::Skipped(_, events) => {
                    writer.count_skipped_events(*events);
                    (false, *events)
                }
                // It may have matched, so the consumer gets a notice in its place.
                ScanItem::Damaged(_) => (true, 1),
            };
            search.before = Some(item.key());
            search.examined += examined;
            if is_match {
                search.matches += 1;
                search.oldest_match = search.before;
            }
            if is_over(search) || writer.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;

        // A search that has run out of events needs the whole session.
        let reached = search.before.filter(|_| scan.is_break()).and_then(EventSortKey::sort_position);
        guard.require_session(name, SessionRequirement::Events(reached)).inspect_err(|_| *search = verified)?;
        Ok(if is_over(search) { Completion::Finished } else { Completion::of_scan(scan) })
    }
}

/// Moves on to the filter's next session that the read covers.
fn begin_next_session(newest: &mut NewestEvents, selection: &EventSelection<'_>) -> PhaseStep {
    let names = selection.filter.texts(Attribute::Session).unwrap_or_default();
    let later = newest.current.as_ref().map_or(0, |(current, _)| names.partition_point(|name| name <= current));
    let next = names[later..].iter().find(|name| selection.last_arrival_for_session(name).is_some());

    newest.current = next.map(|name| (Arc::clone(name), NewestStage::Searching(NewestSearch::default())));
    if next.is_some() { PhaseStep::Continue } else { PhaseStep::Finished }
}
