//! Decides when a consumer gets a gap notice.
//!
//! The rule is the same for every store: **a consumer is notified if a session that it watches has lost an event beyond
//! the point that it has reached, or if the store remembers too little to rule that out.** A lost event cannot be
//! matched against a filter, so a consumer *watches* every session that its filter and grants do not exclude by
//! session name. A token that is limited only by agent can therefore get a cursor's notice for another agent's loss.
//! Some losses leave no evidence, and get no notice. Each archive lists its own, and protocol §3 those of a resume by
//! position.
//!
//! # What a store remembers
//!
//! | Loss | What is left | Where |
//! |---|---|---|
//! | *known* | the session's highest lost position and arrival number | [`SessionMetadata::marks`] |
//! | *forgotten* | one highest arrival number for all sessions whose marks are gone | [`LossWatermarks::forgotten`] |
//! | *unattributed* | one highest arrival number, which may be any session's | [`LossWatermarks::unattributed`] |
//!
//! In **memory**, an eviction is a known loss. The session's buffer has the marks (`buffer/watermarks.rs`), and leaves
//! them in a tombstone when the whole session is evicted. The loss becomes a forgotten one when the tombstone is
//! dropped or the session is erased (`directory/forgotten_events.rs`). Memory has no unattributed losses. A snapshot
//! carries marks and forgotten losses over a restart. Without one, all earlier sessions and cursors are unknown.
//!
//! Every store once began empty, and cannot know what a relay before it had accepted. A cursor shows whether it is from
//! such a relay, but a position does not. For a resume by position, every store therefore has a forgotten loss.
//!
//! With an **archive**, memory is a cache. An eviction from it causes no notice, but sends the read to the archive
//! (`page_router.rs`), whose losses decide. They are described in `src/relay/archive/disk_store.rs` for `history.db`,
//! and in `src/cluster/archive/store.rs` for NATS. A damaged event that a replay reaches always causes a notice.
//! An erasure counts as a loss in memory and in the stored history, but not in a cluster.
//!
//! # Resume by position
//!
//! The notice is `replay-exhausted`, and names the session. [`has_gap_after_position`] puts it before the session's
//! replay in three cases. In the examples, the consumer last saw `seq` 3.
//!
//! 1. The session has lost a later event. The loss of 1 to 4 is a gap, but that of 1 to 3 is not.
//! 2. The session's lowest position ever is later, and not the next: 5 or a higher epoch, but not 4.
//! 3. The store knows neither 3 nor 4 of this session, which it may have forgotten.
//!
//! Case 3 gives an unknown session's notice the position after the consumer's. It cannot notice that a restarted
//! session has reused the position, nor a forgotten event that arrived before 3 or 4 but has a higher `seq` or none.
//!
//! A jump alone is not a gap: if an agent published 3 and then 7, the relay has lost nothing. A jump gets a notice
//! only where NATS may have lost one of the session's records.
//!
//! If the store knows no position of the session, case 2 is checked at the session's next event (`PendingGap::After`).
//!
//! In a cluster, a notice also follows the replay of a session that
//! [has an uncertain end](SessionMetadata::has_uncertain_end). With either archive, one precedes the replay from an
//! unvouched position (`unvouched_position.rs`).
//!
//! Losing an unread event during the replay causes another notice ([`has_lost_unread_event`]). That includes events
//! that arrive meanwhile, which are checked as for a cursor. If such a loss has no session to name, the consumer is
//! told to reconnect instead. A token that may not know of a session (`visibility.rs`) gets its notice only with an
//! event of that session (`PendingGap::Before`).
//!
//! A read from the beginning of a session or an epoch has seen no position, so the three cases do not apply.
//!
//! # Full replay
//!
//! `from=all`, and `live=0` without a position, ask for the retained events. They get no notice for an eviction, even
//! of an event that arrives during the replay. They get `replay-exhausted` for a damaged event or a hole in NATS.
//!
//! # Resume by cursor
//!
//! The notice is `gap`, and names no session. Its reason is `unknown-cursor`, and all retained events follow, if the
//! cursor is from another timeline or has an invalid tag (`cursor/timeline.rs`), or is ahead of every owner
//! (`page_router.rs`). Its reason is `evicted` if the timeline finds the cursor doubtful, or in these cases
//! ([`LossCheck`]). In the examples, the cursor is at the arrival number 50.
//!
//! 1. A watched session has a known loss above the cursor: 51, but not 50.
//! 2. A forgotten loss is above the cursor. A consumer that lists its sessions is spared if the store has known each of
//!    them since 50 or earlier, because the loss then belongs to another session.
//! 3. An unattributed loss is above the cursor.
//!
//! A cursor has an entry for each owner. A loss is compared with its owner's entry if the store knows that owner, and
//! otherwise with the lowest entry that may apply. If a filter lists a session that the token may not know of,
//! [`LossCheck`] ignores the list.
//!
//! These cases are checked when the subscription is registered, and again while its pages are read
//! (`arrival_order.rs`). One notice can stand for many losses. `cursor=start` gets none for the losses from before it
//! began to read. If it is interrupted, its cursor is like any other, and those losses can count.
//!
//! # Live delivery
//!
//! Live events do not come from a store, so evictions cause no notice while a consumer keeps up. If its write queue is
//! full:
//!
//! - With a cursor, it falls back to a replay (`fanout/consumers/catch_up.rs`), and the three cases for a cursor apply.
//!   Events without a session cannot be replayed.
//! - Without a cursor, it gets no gap notice. It loses `debug` and `info` events, which a `dropped` notice counts, and
//!   is disconnected if a more severe event does not fit.
//!
//! If NATS loses records before a running relay has read them, or the stream goes back, the relay disconnects its
//! consumers, so that their resume is checked (`src/cluster/node/gaps.rs`).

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
    if marks.may_have_gap_after(seen) {
        return Ok(true);
    }

    // The marks show no gap. But if the session was forgotten and has begun again, they cover only its later events.
    if [marks.highest_admitted(), marks.highest_evicted()].contains(&Some(seen)) {
        return Ok(false);
    }

    // The scan finds no event if the session began after the subscription, but its marks then have the first position.
    let next = first_position_from(store, selection, name, seen)?.or(marks.lowest_admitted());
    let continues_from_seen = next.is_some_and(|next| next == seen || next.follows(seen));
    Ok(!continues_from_seen)
}

/// Returns a session's lowest stored position at or above `from`, whatever the consumer's filter.
fn first_position_from(
    store: &dyn EventStore,
    selection: &EventSelection<'_>,
    name: &str,
    from: Position,
) -> StoreResult<Option<Position>> {
    let all = EventSelection { filter: &Filter::everything(), ..selection.clone() };
    // Arrival numbers begin at 1, so this range includes the event at `from`.
    let range = KeyRange::After(Some(EventSortKey::new(Some(from), 0)));

    let mut first = None;
    _ = store.scan_by_position(name, range, &all, &mut |item| {
        first = item.key().sort_position();
        match item {
            ScanItem::Skipped(..) => ControlFlow::Continue(()),
            ScanItem::Event(_) | ScanItem::Damaged(_) => ControlFlow::Break(()),
        }
    })?;
    Ok(first)
}

/// Returns a number that changes when a session loses an event.
pub(super) fn loss_change_counter(facts: &SessionMetadata) -> u64 {
    // Only memory counts evictions. In an archive's marks, it is the arrival number that changes.
    facts.marks.eviction_count().wrapping_add(facts.marks.evicted_arrival())
}

/// Returns whether a session that is being read from the position `from` has lost an unread event since the last page.
pub(super) fn has_lost_unread_event(
    facts: Option<&SessionMetadata>,
    from: Option<Position>,
    at: SessionProgress,
) -> bool {
    // The session existed at the last page, so it has been forgotten or erased since.
    let Some(facts @ SessionMetadata { marks, .. }) = facts else { return true };

    let has_lost_unread = match (from, at.last) {
        (Some(from), last) => marks.has_evicted_unserved_event(from, last),
        (None, last) => last.is_some_and(|last| marks.has_evicted_event_after(last)),
    };
    // The marks still show a loss that an earlier page has dealt with.
    let has_new_loss = loss_change_counter(facts) != at.loss_stamp;

    // Marks that begin beyond an event already read are those of a session that was forgotten and created again.
    let reached = at.last.and_then(EventSortKey::sort_position);
    let has_begun_again = reached.is_some_and(|reached| marks.has_gap_before_first_event(reached));

    (has_lost_unread && has_new_loss) || has_begun_again
}

/// The arrival numbers up to which a consumer has read each session. Of the three bounds, the highest counts.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadWatermarks<'a> {
    pub(super) owners: &'a Owners,
    /// A lower bound for all sessions.
    pub(super) lowest: u64,
    /// In a joint read, the progress on each current owner.
    pub(super) by_owner: Option<&'a PerCoreNumbers>,
    /// The cursor that the consumer resumed with, whose entries may belong to the owners of another process.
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
        let of_owner = match self.by_owner {
            Some(numbers) if key == self.owners.hash_keys().0 => numbers.get(CoreId(core)),
            _ => None,
        };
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

        // An erasure counts only against the entry of its session's owner, which can be above `floor.lowest`.
        let may_be_unread = unattributed > self.floor.lowest
            || self.store.may_have_lost_unread_events(self.floor.lowest, &|owner| self.floor.for_owner(owner))?;
        if !may_be_unread {
            return Ok(None);
        }

        // Without a list of sessions, the consumer may be watching the one that lost the event.
        let Some(named) = self.named_sessions_if_all_visible()? else { return Ok(Some(highest)) };
        for (name, facts) in &named {
            let read_until = self.floor.for_session(name);
            let marks_cover_unread_events = facts.is_some_and(|facts| facts.known_since <= read_until);
            let may_have_been_forgotten = forgotten > read_until && !marks_cover_unread_events;
            if may_have_been_forgotten || unattributed > read_until {
                return Ok(Some(highest));
            }
        }
        Ok(None)
    }

    /// Visits the sessions with a known loss that the consumer has not read, until `visit` breaks.
    pub(super) fn visit_session_losses(
        &self,
        visit: &mut dyn FnMut(&str, &SessionMetadata) -> ControlFlow<()>,
    ) -> StoreResult<()> {
        let has_lost_unread =
            |name: &str, facts: &SessionMetadata| facts.marks.evicted_arrival() > self.floor.for_session(name);

        if let Some(named) = self.named_sessions_if_all_visible()? {
            for (name, facts) in &named {
                let Some(facts) = facts else { continue };
                if has_lost_unread(name, facts) && visit(name, facts).is_break() {
                    break;
                }
            }
            return Ok(());
        }

        // The filter lists no sessions, or its list must not affect the result. Only the grants narrow the search.
        let mut granted = Filter::everything();
        if let Some(grants) = self.selection.filter.grants() {
            grants.without_guessed_prefixes().restrict_filter_and_ceiling(&mut granted, &mut Capture::Full);
        }
        let granted = EventSelection { filter: &granted, ..self.selection.clone() };
        self.store.visit_losses(self.floor.lowest, &granted, &mut |name, facts| {
            // A store may visit more sessions than were asked for.
            if has_lost_unread(name, facts) && granted.last_arrival_for_session(name).is_some() {
                visit(name, facts)
            } else {
                ControlFlow::Continue(())
            }
        })
    }

    /// Returns whether the consumer may have missed an event through a loss of any kind.
    pub(super) fn has_any_loss(&self) -> StoreResult<bool> {
        if self.highest_loss_in_unknown_session()?.is_some() {
            return Ok(true);
        }

        let mut has_loss = false;
        self.visit_session_losses(&mut |_, _| {
            has_loss = true;
            ControlFlow::Break(())
        })?;
        Ok(has_loss)
    }
}
