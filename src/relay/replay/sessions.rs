//! Reads sessions one after another, each sorted by position.

use std::collections::VecDeque;

use super::store::{EventSelection, KeyRange, KeyedItem, ReadScope, SessionNeed, StoreMiss, StoreResult, WalkStep};
use super::writer::{ReplayPageWriter, following};
use super::{PageReader, PhaseStep, StoreRole, gap};
use crate::protocol::owners::CoreMask;
use crate::relay::buffer::Key;
use crate::relay::mail::page::PageItem;
use crate::relay::mail::progress::{Asked, GapNotices, OwnerWalk, PageSource, SessionProgress, SessionWalk};
use crate::relay::mail::walk::RecencyWalk;

/// If a filter names at most this many sessions, they are looked up instead of searched for.
const LOOKED_UP_SESSIONS_MAX: usize = 32;
/// The cost of opening a session, in skipped events.
const OPEN_COST: usize = 16;

impl PageReader<'_> {
    /// Continues reading the first requested session.
    pub(super) fn read_positions(
        self,
        writer: &mut ReplayPageWriter<'_>,
        selection: &EventSelection<'_>,
        asked: &mut VecDeque<Asked>,
        at: &mut Option<SessionProgress>,
        source: &mut PageSource,
    ) -> StoreResult<PhaseStep> {
        if let Some(first) = asked.front() {
            let role = if *source == PageSource::Memory { StoreRole::Only } else { self.role };
            if !(Self { role, ..self }).read_session(writer, selection, first, at)? {
                return Ok(PhaseStep::EndPage);
            }
            asked.pop_front();
            (*at, *source) = (None, PageSource::Any);
        }
        Ok(if asked.is_empty() { PhaseStep::Finished } else { PhaseStep::Continue })
    }

    /// Continues reading all sessions, the least recently written first. In memory, that order takes the read from
    /// owner to owner.
    pub(super) fn read_sessions(
        self,
        writer: &mut ReplayPageWriter<'_>,
        mut selection: EventSelection<'_>,
        SessionWalk { owners, at }: &mut SessionWalk,
    ) -> StoreResult<PhaseStep> {
        let mut others = CoreMask::NONE;
        if let (ReadScope::Joint(untils), false) = (selection.scope, self.role == StoreRole::Archive) {
            others = untils.cores().without(CoreMask::of(self.owner));
            selection.scope = ReadScope::Owner(self.owner, untils.get(self.owner).unwrap_or(0));
        }
        if owners.is_empty() {
            let begin = |owner| OwnerWalk { owner, walk: RecencyWalk::default(), next: None };
            owners.extend(others.iter().chain([self.owner]).map(begin));
        }
        let Some(own) = owners.last_mut().filter(|next| next.owner == self.owner) else {
            return Ok(PhaseStep::EndPage);
        };
        if let Some((_, name)) = &own.next {
            if !self.read_session(writer, &selection, &Asked { session: name.clone(), position: None }, at)? {
                return Ok(PhaseStep::EndPage);
            }
            (own.next, *at) = (None, None);
        }
        match self.next_session(&mut own.walk, &selection)? {
            WalkStep::Paused => return Ok(PhaseStep::EndPage),
            WalkStep::End => drop(owners.pop()),
            WalkStep::Session((rank, name)) => {
                own.next = Some((rank, name));
                let is_later = |other: &OwnerWalk| other.next.as_ref().is_some_and(|(other, _)| *other >= rank);
                let place = owners[..owners.len() - 1].partition_point(is_later);
                owners[place..].rotate_right(1);
            }
        }
        Ok(if owners.is_empty() { PhaseStep::Finished } else { PhaseStep::Continue })
    }

    /// Returns whether a walk would find every wanted session. If not, they must be read in order of arrival.
    pub(super) fn can_walk(self, selection: &EventSelection<'_>) -> bool {
        self.store.lists_all_sessions() || selection.named(LOOKED_UP_SESSIONS_MAX).is_some()
    }

    fn next_session(self, walk: &mut RecencyWalk, selection: &EventSelection<'_>) -> StoreResult<WalkStep> {
        let Some(names) = selection.named(LOOKED_UP_SESSIONS_MAX) else {
            return self.store.next_oldest(walk, selection);
        };
        if walk.rank == 0 {
            walk.queue.clear();
            for name in names {
                let rank = self.store.open(name, SessionNeed::Rank)?.map_or(0, |facts| facts.rank);
                walk.queue.push((rank, name.clone()));
            }
            walk.queue.sort_unstable_by(|one, other| other.cmp(one));
            walk.rank = u64::MAX;
        }
        Ok(walk.queue.pop().map_or(WalkStep::End, WalkStep::Session))
    }

    /// Reports a session's gap and writes its events. Returns whether the session is finished.
    fn read_session(
        self,
        writer: &mut ReplayPageWriter<'_>,
        selection: &EventSelection<'_>,
        asked: &Asked,
        at: &mut Option<SessionProgress>,
    ) -> StoreResult<bool> {
        let (name, from, last) = (&*asked.session, asked.position, at.and_then(|at| at.last));
        let reached = last.and_then(Key::placement).or(from);
        let facts = self.store.open(name, SessionNeed::Events(reached))?;
        let seen = asked.last_seen().filter(|_| at.is_none());
        let has_gap = match seen {
            Some(seen) => gap::at_position(self.store, selection, (name, facts.as_ref()), seen)?,
            None => at.is_some_and(|at| gap::is_overtaken(facts.as_ref(), from, at)),
        };
        if has_gap && self.role == StoreRole::Cache {
            return Err(StoreMiss);
        }
        writer.charge_skipped(if self.role == StoreRole::Archive { OPEN_COST } else { 1 });
        writer.session(name, facts.as_ref());
        let highest = facts.and_then(|facts| facts.marks.highest_admitted());
        if let (Some(asked), None) = (seen, highest) {
            writer.push(PageItem::Unknown { asked });
        }
        if has_gap && writer.notices() != GapNotices::None {
            // If the session is unknown, the notice names the position that the consumer expects next.
            writer.notice(facts.and_then(|facts| facts.earliest).or(reached.map(following)));
        }
        let Some(facts) = facts else { return Ok(true) };
        let at = at.insert(SessionProgress { last, loss_stamp: gap::loss_stamp(&facts) });
        let is_finished = self.write_events(writer, selection, asked, &mut at.last)?;
        if is_finished
            && facts.has_uncertain_end
            && let (GapNotices::BySession, Some(asked)) = (writer.notices(), highest.max(from))
        {
            writer.push(PageItem::Unknown { asked });
        }
        Ok(is_finished)
    }

    /// Writes a session's events after `last`, and advances that key. Returns whether none is left.
    fn write_events(
        self,
        writer: &mut ReplayPageWriter<'_>,
        selection: &EventSelection<'_>,
        Asked { session, position: from }: &Asked,
        last: &mut Option<Key>,
    ) -> StoreResult<bool> {
        // Events without a position of their own can be placed at `from`, and are then replayed.
        let start = last.or(from.map(|from| Key::new(Some(from), 0)));
        let mut is_first = true;
        self.store.by_position(session, KeyRange::After(start), selection, &mut |item| {
            let bytes = if let KeyedItem::Event(event) = &item { event.raw.len() } else { 1 };
            if !std::mem::take(&mut is_first) && !writer.has_room(bytes) {
                return false;
            }
            match &item {
                KeyedItem::Event(event) if event.position.is_none() || event.position > *from => {
                    _ = writer.event(event)
                }
                KeyedItem::Event(_) => writer.charge_skipped(1),
                KeyedItem::Skipped(_, events) => writer.charge_skipped(*events),
                KeyedItem::Damaged(key) => writer.damaged(*key),
            }
            *last = Some(item.key());
            true
        })
    }
}
