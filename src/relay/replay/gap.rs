//! The gap rule, for every store: a consumer is told if a session that it watches has lost an event beyond the point
//! that it has reached, or if the store remembers too little to rule that out.
//!
//! That point is a position ([`has_gap_after_position`], [`has_lost_unread_event`]) or an arrival number ([`LossCheck`]).

use std::ops::ControlFlow;
use std::sync::Arc;

use super::event_store::{
    EventSelection, EventStore, KeyRange, LossWatermarks, ScanItem, SessionMetadata, StoreResult,
};
use super::visibility::filter_reveals_session;
use crate::engine::service::CoreId;
use crate::protocol::core_ownership::{Owners, PerCoreNumbers};
use crate::relay::buffer::EventSortKey;
use crate::relay::cursor::{OwnerId, ResumePoint};
use crate::relay::event::{Attribute, Capture, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::read_progress::SessionProgress;

/// Returns whether a consumer that last saw the position `seen` may have missed an event of a session.
pub(super) fn has_gap_after_position(
    store: &dyn EventStore,
    selection: &EventSelection<'_>,
    (name, facts): (&str, Option<&SessionMetadata>),
    seen: Position,
) -> StoreResult<bool> {
    let marks = facts.map(|facts| facts.marks).unwrap_or_default();
    let horizon = store.loss_watermarks();
    if marks.may_have_gap_after(seen) {
        return Ok(true);
    }

    let is_known = [marks.highest_admitted(), marks.highest_evicted()].contains(&Some(seen));
    if is_known || horizon.forgotten.max(horizon.unattributed) == 0 {
        return Ok(false);
    }

    // If the store has neither that position nor the next, it may have forgotten the session and begun it again.
    let all = EventSelection { filter: &Filter::everything(), ..selection.clone() };
    let mut next = None;
    _ = store.scan_by_position(name, KeyRange::After(Some(EventSortKey::new(Some(seen), 0))), &all, &mut |item| {
        next = item.key().sort_position();
        if matches!(item, ScanItem::Skipped(..)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;

    // The session may have begun after the subscription.
    Ok(next.or(marks.lowest_admitted()).is_none_or(|next| next != seen && !next.follows(seen)))
}

pub(super) fn loss_change_counter(facts: &SessionMetadata) -> u64 {
    facts.marks.eviction_count().wrapping_add(facts.marks.evicted_arrival())
}

/// Returns whether a session that is being read from the position `from` has lost an unread event since the last page.
pub(super) fn has_lost_unread_event(
    facts: Option<&SessionMetadata>,
    from: Option<Position>,
    at: SessionProgress,
) -> bool {
    let Some(facts @ SessionMetadata { marks, .. }) = facts else { return true };
    let has_lost_unread = match (from, at.last) {
        (Some(from), last) => marks.has_evicted_unserved_event(from, last),
        (None, last) => last.is_some_and(|last| marks.has_evicted_event_after(last)),
    };
    let reached = at.last.and_then(EventSortKey::sort_position);
    (has_lost_unread && loss_change_counter(facts) != at.loss_stamp)
        || reached.is_some_and(|at| marks.has_gap_before_first_event(at))
}

/// The arrival numbers up to which a consumer has read each session.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadWatermarks<'a> {
    pub(super) owners: &'a Owners,
    /// A lower bound for all sessions.
    pub(super) lowest: u64,
    pub(super) by_owner: Option<&'a PerCoreNumbers>,
    pub(super) point: Option<&'a ResumePoint>,
}

impl ReadWatermarks<'_> {
    pub(super) fn for_session(&self, session: &str) -> u64 {
        if self.by_owner.is_none() && self.point.is_none() {
            return self.lowest;
        }
        let owner = self.owners.owner_of(session);
        let of_owner = self.by_owner.and_then(|numbers| numbers.get(owner));
        let of_cursor = self.point.map(|point| point.last_read_arrival(owner, session));
        of_owner.max(of_cursor).unwrap_or(0).max(self.lowest)
    }

    /// Returns how far the consumer has read the sessions of an owner, which may be one of an earlier process.
    fn for_owner(&self, owner @ (key, core): OwnerId) -> u64 {
        let current = self.by_owner.filter(|_| key == self.owners.hash_keys().0);
        let of_owner = current.and_then(|numbers| numbers.get(CoreId(core)));
        let of_cursor = self.point.and_then(|point| point.arrival_for_owner(owner));
        of_owner.max(of_cursor).unwrap_or(0).max(self.lowest)
    }
}

/// Finds the losses above a consumer's arrival numbers.
pub(super) struct LossCheck<'a> {
    pub(super) store: &'a dyn EventStore,
    pub(super) selection: &'a EventSelection<'a>,
    pub(super) floor: ReadWatermarks<'a>,
}

type NamedSessionMetadata<'a> = Vec<(&'a Arc<str>, Option<SessionMetadata>)>;

impl<'a> LossCheck<'a> {
    /// Returns the watched sessions if they are named. Returns `None` if the filter names one that the token may not
    /// know of: a gap notice must not depend on that name, or it would confirm a guess.
    fn named_sessions_if_all_visible(&self) -> StoreResult<Option<NamedSessionMetadata<'a>>> {
        let Some(names) = self.selection.named_sessions(usize::MAX) else { return Ok(None) };
        let filter = self.selection.filter;
        let mut named = Vec::with_capacity(names.len());
        for name in names {
            let facts = self.store.session_metadata(name)?;
            let agent = facts.map_or(0, |facts| facts.marks.agent());
            if filter.texts(Attribute::Session).is_some() && !filter_reveals_session(filter, name, agent) {
                return Ok(None);
            }
            named.push((name, facts));
        }
        Ok(Some(named))
    }

    /// Returns the highest arrival number that the consumer may have missed in a session that the store cannot name.
    pub(super) fn highest_loss_in_unknown_session(&self) -> StoreResult<Option<u64>> {
        let LossWatermarks { forgotten, unattributed, .. } = self.store.loss_watermarks();
        let highest = forgotten.max(unattributed);
        if highest <= self.floor.lowest {
            return Ok(None);
        }
        if unattributed <= self.floor.lowest
            && !self.store.may_have_lost_unread_events(self.floor.lowest, &|owner| self.floor.for_owner(owner))?
        {
            return Ok(None);
        }
        let is_in_doubt = |(name, facts): &(&Arc<str>, Option<SessionMetadata>)| {
            let after = self.floor.for_session(name);
            unattributed > after || (forgotten > after && facts.is_none_or(|facts| facts.known_since > after))
        };
        Ok(self.named_sessions_if_all_visible()?.is_none_or(|named| named.iter().any(is_in_doubt)).then_some(highest))
    }

    /// Visits the sessions that have lost an event which the consumer has not read, until `visit` returns false.
    pub(super) fn visit_session_losses(
        &self,
        visit: &mut dyn FnMut(&str, &SessionMetadata) -> bool,
    ) -> StoreResult<()> {
        let has_lost =
            |name: &str, facts: &SessionMetadata| facts.marks.evicted_arrival() > self.floor.for_session(name);
        if let Some(named) = self.named_sessions_if_all_visible()? {
            let known = named.iter().filter_map(|(name, facts)| Some((name, facts.as_ref()?)));
            let _visited_all =
                known.filter(|(name, facts)| has_lost(name, facts)).all(|(name, facts)| visit(name, facts));
            return Ok(());
        }
        let mut granted = Filter::everything();
        if let Some(grants) = self.selection.filter.grants() {
            grants.restrict_filter_and_ceiling(&mut granted, &mut Capture::Full);
        }
        let granted = EventSelection { filter: &granted, ..self.selection.clone() };
        self.store.visit_losses(self.floor.lowest, &granted, &mut |name, facts| {
            if !has_lost(name, facts) || granted.last_arrival_for_session(name).is_none() || visit(name, facts) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })
    }

    pub(super) fn has_any_loss(&self) -> StoreResult<bool> {
        let mut has_loss = self.highest_loss_in_unknown_session()?.is_some();
        if !has_loss {
            self.visit_session_losses(&mut |_, _| {
                has_loss = true;
                false
            })?;
        }
        Ok(has_loss)
    }
}
