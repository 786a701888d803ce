//! Reads sessions one after another, each sorted by position.
//!
//! Sessions that were last written by the same request come in either order.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use super::event_store::{
    EventSelection, KeyRange, ReadScope, RecencyScanStep, ScanItem, SessionRequirement, StoreResult, StoreUnavailable,
};
use super::jump_check::{JumpCheck, JumpStep, has_suspect_jump_after, position_after_missing_end};
use super::page_router::CacheGuard;
use super::page_writer::{ReplayPageWriter, next_position};
use super::unvouched_position::notice_for_unvouched_position;
use super::{Completion, PageReader, PhaseStep, StoreRole, gap};
use crate::protocol::core_ownership::CoreMask;
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Position;
use crate::relay::mail::read_progress::{
    GapNoticeMode, OwnerScan, PageSource, ResumePosition, SessionProgress, SessionScan,
};
use crate::relay::mail::replay_page::PageItem;
use crate::relay::mail::scan_state::RecencyScan;

/// If a filter names at most this many sessions, they are looked up instead of searched for.
const LOOKED_UP_SESSIONS_MAX: usize = 32;
/// The cost of opening a session in an archive, in skipped events.
const OPEN_COST: usize = 16;

impl PageReader<'_> {
    /// Continues reading the first requested session.
    pub(super) fn read_requested_session(
        self,
        writer: &mut ReplayPageWriter<'_>,
        guard: &mut CacheGuard<'_>,
        selection: &EventSelection<'_>,
        asked: &mut VecDeque<ResumePosition>,
        at: &mut Option<SessionProgress>,
        source: &mut PageSource,
    ) -> StoreResult<PhaseStep> {
        if let Some(first) = asked.front() {
            // The archive has handed this session back to memory, so the losses of memory count.
            let role = if *source == PageSource::Memory { StoreRole::Only } else { self.role };
            let reader = Self { role, ..self };
            if reader.read_session(writer, guard, selection, first, at)? == Completion::Paused {
                return Ok(PhaseStep::EndPage);
            }
            asked.pop_front();
            *at = None;
            *source = PageSource::Any;
        }
        Ok(if asked.is_empty() { PhaseStep::Finished } else { PhaseStep::Continue })
    }

    /// Continues reading all sessions, the least recently written first. In memory, that order takes the read from
    /// owner to owner.
    pub(super) fn read_sessions(
        self,
        writer: &mut ReplayPageWriter<'_>,
        guard: &mut CacheGuard<'_>,
        mut selection: EventSelection<'_>,
        SessionScan { owners, at }: &mut SessionScan,
    ) -> StoreResult<PhaseStep> {
        let mut others = CoreMask::NONE;
        if let ReadScope::Joint(untils) = selection.scope
            && self.role != StoreRole::Archive
        {
            others = untils.cores().without(CoreMask::single(self.owner));
            selection.scope = ReadScope::Owner(self.owner, untils.get(self.owner).unwrap_or(0));
        }

        if owners.is_empty() {
            let begin = |owner| OwnerScan { owner, walk: RecencyScan::default(), next: None };
            owners.extend(others.iter().chain([self.owner]).map(begin));
        }
        let Some(own) = owners.last_mut().filter(|next| next.owner == self.owner) else {
            return Ok(PhaseStep::EndPage);
        };

        if let Some((_, name)) = &own.next {
            let whole = ResumePosition { session: name.clone(), position: None };
            if self.read_session(writer, guard, &selection, &whole, at)? == Completion::Paused {
                return Ok(PhaseStep::EndPage);
            }
            own.next = None;
            *at = None;
        }

        match self.next_session(guard, &mut own.walk, &selection)? {
            RecencyScanStep::Paused => return Ok(PhaseStep::EndPage),
            RecencyScanStep::End => drop(owners.pop()),
            RecencyScanStep::Session((rank, name)) => {
                own.next = Some((rank, name));
                // Restore the order of `owners`, whose last has the oldest session.
                let is_later = |other: &OwnerScan| other.next.as_ref().is_some_and(|(other, _)| *other >= rank);
                let place = owners[..owners.len() - 1].partition_point(is_later);
                owners[place..].rotate_right(1);
            }
        }

        Ok(if owners.is_empty() { PhaseStep::Finished } else { PhaseStep::Continue })
    }

    /// Returns whether a walk would find every wanted session. If not, they must be read in order of arrival.
    pub(super) fn can_scan_by_recency(self, selection: &EventSelection<'_>) -> bool {
        self.store.can_list_all_sessions(selection) || selection.named_sessions(LOOKED_UP_SESSIONS_MAX).is_some()
    }

    fn next_session(
        self,
        guard: &mut CacheGuard<'_>,
        walk: &mut RecencyScan,
        selection: &EventSelection<'_>,
    ) -> StoreResult<RecencyScanStep> {
        let Some(names) = selection.named_sessions(LOOKED_UP_SESSIONS_MAX) else {
            return self.store.next_oldest_session(walk, selection);
        };
        if walk.rank == 0 {
            walk.queue.clear();
            for name in names {
                let rank =
                    guard.open_session(self.store, name, SessionRequirement::Rank)?.map_or(0, |facts| facts.rank);
                walk.queue.push((rank, name.clone()));
            }
            walk.queue.sort_unstable_by(|one, other| other.cmp(one));
            walk.rank = u64::MAX;
        }
        Ok(walk.queue.pop().map_or(RecencyScanStep::End, RecencyScanStep::Session))
    }

    /// Returns the cost of opening a session, in skipped events.
    pub(super) fn session_opening_cost(self) -> usize {
        if self.role == StoreRole::Archive { OPEN_COST } else { 1 }
    }

    /// Reports a session's gap and writes its events. `at` is `None` for the session's first page.
    pub(super) fn read_session(
        self,
        writer: &mut ReplayPageWriter<'_>,
        guard: &mut CacheGuard<'_>,
        selection: &EventSelection<'_>,
        asked: &ResumePosition,
        at: &mut Option<SessionProgress>,
    ) -> StoreResult<Completion> {
        let name = &*asked.session;
        let from = asked.position;
        let last = at.and_then(|at| at.last);
        let reached = last.and_then(EventSortKey::sort_position).or(from);
        let facts = guard.open_session(self.store, name, SessionRequirement::Events(reached))?;

        // The first page checks the consumer's position. Later pages check what was lost since the page before.
        let seen = if at.is_none() { asked.last_seen_position() } else { None };
        let has_gap = match seen {
            Some(seen) => gap::has_gap_after_position(self.store, selection, (name, facts.as_ref()), seen)?,
            None => at.is_some_and(|at| gap::has_lost_unread_event(facts.as_ref(), from, at)),
        };
        let unvouched = match seen.filter(|_| !has_gap) {
            Some(seen) => notice_for_unvouched_position(self.store, selection, (name, facts.as_ref()), seen)?,
            None => None,
        };
        let has_gap = has_gap || unvouched.is_some();
        if has_gap && self.role == StoreRole::Cache {
            // The archive may have what memory lacks.
            return Err(StoreUnavailable);
        }

        writer.count_skipped_events(self.session_opening_cost());
        writer.begin_session(name, facts.as_ref());
        let highest = facts.and_then(|facts| facts.marks.highest_admitted());
        if let (Some(asked), None) = (seen, highest) {
            // There is no position to compare with until the session's next event.
            writer.push_item(PageItem::Unknown { asked });
        }
        let mut announced = at.and_then(|at| at.announced);
        if has_gap && writer.gap_notice_mode() != GapNoticeMode::None {
            // If the session is unknown, the notice names the position that the consumer expects next.
            announced = unvouched.or(facts.and_then(|facts| facts.earliest)).or(reached.map(next_position));
            writer.add_gap_notice(announced);
        }

        let Some(facts) = facts else { return Ok(Completion::Finished) };
        let at = at.insert(SessionProgress { last, loss_stamp: gap::loss_change_counter(&facts), announced });
        let jumps = JumpCheck::for_page(self.store, asked, reached.max(announced));
        if self.write_events(writer, selection, asked, jumps, at)? == Completion::Paused {
            return Ok(Completion::Paused);
        }

        let end = at.last.and_then(EventSortKey::sort_position).max(from);
        if let Some(next) = position_after_missing_end(self.store, asked, highest) {
            writer.add_gap_notice(Some(next));
        } else if has_suspect_jump_after(self.store, selection, asked, end.max(at.announced))? {
            writer.add_gap_notice(end.map(next_position));
        }
        if facts.has_uncertain_end
            && writer.gap_notice_mode() == GapNoticeMode::BySession
            && let Some(next) = highest.max(from).map(next_position)
            && at.announced < Some(next)
        {
            writer.add_gap_notice(Some(next));
        }
        Ok(Completion::Finished)
    }

    /// Writes a session's events after `last`, and advances that key.
    fn write_events(
        self,
        writer: &mut ReplayPageWriter<'_>,
        selection: &EventSelection<'_>,
        ResumePosition { session, position: from }: &ResumePosition,
        mut jumps: JumpCheck,
        SessionProgress { last, announced, .. }: &mut SessionProgress,
    ) -> StoreResult<Completion> {
        let range = unread_range(*from, *last);
        let mut is_first = true;

        let scan = self.store.scan_by_position(session, range, selection, &mut |item| {
            let bytes = if let ScanItem::Event(event) = &item { event.raw.len() } else { 1 };
            // The first item is always taken, or an event larger than a page would never be sent.
            if !std::mem::take(&mut is_first) && !writer.has_capacity(bytes) {
                return ControlFlow::Break(());
            }

            match &item {
                ScanItem::Event(event) if event.position.is_none() || event.position > *from => {
                    if jumps.advance_to(event.position) == JumpStep::NeedsNotice {
                        writer.add_gap_notice(event.position);
                    }
                    _ = writer.add_event_if_matching(event)
                }
                ScanItem::Event(_) => writer.count_skipped_item(&item),
                ScanItem::Skipped(_, events) => writer.count_skipped_events(*events),
                ScanItem::Damaged(key) => {
                    let next = key.sort_position().map(next_position);
                    let is_covered = next.is_some() && next < *announced;
                    if !is_covered {
                        *announced = next;
                        writer.add_gap_for_damaged_event(*key);
                    }
                }
            }

            *last = Some(item.key());
            ControlFlow::Continue(())
        })?;
        Ok(Completion::of_scan(scan))
    }
}

/// Returns the keys that a read from the position `from` has yet to visit, if its last page ended at `last`.
pub(super) fn unread_range(from: Option<Position>, last: Option<EventSortKey>) -> KeyRange {
    // Events without a position of their own can be placed at `from`, and are then replayed.
    KeyRange::After(last.or(from.map(|from| EventSortKey::new(Some(from), 0))))
}
