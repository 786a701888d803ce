//! Reads a round of events in order of arrival, so that each of them can advance a consumer's cursor.
//!
//! Invariant: a gap notice precedes every [`PageItem::Covered`] that passes the lost event. Otherwise a consumer could
//! disconnect between the two, and resume after the loss without ever learning of it.
//!
//! `gap.rs` defines the losses that count. Events can be lost between any two pages, so each page checks for them
//! before it scans, and the scan reports those that it meets. [`ArrivalRound::reported`] limits repetition. For
//! example, a round reads `(10, 90]`, and the archive's retention has removed everything up to 40. The first page sends
//! one `gap`, however many sessions that has hit. A later page sends another only for an unread loss above 40.

use std::ops::ControlFlow;

use super::event_store::{
    ArrivalVisitor, EventSelection, LossWatermarks, ScanItem, SessionMetadata, SessionRequirement, StoreResult,
    StoreUnavailable,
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
        // Move the cursor past the skipped events too, unless an event beyond `round.after` has been written.
        let can_advance_cursor = round.after > after && uncovered.is_none();
        if writer.gap_notice_mode() == GapNoticeMode::ForCursor && can_advance_cursor {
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
        let losses = store.loss_watermarks();

        if role == StoreRole::Cache {
            // The archive may have what memory has forgotten.
            return match check.highest_loss_in_unknown_session()? {
                Some(_) => Err(StoreUnavailable),
                None => Ok(()),
            };
        }

        if self.wants_only_retained_events() {
            // Later pages must not report these losses either.
            self.round.excused = losses.highest_unnamed_loss();
            self.round.checked = losses.change_counter();
            return Ok(());
        }

        if let Some(arrival) = check.highest_loss_in_unknown_session()?
            && arrival > self.round.excused
        {
            self.report_gap(None, arrival);
        }

        let has_unchecked_losses = losses.change_counter() > self.round.checked;
        let may_be_unread = losses.highest_known_loss() > self.round.after;
        if role == StoreRole::Archive && has_unchecked_losses && may_be_unread {
            if self.writer.gap_notice_mode() == GapNoticeMode::BySession {
                self.report_session_gaps(&check, losses.removed)?;
            } else {
                self.report_removals_to_cursor(&check, &losses)?;
            }
            self.round.checked = losses.change_counter();
        }

        Ok(())
    }

    /// Returns whether the consumer has asked for whatever the store has now, and so misses nothing that is gone.
    fn wants_only_retained_events(&self) -> bool {
        self.round.is_start || self.writer.gap_notice_mode() == GapNoticeMode::None
    }

    /// Notifies a consumer with a cursor if the archive has removed unread events of a watched session.
    fn report_removals_to_cursor(&mut self, check: &LossCheck<'_>, losses: &LossWatermarks) -> StoreResult<()> {
        // Thinning does not go in order of arrival, so an earlier page's notice covers no later removal.
        let reported_before = self.round.reported;
        let has_checked_before = self.round.checked > 0;
        if losses.thinnings > 0 && has_checked_before {
            self.round.reported = 0;
        }

        let result = check.visit_session_losses(&mut |_, facts| {
            self.report_cursor_gap(facts.marks.evicted_arrival());
            let covers_all_losses = self.round.reported >= losses.highest_known_loss();
            if covers_all_losses { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });

        // This must happen after a failure too, because the round is then tried again.
        self.round.reported = self.round.reported.max(reported_before);
        result
    }

    /// Reports the sessions from which the archive has removed unread events. Each must be opened for the position at
    /// which it continues, so this can take several attempts.
    fn report_session_gaps(&mut self, check: &LossCheck<'_>, removed: u64) -> StoreResult<()> {
        let (removed_at_last_attempt, next_rank) = self.round.checking.unwrap_or((removed, 0));
        let mut sessions = Vec::new();
        check.visit_session_losses(&mut |name, facts| {
            let is_reported = facts.rank < next_rank && facts.known_since <= removed_at_last_attempt;
            if !is_reported && check.selection.filter.admits_session(name) {
                sessions.push((facts.rank, name.to_owned()));
            }
            ControlFlow::Continue(())
        })?;

        // In order of rank, one number tells the next attempt which sessions are done.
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
            return self.report_cursor_gap(arrival);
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

    /// Writes a `gap` notice for a loss up to `arrival`, unless an earlier notice covers it.
    fn report_cursor_gap(&mut self, arrival: u64) {
        if arrival <= self.round.reported {
            return;
        }

        // One notice covers all that the store has lost so far. Only an archive's retention goes in order of arrival.
        // Other losses can be anywhere in the round.
        let removed = self.reader.store.loss_watermarks().removed;
        let is_retention = self.reader.role == StoreRole::Archive && arrival <= removed;
        self.round.reported =
            if is_retention { removed } else { arrival.max(removed).max(self.until).max(self.reader.newest) };
        self.writer.add_gap_notice(None);
    }
}

impl ArrivalVisitor for RoundVisitor<'_, '_> {
    fn on_item(&mut self, session: &str, item: ScanItem<'_>) {
        if self.end.is_some() || item.key().arrival() <= self.floor.for_session(session) {
            return self.writer.count_skipped_item(&item);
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
        let may_be_unread_in_round = arrival.min(self.until) > after;
        if !may_be_unread_in_round {
            return;
        }

        match self.reader.role {
            StoreRole::Cache => self.end = Some(Err(StoreUnavailable)),
            StoreRole::Only if self.wants_only_retained_events() => {}
            StoreRole::Only | StoreRole::Archive => self.report_gap(session, arrival),
        }
    }

    fn mark_visited_up_to(&mut self, arrival: u64, skipped: usize) -> ControlFlow<()> {
        if self.end.is_some() {
            return ControlFlow::Break(());
        }
        let arrival = arrival.min(self.until);
        if arrival > self.round.after {
            self.round.after = arrival;
            // From here on, `cursor=start` has a place in the stream, and can miss events like any other cursor.
            self.round.is_start = false;
        }

        if let Some(written) = self.uncovered.take_if(|written| *written <= arrival)
            && self.writer.gap_notice_mode() == GapNoticeMode::ForCursor
        {
            self.writer.push_item(PageItem::Covered(written));
        }
        self.writer.count_skipped_events(skipped);
        if self.writer.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
