//! Reads past events, for replays and for `GET /history` (protocol §3, §10, §11).
//!
//! The same code reads every [`EventStore`]: an owner's memory (`memory/mod.rs`) and the *archive*, which is
//! `history.db` or a NATS stream. `page_router.rs` chooses the store for each page, and `gap.rs` decides who is told of
//! lost events. Stores agree on arrival numbers and sort keys, so a read can change between them at any event.
//!
//! Neither an owner nor a store keeps state for a read. The consumer's core sends a [`ReadProgress`] with each request
//! and gets it back advanced. A replay has two phases:
//!
//! 1. It reads the events from before the subscription: by position (`session_order.rs`) or, for a cursor, by arrival.
//!    `from=all`, and a cursor that needs the archive, do this for all owners in one *joint* read. `cursor=last-N` reads
//!    only the newest of them (`newest_events.rs`).
//! 2. On each owner, it reads later events in rounds (`arrival_order.rs`), until none has arrived since the last round.
//!    The owner itself reads that last page, which travels in the same FIFO queue as live events. The switch to live
//!    delivery therefore leaves no gap.
//!
//! A page is limited by the bytes examined, not by those that match, so a read cannot block a thread.

mod arrival_order;
pub(crate) mod event_store;
mod excerpt_reader;
mod gap;
mod history;
mod jump_check;
pub(crate) mod large_pages;
mod memory;
mod newest_events;
pub(crate) mod newest_first;
pub(crate) mod page_router;
pub(crate) mod page_writer;
mod session_order;
#[cfg(test)]
mod tests;
mod unvouched_position;
pub(crate) mod visibility;

use std::ops::ControlFlow;

use crate::engine::service::CoreId;
use crate::relay::event::Parser;
use crate::relay::mail::read_progress::{ArrivalRound, GapNoticeMode, PageSource, ReadProgress, ReplayPhase};
use crate::relay::mail::replay_page::{Page, PageItem, PageRequest, PageRequester};
use crate::relay::shared::Shared;
use event_store::{ANY_TIME, EventSelection, EventStore, ReadScope, StoreResult};
use page_router::CacheGuard;
use page_writer::ReplayPageWriter;

/// What it means if a store lacks an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StoreRole {
    /// The store is memory, and the event is lost.
    Only,
    /// The store is memory, and the archive may have the event.
    Cache,
    /// The event is lost.
    Archive,
}

#[derive(Debug)]
pub(crate) enum ReadOutcome {
    Page(Page),
    /// The store could not go on. The request holds the items and the progress so far.
    Missed(PageRequest),
    /// The consumer must resume again, to learn which of its sessions have lost events.
    Reconnect(PageRequester),
}

/// The result of one step of a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PhaseStep {
    Continue,
    EndPage,
    Finished,
    Reconnect,
}

/// How far a piece of work that can span several pages has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Completion {
    Finished,
    /// The page's budget is used up. The work continues with the next page.
    Paused,
}

impl Completion {
    /// Converts the result of a scan whose visitor breaks when the page is full.
    fn of_scan(scan: ControlFlow<()>) -> Self {
        match scan {
            ControlFlow::Continue(()) => Self::Finished,
            ControlFlow::Break(()) => Self::Paused,
        }
    }
}

/// Fills a page from the archive, for a request that `owner` has passed on.
pub(crate) fn read_page_from_archive(
    store: &dyn EventStore,
    shared: &Shared,
    owner: CoreId,
    parser: &mut Parser,
    request: PageRequest,
) -> ReadOutcome {
    PageReader { store, role: StoreRole::Archive, shared, owner, newest: 0 }.read_page(
        parser,
        &mut CacheGuard::disabled(),
        request,
    )
}

#[derive(Clone, Copy)]
struct PageReader<'a> {
    store: &'a dyn EventStore,
    role: StoreRole,
    shared: &'a Shared,
    owner: CoreId,
    /// The owner's newest arrival number, or 0 in the archive.
    newest: u64,
}

impl PageReader<'_> {
    fn read_page(self, parser: &mut Parser, guard: &mut CacheGuard<'_>, request: PageRequest) -> ReadOutcome {
        let PageRequest { requester, filter, mut progress, memory } = request;
        let mut writer = ReplayPageWriter::new(parser, &filter, progress.notices, memory, self.shared);
        let end = self.fill_page(&mut writer, guard, &mut progress);
        let (memory, scanned) = writer.finish();
        let next = match end {
            Ok(PhaseStep::Continue | PhaseStep::EndPage) => Some(ReadProgress { excerpt: None, ..progress }),
            Ok(PhaseStep::Finished) => None,
            Ok(PhaseStep::Reconnect) => return ReadOutcome::Reconnect(requester),
            Err(_) => return ReadOutcome::Missed(PageRequest { requester, filter, progress, memory }),
        };
        ReadOutcome::Page(Page { arrival: self.newest, scanned, ..Page::new(requester, next, memory) })
    }

    /// Reads until the page ends or the last phase is finished.
    fn fill_page(
        self,
        writer: &mut ReplayPageWriter<'_>,
        guard: &mut CacheGuard<'_>,
        progress: &mut ReadProgress,
    ) -> StoreResult<PhaseStep> {
        // After a round of several pages, the fan-out continues with the other owners.
        let yields = progress.notices == GapNoticeMode::ForCursor && !progress.is_between_replay_rounds();

        loop {
            let mut step = self.advance_current_phase(writer, guard, progress)?;
            if step == PhaseStep::Finished {
                if progress.notices == GapNoticeMode::ForCursor {
                    writer.push_item(PageItem::Covered(progress.until));
                }
                // Only the owner knows its newest event, so a read in the archive cannot switch to live delivery.
                let is_archive = self.role == StoreRole::Archive;
                if progress.live && (is_archive || progress.until < self.newest) {
                    begin_next_replay_round(progress, self.newest);
                    step = if yields || is_archive { PhaseStep::EndPage } else { PhaseStep::Continue };
                }
            }

            if step != PhaseStep::Continue || writer.is_full() {
                return Ok(step);
            }
        }
    }

    fn advance_current_phase(
        self,
        writer: &mut ReplayPageWriter<'_>,
        guard: &mut CacheGuard<'_>,
        progress: &mut ReadProgress,
    ) -> StoreResult<PhaseStep> {
        let ReadProgress { phase, until, joint, source, .. } = progress;
        let scope = joint.as_ref().map_or(ReadScope::Owner(self.owner, *until), |range| ReadScope::Joint(&range.until));
        let selection = EventSelection { filter: writer.filter(), owners: &self.shared.owners, scope, times: ANY_TIME };

        match phase {
            ReplayPhase::Positions { asked, at } => {
                self.read_requested_session(writer, guard, &selection, asked, at, source)
            }
            ReplayPhase::Sessions(walk) if !self.can_scan_by_recency(&selection) => {
                // A walk that has begun would skip sessions, and a change of order would repeat some.
                if walk.owners.iter().any(|own| own.walk.rank > 0) {
                    return Ok(PhaseStep::Reconnect);
                }
                *phase = ReplayPhase::Arrivals(Box::default());
                Ok(PhaseStep::Continue)
            }
            ReplayPhase::Sessions(walk) => self.read_sessions(writer, guard, selection, walk),
            ReplayPhase::Newest(newest) => self.read_newest_events(writer, guard, &selection, newest, source),
            ReplayPhase::Arrivals(round) => {
                if self.must_read_session_by_session(&selection, round)? {
                    *phase = ReplayPhase::Sessions(Box::default());
                    return Ok(PhaseStep::Continue);
                }
                self.read_round_in_arrival_order(writer, &selection, round, joint.as_deref())
            }
            // The page carries the query back, finished or not.
            ReplayPhase::History(query) => {
                history::continue_query(self.store, writer, guard, selection, query).map(|()| PhaseStep::EndPage)
            }
        }
    }
}

/// Begins the round that follows a finished phase, and ends at the arrival number `newest`.
fn begin_next_replay_round(progress: &mut ReadProgress, newest: u64) {
    let mut next = ArrivalRound { after: progress.until, ..ArrivalRound::default() };
    if let ReplayPhase::Arrivals(round) = &mut progress.phase {
        next.point = round.point.take();
        next.reported = round.reported;
    }
    progress.phase = ReplayPhase::Arrivals(Box::new(next));
    progress.until = progress.until.max(newest);
    progress.source = PageSource::Any;
}
