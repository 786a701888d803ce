//! A subscription and its progress on each owner (protocol §3, §6.3).
//!
//! A subscription is *registering* until its owners have confirmed it, then *replaying* owner by owner, then *live*.
//! Without a replay, it is live once registered. Live session events from an owner that it has not finished replaying
//! are skipped, because the replay will read them. A cursor subscription returns to replaying an owner when one of that
//! owner's events does not fit in its write queue.
//!
//! Invariant: a subscription is a class member only while it is live, is alone on its connection, and has no gap check
//! or `dropped` notice pending.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::base::memory_footprint;
use crate::engine::service::{ConnId, CoreId};
use crate::limits::CORES_MAX;
use crate::protocol::broadcast_group::GroupMember;
use crate::protocol::core_ownership::{CoreMask, Owners, PerCoreNumbers};
use crate::protocol::paging::Paging;

use crate::relay::cursor::{CursorStart, CursorTimeline, GapReason, LiveCursor, ResumePoint};
use crate::relay::event::{Attribute, Position};
use crate::relay::fanout::cursor_replay::CursorReplay;
use crate::relay::fanout::delivery_class::{ClassId, ClassMembership};
use crate::relay::filter::Filter;
use crate::relay::mail::SubRef;
use crate::relay::mail::read_progress::{
    ArrivalRound, GapNoticeMode, MultiOwnerRange, PageSource, ReadProgress, ReplayPhase, ResumePosition,
};

/// Where a subscription begins (`from`, §4, §6.3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionStart {
    /// Live only.
    Now,
    /// Every buffered session, from its earliest event.
    All,
    /// These positions, one per session.
    Positions(Vec<ResumePosition>),
    /// A cursor, `now` or `start`. The subscription is sent cursors.
    Cursor(CursorStart),
}

impl SubscriptionStart {
    /// Returns whether a live subscription that begins here needs no replay.
    fn starts_at_next_event(&self) -> bool {
        matches!(self, Self::Now | Self::Cursor(CursorStart::Now))
    }

    /// Returns whether the client continues an earlier subscription.
    pub(super) fn is_resume(&self) -> bool {
        matches!(self, Self::Positions(_) | Self::Cursor(CursorStart::After(_)))
    }
}

#[derive(Debug)]
pub struct Replay {
    /// The progress of the owners that have requested positions, or whose reading has begun.
    pub paging: Paging<ReadProgress>,
    /// The other owners that are left. Each is queued or skipped when its turn comes.
    pub(super) unread: CoreMask,
    /// Each owner's arrival number at registration. A stream with `live=0` ends there. Empty for a catch-up.
    pub(super) snapshots: PerCoreNumbers,
    /// The notices of a replay without a cursor.
    notices: GapNoticeMode,
    /// The store from which all sessions must be read, until that joint read begins.
    all_sessions: Option<PageSource>,
    /// Whether the current read covers all owners, up to `snapshots`.
    pub(super) is_joint: bool,
    /// The value of [`ReadProgress::extra_heap_bytes`] for the current read.
    pub(super) progress_bytes: usize,
    /// The bytes that are charged in addition to the subscription's weight.
    growth: usize,
    /// Whether live delivery follows.
    pub live: bool,
    /// The last gap reported in each session, to avoid repeating it.
    pub announced: HashMap<Box<str>, Position>,
    pub(crate) cursors: Option<Box<CursorReplay>>,
    pub(crate) turn: ReplayPriority,
}

/// A replay's place among those of its connection, which run one at a time. The lowest is next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReplayPriority {
    /// It has requested a page, and the others wait for it.
    Running,
    New,
    /// It has let the others go first. A higher number did so later.
    Yielded(u64),
}

impl Replay {
    /// Creates the replay of the `watched` owners for `from`. Returns `None` if no replay is needed.
    pub(super) fn new(
        from: &SubscriptionStart,
        live: bool,
        filter: &Filter,
        watched: CoreMask,
        owners: &Owners,
        timeline: &CursorTimeline,
    ) -> Option<Box<Self>> {
        if live && from.starts_at_next_event() {
            return None;
        }
        let mut replay = Self::empty(live);
        let mut read = watched;
        match from {
            SubscriptionStart::Cursor(start) => {
                replay.cursors = Some(Box::new(CursorReplay::new(start, timeline, filter, watched, owners)));
            }
            SubscriptionStart::Now | SubscriptionStart::All => {
                replay.notices = GapNoticeMode::None;
                match filter.texts(Attribute::Session) {
                    // A single session needs no list, so memory can serve it.
                    Some([session]) => {
                        let asked = VecDeque::from([ResumePosition { session: Arc::clone(session), position: None }]);
                        let request = replay.new_read_progress(0, ReplayPhase::Positions { asked, at: None });
                        replay.paging = Paging::new([(owners.owner_of(&**session), request)]);
                    }
                    // Dashboards send this at every load, which must not read a cluster's whole stream.
                    None if live && timeline.is_shared() => {
                        replay.unread = watched;
                        replay.all_sessions = Some(PageSource::Memory);
                    }
                    _ => {
                        replay.unread = watched;
                        replay.all_sessions = Some(PageSource::Any);
                    }
                }
            }
            SubscriptionStart::Positions(asked) => {
                let mut by_owner: BTreeMap<CoreId, VecDeque<ResumePosition>> = BTreeMap::new();
                for asked in asked {
                    by_owner.entry(owners.owner_of(&*asked.session)).or_default().push_back(asked.clone());
                }
                // A position outside the filter still gets its gap notice, so its owner is read too.
                let with_positions: CoreMask = by_owner.keys().copied().collect();
                replay.unread = watched.without(with_positions);
                read = watched.union(with_positions);
                let first =
                    |(owner, asked)| (owner, replay.new_read_progress(0, ReplayPhase::Positions { asked, at: None }));
                replay.paging = Paging::new(by_owner.into_iter().map(first));
            }
        }
        replay.snapshots = PerCoreNumbers::new(read, 0);
        Some(replay)
    }

    fn empty(live: bool) -> Box<Self> {
        Box::new(Self {
            paging: Paging::new([]),
            unread: CoreMask::NONE,
            snapshots: PerCoreNumbers::default(),
            notices: GapNoticeMode::BySession,
            all_sessions: None,
            is_joint: false,
            progress_bytes: 0,
            growth: 0,
            live,
            announced: HashMap::new(),
            cursors: None,
            turn: ReplayPriority::New,
        })
    }

    /// Returns the owners that a subscription's first replay reads.
    pub(super) fn owners_to_read(&self) -> CoreMask {
        self.snapshots.cores()
    }

    fn new_read_progress(&self, snapshot: u64, phase: ReplayPhase) -> ReadProgress {
        ReadProgress::new(phase, snapshot, self.notices, self.live)
    }

    /// Returns the first page request of a joint read, if one is due.
    fn multi_owner_page_request(&self) -> Option<ReadProgress> {
        if let Some(cursors) = &self.cursors {
            return cursors.multi_owner_archive_request(&self.snapshots);
        }
        let source = self.all_sessions?;
        let range = MultiOwnerRange { until: self.snapshots.clone(), ..MultiOwnerRange::default() };
        Some(ReadProgress {
            source,
            ..ReadProgress::for_multiple_owners(ReplayPhase::Sessions(Box::default()), range, self.notices)
        })
    }

    /// Returns the first page request for an unread owner, or `None` if it has nothing to replay. `newest_live` is the
    /// arrival number of its last event that this core has received.
    fn first_page_request(&self, owner: CoreId, newest_live: u64) -> Option<ReadProgress> {
        let snapshot = self.snapshots.get(owner)?;
        // The owner sends this core every matching event that follows the registration.
        let has_skipped_live = self.live && newest_live > snapshot;
        match &self.cursors {
            Some(cursors) => cursors.first_page_request(owner, snapshot, self.live, has_skipped_live),
            None => has_skipped_live
                .then(|| self.new_read_progress(snapshot, ReplayPhase::Positions { asked: VecDeque::new(), at: None })),
        }
    }

    /// Returns how far a cursor subscription has been sent the events of an owner that is not live. Returns `None`
    /// until that includes all events from before the registration.
    fn last_replayed_arrival(&self, owner: CoreId) -> Option<u64> {
        let registered_at = self.snapshots.get(owner).unwrap_or(0);
        self.cursors.as_ref()?.owner_progress(owner).filter(|progress| *progress >= registered_at)
    }

    /// Returns whether the connection's other replays may run first, because they can tell what this one has delivered.
    pub(super) fn can_yield_to_other_replays(&self) -> bool {
        self.cursors.is_some() && self.owners_to_read().iter().all(|owner| self.last_replayed_arrival(owner).is_some())
    }

    /// Returns the heap size in bytes of a replay from `owners` owners that reads one at a time.
    fn footprint(owners: usize) -> usize {
        memory_footprint::allocation_bytes(size_of::<Self>())
            + PerCoreNumbers::memory_bytes(owners)
            + Paging::<ReadProgress>::footprint(1)
    }

    /// Returns the bytes in use that the subscription's weight does not include.
    fn extra_heap_bytes(&self) -> usize {
        self.progress_bytes
            + self.cursors.as_ref().map_or(0, |cursors| {
                let per_walk = Paging::<ReadProgress>::footprint(1)
                    + memory_footprint::allocation_bytes(size_of::<ArrivalRound>());
                let state = Self::footprint(0) + CursorReplay::footprint(cursors.owners_to_read().len());
                let further_walks = self.paging.core_capacity().saturating_sub(1) * per_walk;
                further_walks + if cursors.is_catch_up() { state } else { 0 }
            })
    }
}

/// The events that a subscription delivers, which other subscriptions on its connection must not repeat.
#[derive(Debug)]
pub struct CoveredEvents {
    /// For each watched owner, the arrival number after which all matching events are delivered, by catch-up or live.
    /// Valid once the subscription is live on that owner.
    pub(super) since: PerCoreNumbers,
    /// The earlier events that its replay reads.
    pub past: ReplayedEvents,
}

/// Which of the events buffered at registration a subscription's replay reads.
#[derive(Debug)]
pub enum ReplayedEvents {
    Nothing,
    Everything,
    /// The events after these positions, which are sorted by session, one for each.
    After(Box<[ResumePosition]>),
    /// The events that arrived after a cursor.
    Cursor(Arc<ResumePoint>),
}

impl ReplayedEvents {
    /// Returns the events that the replay of a subscription that begins at `from` reads.
    pub(super) fn from_start(from: SubscriptionStart, replay: Option<&Replay>) -> Self {
        match from {
            SubscriptionStart::Now | SubscriptionStart::Cursor(CursorStart::Now) => Self::Nothing,
            SubscriptionStart::All => Self::Everything,
            SubscriptionStart::Positions(mut asked) => {
                asked.sort_unstable_by(|one, other| one.session.cmp(&other.session));
                Self::After(asked.into())
            }
            SubscriptionStart::Cursor(_) => {
                let point = replay.and_then(|replay| replay.cursors.as_ref()?.resume_point());
                point.map_or(Self::Everything, |point| Self::Cursor(Arc::clone(point)))
            }
        }
    }

    /// Returns the shared copy of a session's name, if a position in it was requested.
    #[must_use]
    pub fn shared_session_name(&self, session: &str) -> Option<&Arc<str>> {
        match self {
            Self::Nothing | Self::Everything | Self::Cursor(_) => None,
            Self::After(asked) => find_resume_position(asked, session).map(|asked| &asked.session),
        }
    }

    #[must_use]
    pub fn resume_position(&self, session: &str) -> Option<&ResumePosition> {
        match self {
            Self::Nothing | Self::Everything | Self::Cursor(_) => None,
            Self::After(asked) => find_resume_position(asked, session),
        }
    }
}

fn find_resume_position<'a>(asked: &'a [ResumePosition], session: &str) -> Option<&'a ResumePosition> {
    asked.binary_search_by(|asked| (*asked.session).cmp(session)).ok().and_then(|at| asked.get(at))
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
pub enum PendingGap {
    /// The session was unknown. Its first event shows whether there is a gap after this position.
    After(Position),
    /// There is a gap before this position, but only a matching event shows that the client may know of the session.
    Before(Position),
}

#[derive(Debug)]
pub struct Subscription {
    conn: ConnId,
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
    ignores_last_event_id: bool,
}

/// The memory that a subscription uses, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubscriptionFootprint {
    /// After its replay, including its class and [`ResumeFootprint::kept`].
    pub whole: usize,
    /// Excluding its class and its resume.
    pub own: usize,
    pub(crate) resume: ResumeFootprint,
}

/// The memory that a subscription uses because it does not begin with the next event, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ResumeFootprint {
    /// Held for the client's cursor, until the stream has opened and is levelled.
    cursor: usize,
    /// Held until the replay ends.
    replay: usize,
    /// Held after that: by pending gap checks, and on a WebSocket by [`CoveredEvents`].
    pub(super) kept: usize,
    /// Whether these bytes do not keep other subscriptions out (`consumers/memory_budget.rs`).
    pub(super) is_exempt: bool,
}

impl ResumeFootprint {
    /// Returns the bytes that the end of the replay releases.
    pub(super) fn bytes_freed_after_replay(self) -> usize {
        self.cursor + self.replay
    }

    pub(super) fn bytes(self) -> usize {
        self.bytes_freed_after_replay() + self.kept
    }
}

impl Subscription {
    /// Creates a subscription that watches the owners in `watched`, and waits for those in `waiting` to confirm it.
    #[must_use]
    pub fn new(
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
            class,
            membership: ClassMembership::Unlisted,
            stage,
            watched,
            id,
            weight,
            gap_checks: None,
            covered,
            ignores_last_event_id: false,
        }
    }

    /// Records that the client must be told that its `Last-Event-ID` header could not be used.
    pub(super) fn ignore_last_event_id(&mut self) {
        self.ignores_last_event_id = true;
    }

    pub(super) fn ignores_last_event_id(&self) -> bool {
        self.ignores_last_event_id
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
    pub fn conn(&self) -> ConnId {
        self.conn
    }

    #[must_use]
    pub fn delivery_class_id(&self) -> ClassId {
        self.class
    }

    /// Returns the JSON text of a WebSocket subscription's `id`, which is empty if the client sent none. Returns `None`
    /// on SSE.
    #[must_use]
    pub fn id(&self) -> Option<&Arc<str>> {
        self.id.as_ref()
    }

    #[must_use]
    pub fn footprint(&self) -> SubscriptionFootprint {
        self.weight
    }

    #[must_use]
    pub fn class_membership(&self) -> ClassMembership {
        self.membership
    }

    pub fn replace_class_membership(&mut self, membership: ClassMembership) -> ClassMembership {
        std::mem::replace(&mut self.membership, membership)
    }

    /// Updates the subscription's index after it has moved within its class's list.
    pub fn set_index_within_class(&mut self, to: u32) {
        match &mut self.membership {
            ClassMembership::Unlisted => {}
            ClassMembership::Member { at, .. } | ClassMembership::Individual(at) => *at = to,
        }
    }

    #[must_use]
    pub fn is_registered(&self) -> bool {
        !matches!(self.stage, SubscriptionStage::Registering { .. })
    }

    /// Records that an owner will fan out the events after `arrival`. Returns whether it was the last owner to confirm.
    pub fn on_registered(&mut self, owner: CoreId, arrival: u64) -> bool {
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
    pub fn is_live(&self) -> bool {
        matches!(self.stage, SubscriptionStage::Live)
    }

    /// Returns whether an owner's session events are delivered live.
    #[must_use]
    pub fn is_live_for_owner(&self, owner: CoreId) -> bool {
        match &self.stage {
            SubscriptionStage::Registering { .. } => false,
            SubscriptionStage::Replaying { live, .. } => live.contains(owner),
            SubscriptionStage::Live => true,
        }
    }

    /// Returns whether events without a session are delivered. They are never replayed, so they need not wait for the
    /// replay to end.
    #[must_use]
    pub fn receives_sessionless_events(&self) -> bool {
        match &self.stage {
            SubscriptionStage::Registering { .. } => false,
            SubscriptionStage::Replaying { replay, .. } => replay.live,
            SubscriptionStage::Live => true,
        }
    }

    pub fn replay_mut(&mut self) -> Option<&mut Replay> {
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
    pub fn on_owner_replayed(&mut self, owner: CoreId) {
        if let SubscriptionStage::Replaying { live, replay } = &mut self.stage
            && replay.live
            && !replay.cursors.as_ref().is_some_and(|cursors| cursors.is_reading_owners_to_common_arrival())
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
            SubscriptionStage::Registering { replay, .. } => replay.as_ref().map(|replay| replay.turn),
            SubscriptionStage::Replaying { replay, .. } => Some(replay.turn),
            SubscriptionStage::Live => None,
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
        let is_level = self.cursor_replay().is_some_and(|(replay, _)| !replay.is_reading_owners_to_common_arrival());
        let is_live = self.is_live();
        let keeps_nothing = self.covered.is_none() && self.gap_checks.is_none();
        let ResumeFootprint { cursor, replay, kept, .. } = &mut self.weight.resume;
        let parts = [(cursor, is_live || is_level), (replay, is_live), (kept, is_live && keeps_nothing)];
        parts.into_iter().filter(|(_, is_unused)| *is_unused).map(|(bytes, _)| std::mem::take(bytes)).sum()
    }

    /// Makes the subscription live once every owner has been read.
    pub fn end_replay(&mut self) {
        self.stage = SubscriptionStage::Live;
    }

    /// Defers a gap notice until the session's next matching event. Returns false if one was already deferred.
    pub fn defer_gap_check(&mut self, session: &str, gap: PendingGap) -> bool {
        let shared = self.covered.as_ref().and_then(|covered| covered.past.shared_session_name(session));
        let name = shared.map_or_else(|| Arc::from(session), Arc::clone);
        self.gap_checks.get_or_insert_default().insert(name, gap).is_none()
    }

    #[must_use]
    pub fn pending_gap_checks(&self) -> usize {
        self.gap_checks.as_ref().map_or(0, |gap_checks| gap_checks.len())
    }

    pub(super) fn pending_gap_check(&self, session: &str) -> Option<PendingGap> {
        self.gap_checks.as_ref()?.get(session).copied()
    }

    pub fn take_gap_check(&mut self, session: &str) -> Option<PendingGap> {
        let gap_checks = self.gap_checks.as_mut()?;
        let asked = gap_checks.remove(session)?;
        if gap_checks.is_empty() {
            self.gap_checks = None;
        }
        Some(asked)
    }

    /// Returns the events that the connection's other subscriptions must not repeat. Returns `None` on SSE.
    #[must_use]
    pub fn covered_events_for_dedup(&self) -> Option<&CoveredEvents> {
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

/// Returns the bytes that a live subscription to `watched` owners uses, excluding its class and its resume.
pub(super) fn base_footprint(id: Option<&str>, watched: usize) -> usize {
    const FIXED: usize = size_of::<Subscription>()
        + 2 * size_of::<usize>()
        + memory_footprint::collection_item_bytes::<SubRef>()
        + memory_footprint::collection_item_bytes::<GroupMember<SubRef>>();
    let named = id.map_or(0, |id| {
        let covered =
            memory_footprint::allocation_bytes(size_of::<CoveredEvents>()) + PerCoreNumbers::memory_bytes(watched);
        let indexed = memory_footprint::table_entry_bytes::<(Arc<str>, Vec<SubRef>)>()
            + memory_footprint::allocation_bytes(4 * size_of::<SubRef>());
        memory_footprint::arc_str_bytes(id.len()) + indexed + covered
    });
    FIXED + named
}

/// Returns the bytes that a subscription to `watched` owners uses in order to begin at `from`.
pub(super) fn resume_footprint(
    from: &SubscriptionStart,
    live: bool,
    is_socket: bool,
    watched: usize,
) -> ResumeFootprint {
    let mut cursor = 0;
    let (replay, kept) = match from {
        _ if live && from.starts_at_next_event() => (0, 0),
        SubscriptionStart::Now | SubscriptionStart::All => (Replay::footprint(watched), 0),
        SubscriptionStart::Positions(asked) => {
            let names: usize = asked.iter().map(|asked| memory_footprint::arc_str_bytes(asked.session.len())).sum();
            let owners = asked.len().min(CORES_MAX);
            let lists = owners * memory_footprint::allocation_bytes(4 * size_of::<ResumePosition>())
                + asked.len() * memory_footprint::collection_item_bytes::<ResumePosition>();
            let replay = Replay::footprint(watched + owners) + Paging::<ReadProgress>::footprint(owners) + lists;
            let gap_checks = asked.len() * memory_footprint::table_entry_bytes::<(Arc<str>, PendingGap)>();
            // A WebSocket's positions share their names. On SSE, a pending gap check copies its name.
            if is_socket {
                (replay, names + gap_checks + size_of_val(&asked[..]))
            } else {
                (replay + names, names + gap_checks)
            }
        }
        SubscriptionStart::Cursor(start) => {
            let entries = if let CursorStart::After(cursor) = start {
                memory_footprint::allocation_bytes(cursor.footprint())
            } else {
                0
            };
            let point = if entries > 0 {
                memory_footprint::allocation_bytes(2 * size_of::<usize>() + size_of::<ResumePoint>()) + entries
            } else {
                0
            };
            let kept = if is_socket { point } else { 0 };
            cursor = entries + point - kept;
            (Replay::footprint(watched) + CursorReplay::footprint(watched), kept)
        }
    };
    ResumeFootprint { cursor, replay, kept, is_exempt: false }
}
