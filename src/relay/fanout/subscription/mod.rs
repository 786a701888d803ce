//! A subscription and its progress on each owner (protocol §3, §6.3).
//!
//! A subscription is *registering* until its owners have confirmed it, then *replaying* owner by owner, then *live*.
//! Without a replay, it is live once registered. Live session events from an owner that it has not finished replaying
//! are skipped, because the replay will read them. A cursor subscription returns to replaying an owner when one of that
//! owner's events does not fit in its write queue.
//!
//! Invariant: a subscription is a class member only while it is live, is alone on its connection, and has no gap check
//! or `dropped` notice pending.

mod covered_events;
mod footprint;
mod replay_state;

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::memory_footprint;
use crate::engine::service::{ConnId, CoreId};
use crate::protocol::core_ownership::CoreMask;
use crate::relay::query_warnings::QueryWarnings;

use crate::relay::cursor::{CursorStart, GapReason, LiveCursor};
use crate::relay::event::Position;
use crate::relay::fanout::cursor_replay::CursorReplay;
use crate::relay::fanout::delivery_class::{ClassId, ClassMembership};
use crate::relay::mail::read_progress::ResumePosition;
pub(crate) use covered_events::{CoveredEvents, ReplayedEvents};
use footprint::ResumeFootprint;
pub(crate) use footprint::SubscriptionFootprint;
pub(super) use footprint::{base_footprint, resume_footprint};
pub(crate) use replay_state::Replay;
pub(crate) use replay_state::ReplayPriority;

/// Where a subscription begins (`from`, §4, §6.3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SubscriptionStart {
    /// Live only.
    Now,
    /// Every buffered session, from its earliest event.
    All,
    /// These positions, one per session.
    Positions(Vec<ResumePosition>),
    /// A cursor, `now`, `start` or `last-N`. The subscription is sent cursors.
    Cursor(CursorStart),
}

impl SubscriptionStart {
    /// Returns whether a live subscription that begins here needs no replay.
    pub(in crate::relay) fn starts_at_next_event(&self) -> bool {
        matches!(self, Self::Now | Self::Cursor(CursorStart::Now))
    }

    /// Returns whether the client continues an earlier subscription.
    pub(super) fn is_resume(&self) -> bool {
        matches!(self, Self::Positions(_) | Self::Cursor(CursorStart::After(_)))
    }
}

#[derive(Debug)]
enum SubscriptionStage {
    /// The owners in `waiting` have not confirmed yet.
    Registering {
        waiting: CoreMask,
        replay: Option<Box<Replay>>,
    },
    /// The owners in `live` are fully replayed, and their events are delivered live.
    Replaying {
        live: CoreMask,
        replay: Box<Replay>,
    },
    Live,
}

/// A gap notice that waits for a session's next matching event.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PendingGap {
    /// The session was unknown. Its first event shows whether there is a gap after this position.
    After(Position),
    /// There is a gap before this position, but only a matching event shows that the client may know of the session.
    Before(Position),
}

#[derive(Debug)]
pub(crate) struct Subscription {
    conn: ConnId,
    /// Rises with each subscription that this core creates.
    serial: u64,
    class: ClassId,
    membership: ClassMembership,
    stage: SubscriptionStage,
    /// The owners whose events can match the filter.
    watched: CoreMask,
    id: Option<Arc<str>>,
    weight: SubscriptionFootprint,
    /// The pending gap checks by session. Each is resolved by that session's next matching event (§3).
    #[expect(clippy::box_collection, reason = "rarely set, so the box keeps the struct small")]
    gap_checks: Option<Box<HashMap<Arc<str>, PendingGap>>>,
    /// Set on WebSockets, where a connection may have several subscriptions.
    covered: Option<Box<CoveredEvents>>,
    uses_cursors: bool,
    ignores_last_event_id: bool,
    /// Sent to the client with the confirmation.
    warnings: QueryWarnings,
}

impl Subscription {
    /// Creates a subscription that watches the owners in `watched`, and waits for those in `waiting` to confirm it.
    #[must_use]
    pub(crate) fn new(
        conn: ConnId,
        class: ClassId,
        id: Option<Arc<str>>,
        weight: SubscriptionFootprint,
        (watched, waiting): (CoreMask, CoreMask),
        replay: Option<Box<Replay>>,
        covered: Option<Box<CoveredEvents>>,
    ) -> Self {
        let stage = SubscriptionStage::Registering { waiting, replay };
        Self {
            conn,
            serial: 0,
            class,
            membership: ClassMembership::Unlisted,
            stage,
            watched,
            id,
            weight,
            gap_checks: None,
            covered,
            uses_cursors: false,
            ignores_last_event_id: false,
            warnings: QueryWarnings::default(),
        }
    }

    pub(super) fn set_serial(&mut self, serial: u64) {
        self.serial = serial;
    }

    pub(super) fn serial(&self) -> u64 {
        self.serial
    }

    pub(super) fn set_uses_cursors(&mut self, uses_cursors: bool) {
        self.uses_cursors = uses_cursors;
    }

    pub(super) fn uses_cursors(&self) -> bool {
        self.uses_cursors
    }

    /// Records that the client must be told that its `Last-Event-ID` header could not be used.
    pub(super) fn ignore_last_event_id(&mut self) {
        self.ignores_last_event_id = true;
    }

    pub(super) fn ignores_last_event_id(&self) -> bool {
        self.ignores_last_event_id
    }

    pub(super) fn set_warnings(&mut self, warnings: QueryWarnings) {
        self.warnings = warnings;
    }

    pub(crate) fn warnings(&self) -> QueryWarnings {
        self.warnings
    }

    /// Records a gap that an owner found while it registered this cursor subscription.
    pub(super) fn record_gap(&mut self, reason: GapReason) {
        if let Some(cursors) = self.cursor_replay_if_registering() {
            cursors.record_gap(reason);
            if reason == GapReason::UnknownCursor {
                self.mark_full_replay();
            }
        }
    }

    /// Records that the replay reads every event, because the cursor that it should have continued was rejected.
    pub(super) fn mark_full_replay(&mut self) {
        if let Some(covered) = &mut self.covered {
            covered.past = ReplayedEvents::Everything;
        }
    }

    /// Records that a registering subscription with a cursor has missed no event of `owner`.
    pub(super) fn mark_owner_up_to_date(&mut self, owner: CoreId) {
        if let Some(cursors) = self.cursor_replay_if_registering() {
            cursors.mark_owner_up_to_date(owner);
        }
    }

    /// Records that a registering subscription with a cursor has missed events that an owner's memory lacks.
    pub(super) fn mark_needs_archive(&mut self) {
        if let Some(cursors) = self.cursor_replay_if_registering() {
            cursors.mark_needs_archive();
        }
    }

    fn cursor_replay_if_registering(&mut self) -> Option<&mut CursorReplay> {
        let SubscriptionStage::Registering { replay: Some(replay), .. } = &mut self.stage else { return None };
        replay.cursors.as_deref_mut()
    }

    pub(super) fn watched_owners(&self) -> CoreMask {
        self.watched
    }

    #[must_use]
    pub(crate) fn conn(&self) -> ConnId {
        self.conn
    }

    #[must_use]
    pub(crate) fn delivery_class_id(&self) -> ClassId {
        self.class
    }

    /// Returns the JSON text of a WebSocket subscription's `id`, which is empty if the client sent none. Returns `None`
    /// on SSE.
    #[must_use]
    pub(crate) fn id(&self) -> Option<&Arc<str>> {
        self.id.as_ref()
    }

    #[must_use]
    pub(crate) fn footprint(&self) -> SubscriptionFootprint {
        self.weight
    }

    #[must_use]
    pub(crate) fn class_membership(&self) -> ClassMembership {
        self.membership
    }

    pub(crate) fn replace_class_membership(&mut self, membership: ClassMembership) -> ClassMembership {
        std::mem::replace(&mut self.membership, membership)
    }

    /// Updates the subscription's index after it has moved within its class's list.
    pub(crate) fn set_index_within_class(&mut self, to: u32) {
        match &mut self.membership {
            ClassMembership::Unlisted => {}
            ClassMembership::Member { at, .. } | ClassMembership::Individual(at) => *at = to,
        }
    }

    #[must_use]
    pub(crate) fn is_registered(&self) -> bool {
        !matches!(self.stage, SubscriptionStage::Registering { .. })
    }

    /// Records that an owner will fan out the events after `arrival`. Returns whether it was the last owner to confirm.
    pub(crate) fn on_registered(&mut self, owner: CoreId, arrival: u64) -> bool {
        let SubscriptionStage::Registering { waiting, replay } = &mut self.stage else { return false };
        waiting.remove(owner);
        if let Some(replay) = replay {
            if let Some(progress) = replay.paging.progress_mut(owner) {
                progress.until = arrival;
            }
            replay.snapshots.set(owner, arrival);
            record_delivery_start_for_dedup(&mut self.covered, owner, arrival);
        }
        if !waiting.is_empty() {
            return false;
        }
        self.stage = match replay.take() {
            Some(replay) => SubscriptionStage::Replaying { live: CoreMask::NONE, replay },
            None => SubscriptionStage::Live,
        };
        true
    }

    /// Records where a subscription without a replay begins: after the arrival numbers that the core had received when
    /// the client got its confirmation.
    pub(super) fn record_live_start_arrivals(&mut self, delivered: &LiveCursor) {
        if self.is_live() {
            for owner in self.watched.iter() {
                record_delivery_start_for_dedup(&mut self.covered, owner, delivered.delivered_arrival_for_owner(owner));
            }
        }
    }

    #[must_use]
    pub(crate) fn is_live(&self) -> bool {
        matches!(self.stage, SubscriptionStage::Live)
    }

    /// Returns whether an owner's session events are delivered live.
    #[must_use]
    pub(crate) fn is_live_for_owner(&self, owner: CoreId) -> bool {
        match &self.stage {
            SubscriptionStage::Registering { .. } => false,
            SubscriptionStage::Replaying { live, .. } => live.contains(owner),
            SubscriptionStage::Live => true,
        }
    }

    /// Returns whether events without a session are delivered. They are never replayed, so they need not wait for the
    /// replay to end.
    #[must_use]
    pub(crate) fn receives_sessionless_events(&self) -> bool {
        match &self.stage {
            SubscriptionStage::Registering { .. } => false,
            SubscriptionStage::Replaying { replay, .. } => replay.live,
            SubscriptionStage::Live => true,
        }
    }

    pub(crate) fn replay_mut(&mut self) -> Option<&mut Replay> {
        match &mut self.stage {
            SubscriptionStage::Replaying { replay, .. } => Some(replay),
            SubscriptionStage::Registering { .. } | SubscriptionStage::Live => None,
        }
    }

    /// Makes the next unread owner the one to read, and finishes those before it that have nothing to replay. No page
    /// may be outstanding. `newest_live` has each owner's last event that this core has received.
    pub(super) fn queue_next_owner(&mut self, newest_live: &[u64]) {
        let spread = self.conn.slot as usize;
        if let Some(replay) = self.replay_mut()
            // Any owner can begin a joint read.
            && let Some(owner) = replay.unread.iter().nth(spread % replay.unread.len().max(1))
            && let Some(progress) = replay.multi_owner_page_request()
        {
            replay.is_joint = true;
            replay.all_sessions = None;
            return replay.paging.queue_core_first(owner, progress);
        }
        while let Some(replay) = self.replay_mut()
            && let Some(owner) = replay.unread.pop()
        {
            match replay.first_page_request(owner, newest_live[usize::from(owner.0)]) {
                Some(progress) => return replay.paging.queue_core_first(owner, progress),
                None => self.on_owner_replayed(owner),
            }
        }
    }

    /// Switches to live delivery for an owner that is fully replayed, unless the subscription is replay-only.
    pub(crate) fn on_owner_replayed(&mut self, owner: CoreId) {
        if let SubscriptionStage::Replaying { live, replay } = &mut self.stage
            && replay.live
            && !replay.cursors.as_ref().is_some_and(|cursors| cursors.is_in_preliminary_pass())
        {
            live.insert(owner);
        }
    }

    /// Stops a cursor subscription's live delivery from `owner`, whose events after the arrival number `after` must be
    /// replayed. Does nothing if that owner is not live.
    pub(super) fn start_catch_up(&mut self, owner: CoreId, after: u64) {
        if self.is_live() {
            let mut replay = Replay::empty(true);
            replay.cursors = Some(Box::new(CursorReplay::for_catch_up(self.watched)));
            self.stage = SubscriptionStage::Replaying { live: self.watched, replay };
        }
        if let SubscriptionStage::Replaying { live, replay } = &mut self.stage
            && let Some(cursors) = &mut replay.cursors
            && live.contains(owner)
        {
            live.remove(owner);
            cursors.queue_owner_for_catch_up(&mut replay.paging, owner, after);
        }
    }

    fn cursor_replay(&self) -> Option<(&CursorReplay, CoreMask)> {
        let SubscriptionStage::Replaying { live, replay } = &self.stage else { return None };
        Some((replay.cursors.as_deref()?, *live))
    }

    /// Returns whether the subscription was live and has fallen behind.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.cursor_replay().is_some_and(|(replay, _)| replay.is_catch_up())
    }

    /// Returns the place of the subscription's replay, if one is pending or running.
    pub(super) fn replay_priority(&self) -> Option<ReplayPriority> {
        match &self.stage {
            SubscriptionStage::Registering { replay, .. } => replay.as_ref().map(|replay| replay.priority),
            SubscriptionStage::Replaying { replay, .. } => Some(replay.priority),
            SubscriptionStage::Live => None,
        }
    }

    pub(super) fn set_replay_priority(&mut self, priority: ReplayPriority) {
        if let Some(replay) = self.replay_mut() {
            replay.priority = priority;
        }
    }

    /// Returns the arrival number up to which an owner's events have been delivered, or `u64::MAX` if they are
    /// delivered live. Returns `None` until that owner's earlier events have been replayed.
    pub(super) fn last_delivered_arrival(&self, owner: CoreId) -> Option<u64> {
        match &self.stage {
            _ if self.is_live_for_owner(owner) => Some(u64::MAX),
            SubscriptionStage::Replaying { replay, .. } => replay.last_replayed_arrival(owner),
            SubscriptionStage::Registering { .. } | SubscriptionStage::Live => None,
        }
    }

    /// Returns the cursor for a page of the replay to advance, and the bytes queued since the last cursor.
    pub(super) fn replay_cursor(&self, core: &LiveCursor) -> (Option<LiveCursor>, usize) {
        self.cursor_replay()
            .map_or((None, 0), |(replay, live)| (replay.cursor(core, live), replay.bytes_since_last_cursor()))
    }

    /// Returns the bytes that are charged only while the current replay lasts, in addition to the weight.
    pub(super) fn extra_replay_memory_bytes(&self) -> usize {
        if let SubscriptionStage::Replaying { replay, .. } = &self.stage { replay.growth } else { 0 }
    }

    /// Updates [`Subscription::extra_replay_memory_bytes`] to what the replay uses now, and returns it.
    pub(super) fn recount_extra_replay_memory(&mut self) -> usize {
        let Some(replay) = self.replay_mut() else { return 0 };
        replay.growth = replay.extra_heap_bytes();
        replay.growth
    }

    /// Removes from the weight what the resume no longer uses. Returns that size in bytes.
    pub(super) fn release_resume_memory(&mut self) -> usize {
        let is_level = self.cursor_replay().is_some_and(|(replay, _)| !replay.is_in_preliminary_pass());
        let is_live = self.is_live();
        let keeps_nothing = self.covered.is_none() && self.gap_checks.is_none();
        let ResumeFootprint { cursor, replay, kept, .. } = &mut self.weight.resume;
        let parts = [(cursor, is_live || is_level), (replay, is_live), (kept, is_live && keeps_nothing)];
        parts.into_iter().filter(|(_, is_unused)| *is_unused).map(|(bytes, _)| std::mem::take(bytes)).sum()
    }

    /// Makes the subscription live once every owner has been read.
    pub(crate) fn end_replay(&mut self) {
        self.stage = SubscriptionStage::Live;
    }

    /// Defers a gap notice until the session's next matching event. Returns false if one was already deferred.
    pub(crate) fn defer_gap_check(&mut self, session: &str, gap: PendingGap) -> bool {
        let shared = self.covered.as_ref().and_then(|covered| covered.past.shared_session_name(session));
        let name = shared.map_or_else(|| Arc::from(session), Arc::clone);
        self.gap_checks.get_or_insert_default().insert(name, gap).is_none()
    }

    #[must_use]
    pub(crate) fn pending_gap_checks(&self) -> usize {
        self.gap_checks.as_ref().map_or(0, |gap_checks| gap_checks.len())
    }

    pub(super) fn pending_gap_check(&self, session: &str) -> Option<PendingGap> {
        self.gap_checks.as_ref()?.get(session).copied()
    }

    pub(crate) fn take_gap_check(&mut self, session: &str) -> Option<PendingGap> {
        let gap_checks = self.gap_checks.as_mut()?;
        let asked = gap_checks.remove(session)?;
        if gap_checks.is_empty() {
            self.gap_checks = None;
        }
        Some(asked)
    }

    /// Returns the events that the connection's other subscriptions must not repeat. Returns `None` on SSE.
    #[must_use]
    pub(crate) fn covered_events_for_dedup(&self) -> Option<&CoveredEvents> {
        self.covered.as_deref()
    }

    /// Adds a deferred gap notice to a subscription's weight, for as long as the subscription lasts. Returns its size.
    pub(super) fn charge_deferred_gap_memory(&mut self, session: &str) -> usize {
        let bytes = memory_footprint::table_entry_bytes::<(Arc<str>, PendingGap)>()
            + memory_footprint::arc_str_bytes(session.len());
        self.weight.own += bytes;
        bytes
    }
}

/// Records that the subscription delivers an owner's events after `arrival`.
fn record_delivery_start_for_dedup(covered: &mut Option<Box<CoveredEvents>>, owner: CoreId, arrival: u64) {
    if let Some(covered) = covered {
        covered.since.set(owner, arrival);
    }
}
