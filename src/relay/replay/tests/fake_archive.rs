//! An archive with a scripted store's events, and with the damage and failures that only a disk or NATS has.

use std::cell::RefCell;
use std::ops::{Bound, ControlFlow};

use crate::relay::buffer::{ScanOrder, StoredEvent};
use crate::relay::cursor::OwnerId;
use crate::relay::mail::name_listing::NameListing;
use crate::relay::mail::scan_state::{ArrivalMerge, RecencyScan};
use crate::relay::replay::event_store::{
    ArrivalVisitor, EventSelection, EventStore, KeyRange, LossWatermarks, MatchSummary, RecencyScanStep, ScanItem,
    SessionBatch, SessionMetadata, SessionRequirement, StoreResult, StoreUnavailable,
};
use crate::relay::replay::memory::MemoryStore;
use crate::store::history::LatestSessionsSearch;

/// What an archive knows in addition to the events. Each comment begins with the script's step that sets the field.
#[derive(Default)]
pub(super) struct ArchiveState {
    /// `expire=3` counts as retention, `evict=a` as thinning, and `restore=3` as an unattributed loss.
    pub(super) losses: LossWatermarks,
    /// `damage=3`: the arrival numbers of the events that cannot be read.
    pub(super) damaged: Vec<u64>,
    /// `busy=a`: the session that fails to open once.
    pub(super) busy: RefCell<Option<String>>,
    /// `uncertain`: every session may have lost its end.
    pub(super) has_uncertain_ends: bool,
    /// `unlisted`: some sessions can be found only by name or by arrival.
    pub(super) has_unlisted_sessions: bool,
    /// `ownerless`: the owners of forgotten sessions are unknown.
    pub(super) has_ownerless_losses: bool,
}

pub(super) struct FakeArchive<'a> {
    pub(super) memory: MemoryStore<'a>,
    pub(super) state: &'a ArchiveState,
}

impl FakeArchive<'_> {
    fn event_or_damage<'e>(&self, event: StoredEvent<'e>) -> ScanItem<'e> {
        let is_damaged = self.state.damaged.contains(&event.arrival);
        if is_damaged { ScanItem::Damaged(event.sort_key()) } else { ScanItem::Event(event) }
    }
}

impl EventStore for FakeArchive<'_> {
    fn loss_watermarks(&self) -> LossWatermarks {
        LossWatermarks { forgotten: self.memory.loss_watermarks().forgotten, ..self.state.losses }
    }

    fn may_have_lost_unread_events(&self, lowest: u64, read_until: &dyn Fn(OwnerId) -> u64) -> StoreResult<bool> {
        Ok(self.state.has_ownerless_losses || self.memory.may_have_lost_unread_events(lowest, read_until)?)
    }

    fn session_metadata(&self, name: &str) -> StoreResult<Option<SessionMetadata>> {
        let Some(mut facts) = self.memory.session_metadata(name)? else { return Ok(None) };
        facts.rank = facts.rank.max(facts.marks.evicted_arrival());
        facts.has_uncertain_end = self.state.has_uncertain_ends;

        let directory = self.memory.directory;
        if let Some(session) = directory.session(name) {
            _ = directory.scan_session_events(session, ScanOrder::After(None), &mut |event| {
                if event.position.is_none() || self.state.damaged.contains(&event.arrival) {
                    return ControlFlow::Continue(());
                }
                facts.earliest = event.position;
                ControlFlow::Break(())
            });
        }
        Ok(Some(facts))
    }

    fn open_session(&self, name: &str, _: SessionRequirement) -> StoreResult<Option<SessionMetadata>> {
        match self.state.busy.borrow_mut().take_if(|busy| busy == name) {
            Some(_) => Err(StoreUnavailable),
            None => self.session_metadata(name),
        }
    }

    fn visit_losses(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(&str, &SessionMetadata) -> ControlFlow<()>,
    ) -> StoreResult<()> {
        self.memory
            .visit_losses(after, selection, &mut |name, _| visit(name, &self.session_metadata(name).unwrap().unwrap()))
    }

    fn scan_by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(ScanItem<'_>) -> ControlFlow<()>,
    ) -> StoreResult<ControlFlow<()>> {
        self.memory.scan_by_position(name, range, selection, &mut |item| match item {
            ScanItem::Event(event) => visit(self.event_or_damage(event)),
            other => visit(other),
        })
    }

    /// Reports no losses, because an archive's scan does not meet the events that it has removed.
    fn scan_by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        _: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()> {
        let directory = self.memory.directory;
        for arrival in after + 1..=selection.last_wanted_arrival() {
            for (name, _) in directory.sessions_and_tombstones(Bound::Unbounded) {
                _ = self.scan_by_position(name, KeyRange::After(None), selection, &mut |item| {
                    if item.key().arrival() == arrival {
                        visitor.on_item(name, item);
                    }
                    ControlFlow::Continue(())
                })?;
            }

            if visitor.mark_visited_up_to(arrival, 0).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn arrived_in_position_order(&self, selection: &EventSelection<'_>) -> StoreResult<bool> {
        self.memory.arrived_in_position_order(selection)
    }

    fn can_list_all_sessions(&self, _: &EventSelection<'_>) -> bool {
        !self.state.has_unlisted_sessions
    }

    fn may_omit_sessions(&self, _: &EventSelection<'_>) -> bool {
        self.state.has_unlisted_sessions
    }

    fn next_oldest_session(
        &self,
        walk: &mut RecencyScan,
        selection: &EventSelection<'_>,
    ) -> StoreResult<RecencyScanStep> {
        self.memory.next_oldest_session(walk, selection)
    }

    fn newest_sessions(
        &self,
        before: u64,
        count: usize,
        search: &mut Option<LatestSessionsSearch>,
        selection: &EventSelection<'_>,
    ) -> StoreResult<SessionBatch> {
        self.memory.newest_sessions(before, count, search, selection)
    }

    fn offer_session_names(&self, listing: &mut NameListing) -> StoreResult<()> {
        self.memory.offer_session_names(listing)
    }

    fn summarize_session(&self, _: &str, _: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>> {
        Ok(None)
    }
}
