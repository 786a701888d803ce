//! Reads a round of events in order of arrival, so that each of them can advance a consumer's cursor.
//!
//! Invariant: a gap notice precedes every [`PageItem::Covered`] that passes the lost event.

use std::ops::ControlFlow;

use super::event_store::{
    ArrivalVisitor, EventSelection, ScanItem, SessionMetadata, SessionRequirement, StoreResult, StoreUnavailable,
};
use super::gap::{LossCheck, ReadWatermarks};
use super::page_writer::ReplayPageWriter;
use super::{PageReader, PhaseStep, StoreRole};
use crate::relay::mail::read_progress::{ArrivalRound, GapNoticeMode, MultiOwnerRange};
use crate::relay::mail::replay_page::PageItem;
use crate::relay::mail::scan_state::MergeStage;

impl PageReader<'_> {
    /// Returns whether `cursor=start` must read session by session, because it sends each sorted by position.
    pub(super) fn must_read_session_by_session(
        self,
        selection: &EventSelection<'_>,
        round: &ArrivalRound,
    ) -> StoreResult<bool> {
        let is_needed = round.is_start
            && round.merge.stage == MergeStage::New
            && self.can_scan_by_recency(selection)
            && !self.store.arrived_in_position_order(selection)?;
        if is_needed && self.role == StoreRole::Cache { Err(StoreUnavailable) } else { Ok(is_needed) }
    }

    pub(super) fn read_round_in_arrival_order(
        self,
        writer: &mut ReplayPageWriter<'_>,
        selection: &EventSelection<'_>,
        round: &mut ArrivalRound,
        joint: Option<&MultiOwnerRange>,
    ) -> StoreResult<PhaseStep> {
        let after = round.after;
        let until = selection.last_wanted_arrival();
        if after >= until {
            return Ok(PhaseStep::Finished);
        }

        round.has_begun = true;
        let point = round.point.clone();
        let mut merge = std::mem::take(&mut round.merge);
        let by_owner = joint.map(|range| &range.after);
        let floor = ReadWatermarks { owners: selection.owners, lowest: after, by_owner, point: point.as_deref() };
        let mut visitor = RoundVisitor { reader: self, writer, round, floor, until, uncovered: None, end: None };

        visitor.report_losses_that_scans_miss(selection)?;
        if visitor.end.is_none() {
            self.store.scan_by_arrival(after, selection, &mut merge, &mut visitor)?;
        }

        let RoundVisitor { end, uncovered, .. } = visitor;
        if let Some(end) = end {
            return end;
        }
        if round.after >= until {
            return Ok(PhaseStep::Finished);
        }

        round.merge = merge;
        if writer.gap_notice_mode() == GapNoticeMode::ForCursor && round.after > after && uncovered.is_none() {
            writer.push_item(PageItem::Covered(round.after));
        }
        Ok(PhaseStep::EndPage)
    }
}

struct RoundVisitor<'a, 'w> {
    reader: PageReader<'a>,
    writer: &'a mut ReplayPageWriter<'w>,
    round: &'a mut ArrivalRound,
    floor: ReadWatermarks<'a>,
    until: u64,
    /// The arrival number of the last event written, until a [`PageItem::Covered`] has followed it.
    uncovered: Option<u64>,
    /// Set once this store must not continue.
    end: Option<StoreResult<PhaseStep>>,
}

impl RoundVisitor<'_, '_> {
    /// Handles the losses that a scan cannot find. Memory's scan finds those of known sessions, a page at a time.
    fn report_losses_that_scans_miss(&mut self, selection: &EventSelection<'_>) -> StoreResult<()> {
        let PageReader { store, role, .. } = self.reader;
        let check = LossCheck { store, selection, floor: self.floor };
        let horizon = store.loss_watermarks();
        let notices = self.writer.gap_notice_mode();

        if role == StoreRole::Cache {
            return check.highest_loss_in_unknown_session()?.map_or(Ok(()), |_| Err(StoreUnavailable));
        }

        if self.round.is_start || notices == GapNoticeMode::None {
            self.round.excused = horizon.forgotten.max(horizon.unattributed);
            self.round.checked = horizon.change_counter();
            return Ok(());
        }

        if let Some(arrival) = check.highest_loss_in_unknown_session()?.filter(|arrival| *arrival > self.round.excused)
        {
            self.report_gap(None, arrival);
        }

        if role == StoreRole::Archive
            && horizon.change_counter() > self.round.checked
            && horizon.highest_known_loss() > self.round.after
        {
            if notices == GapNoticeMode::BySession {
                self.report_session_gaps(&check, horizon.removed)?;
            } else {
                // Thinning does not go in order of arrival, so an earlier page's notice covers no later removal.
                let reported = self.round.reported;
                if horizon.thinnings > 0 && self.round.checked > 0 {
                    self.round.reported = 0;
                }
                let checked = check.visit_session_losses(&mut |_, facts| {
                    self.report_gap(None, facts.marks.evicted_arrival());
                    self.round.reported < horizon.highest_known_loss()
                });
                self.round.reported = self.round.reported.max(reported);
                checked?;
            }
            self.round.checked = horizon.change_counter();
        }

        Ok(())
    }

    /// Reports the sessions from which the archive has removed unread events. Each must be opened for the position at
    /// which it continues, so this can take several attempts.
    fn report_session_gaps(&mut self, check: &LossCheck<'_>, removed: u64) -> StoreResult<()> {
        let (began_at, reached) = self.round.checking.unwrap_or((removed, 0));
        let mut sessions = Vec::new();
        check.visit_session_losses(&mut |name, facts| {
            let is_reported = facts.rank < reached && facts.known_since <= began_at;
            if !is_reported && check.selection.filter.admits_session(name) {
                sessions.push((facts.rank, name.to_owned()));
            }
            true
        })?;
        sessions.sort_unstable();
        for (rank, name) in sessions {
            let facts = check.store.open_session(&name, SessionRequirement::Events(None))?;
            self.report_gap(facts.as_ref().map(|facts| (&*name, facts)), rank);
            self.round.checking = Some((removed, rank + 1));
        }
        self.round.checking = None;
        Ok(())
    }

    /// Tells the consumer that it has missed events up to `arrival`.
    fn report_gap(&mut self, session: Option<(&str, &SessionMetadata)>, arrival: u64) {
        if self.writer.gap_notice_mode() == GapNoticeMode::ForCursor {
            if arrival > self.round.reported {
                // One notice covers all that the store has lost so far.
                let horizon = self.reader.store.loss_watermarks();
                self.round.reported = arrival.max(horizon.removed);
                // Only an archive's retention goes in order of arrival. Other losses can be anywhere in the round.
                if self.reader.role != StoreRole::Archive || arrival > horizon.removed {
                    self.round.reported = self.round.reported.max(self.until).max(self.reader.newest);
                }
                self.writer.add_gap_notice(None);
            }
            return;
        }
        match session {
            Some((name, facts)) => {
                self.writer.begin_session(name, Some(facts));
                self.writer.add_gap_notice(facts.earliest);
            }
            // This kind of notice must name a session.
            None => self.end = Some(Ok(PhaseStep::Reconnect)),
        }
    }
}

impl ArrivalVisitor for RoundVisitor<'_, '_> {
    fn on_item(&mut self, session: &str, item: ScanItem<'_>) {
        if self.end.is_some() || item.key().arrival() <= self.floor.for_session(session) {
            return self.writer.count_skipped_events(1);
        }
        if !self.writer.is_current_session(session) {
            // The consumer's core needs the facts only for notices that name a session.
            let needs_facts = self.writer.gap_notice_mode() == GapNoticeMode::BySession;
            match if needs_facts { self.reader.store.session_metadata(session) } else { Ok(None) } {
                Ok(facts) => self.writer.begin_session(session, facts.as_ref()),
                Err(miss) => return self.end = Some(Err(miss)),
            }
        }
        match item {
            ScanItem::Event(event) => {
                if self.writer.add_event_if_matching(&event) {
                    self.uncovered = Some(event.arrival);
                }
            }
            ScanItem::Skipped(_, events) => self.writer.count_skipped_events(events),
            ScanItem::Damaged(key) => self.writer.add_gap_for_damaged_event(key),
        }
    }

    fn on_loss(&mut self, session: Option<(&str, &SessionMetadata)>, arrival: u64) {
        let after = session.map_or(self.floor.lowest, |(name, _)| self.floor.for_session(name));
        match self.reader.role {
            _ if arrival.min(self.until) <= after => {}
            StoreRole::Cache => self.end = Some(Err(StoreUnavailable)),
            StoreRole::Only if self.round.is_start || self.writer.gap_notice_mode() == GapNoticeMode::None => {}
            StoreRole::Only | StoreRole::Archive => self.report_gap(session, arrival),
        }
    }

    fn mark_visited_up_to(&mut self, arrival: u64, skipped: usize) -> ControlFlow<()> {
        if self.end.is_some() {
            return ControlFlow::Break(());
        }
        let arrival = arrival.min(self.until);
        self.round.is_start &= arrival <= self.round.after;
        self.round.after = self.round.after.max(arrival);
        if let Some(written) = self.uncovered.take_if(|written| *written <= arrival)
            && self.writer.gap_notice_mode() == GapNoticeMode::ForCursor
        {
            self.writer.push_item(PageItem::Covered(written));
        }
        self.writer.count_skipped_events(skipped);
        if self.writer.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
