//! A subscription and its progress on each owner (protocol §3, §6.3).
//!
//! A subscription is *registering* until every owner has confirmed it, then *replaying* owner by owner, then *live*.
//! Without a replay, it is live once registered. Live session events from an owner that it has not finished replaying
//! are skipped, because the replay will read them. A cursor subscription returns to replaying an owner when one of that
//! owner's events does not fit in its write queue.
//!
//! Invariant: a subscription is a class member only while it is live, is alone on its connection, and has no gap check
//! or `dropped` notice pending.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::base::footprint;
use crate::engine::service::{ConnId, CoreId};
use crate::protocol::owners::{CoreMask, Owners};
use crate::protocol::paging::Paging;
use crate::protocol::run_group::GroupMember;

use crate::relay::cursor::{CursorStart, CursorTimeline, GapReason, LiveCursor, ResumePoint};
use crate::relay::event::Position;
use crate::relay::mail::SubRef;
use crate::relay::mail::page::{Asked, Cursor, ReplayPhase};
use crate::relay::reader::class::{ClassId, ClassMembership};
use crate::relay::reader::cursor_replay::CursorReplay;

/// Where a subscription begins (`from`, §4, §6.3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionStart {
    /// Live only.
    Now,
    /// Every buffered session, from its earliest event.
    All,
    /// These positions, one per session.
    Positions(Vec<Asked>),
    /// A cursor, `now` or `start`. The subscription is sent cursors.
    Cursor(CursorStart),
}

impl SubscriptionStart {
    /// Returns whether a live subscription that begins here needs no replay.
    fn is_now(&self) -> bool {
        matches!(self, Self::Now | Self::Cursor(CursorStart::Now))
    }
}

#[derive(Debug)]
pub struct Replay {
    /// The cursor for each owner. Its `snapshot` is set when that owner registers the subscription.
    pub paging: Paging<Cursor>,
    /// Whether live delivery follows.
    pub live: bool,
    /// The last gap reported in each session, to avoid repeating it.
    pub announced: HashMap<Box<str>, Position>,
    pub(crate) cursors: Option<Box<CursorReplay>>,
    pub(crate) turn: ReplayTurn,
}

/// A replay's place among those of its connection, which run one at a time. The lowest is next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReplayTurn {
    /// It has requested a page, and the others wait for it.
    Running,
    New,
    /// It has let the others go first. A higher number did so later.
    Yielded(u64),
}

impl Replay {
    /// Creates the replay for `from`, with each owner's first cursor. Returns `None` if no replay is needed.
    #[must_use]
    pub fn new(
        from: &SubscriptionStart,
        live: bool,
        owners: &Owners,
        timeline: &Arc<CursorTimeline>,
    ) -> Option<Box<Self>> {
        let cursor = |announce, phase| Cursor { snapshot: 0, source: Default::default(), announce, live, phase };
        let mut cursors = None;
        let paging = match from {
            _ if live && from.is_now() => return None,
            SubscriptionStart::Cursor(start) => {
                cursors = Some(Box::new(CursorReplay::new(start, timeline, owners.cores())));
                // The owners are queued once they have registered the subscription.
                Paging::new([])
            }
            SubscriptionStart::Now | SubscriptionStart::All => {
                Paging::new(owners.every_core().map(|owner| (owner, cursor(false, ReplayPhase::everything()))))
            }
            SubscriptionStart::Positions(asked) => {
                let mut by_owner = vec![VecDeque::new(); owners.cores()];
                for asked in asked {
                    by_owner[usize::from(owners.owner_of(asked.session.as_bytes()).0)].push_back(asked.clone());
                }
                let cursors =
                    by_owner.into_iter().map(|asked| cursor(true, ReplayPhase::Positions { asked, at: None }));
                Paging::new(owners.every_core().zip(cursors))
            }
        };
        Some(Box::new(Self { paging, live, announced: HashMap::new(), cursors, turn: ReplayTurn::New }))
    }

    /// Creates the replay of a live cursor subscription that is about to fall behind.
    fn catch_up(cores: usize) -> Box<Self> {
        let (paging, cursors) = (Paging::new([]), Some(Box::new(CursorReplay::catch_up(cores))));
        Box::new(Self { paging, live: true, announced: HashMap::new(), cursors, turn: ReplayTurn::New })
    }

    /// Returns the heap size in bytes of a replay, excluding its positions or cursors.
    fn footprint(cores: usize) -> usize {
        footprint::allocation(size_of::<Self>()) + Paging::<Cursor>::footprint(cores)
    }
}

/// The events that a subscription delivers, which other subscriptions on its connection must not repeat.
#[derive(Debug)]
pub struct CoveredEvents {
    /// For each owner, the arrival number after which all matching events are delivered, by catch-up or live. Valid
    /// once the subscription is live on that owner.
    pub since: Box<[u64]>,
    /// The earlier events that its replay reads.
    pub past: ReplayedEvents,
}

/// Which of the events buffered at registration a subscription's replay reads.
#[derive(Debug)]
pub enum ReplayedEvents {
    Nothing,
    Everything,
    /// The events after these positions, which are sorted by session, one for each.
    After(Box<[Asked]>),
    /// The events that arrived after a cursor.
    Cursor(Arc<ResumePoint>),
}

impl ReplayedEvents {
    /// Returns the events that the replay of a subscription that begins at `from` reads.
    pub(super) fn of(from: SubscriptionStart, replay: Option<&Replay>) -> Self {
        match from {
            SubscriptionStart::Now | SubscriptionStart::Cursor(CursorStart::Now) => Self::Nothing,
            SubscriptionStart::All => Self::Everything,
            SubscriptionStart::Positions(mut asked) => {
                asked.sort_unstable_by(|one, other| one.session.cmp(&other.session));
                Self::After(asked.into())
            }
            SubscriptionStart::Cursor(_) => {
                let point = replay.and_then(|replay| replay.cursors.as_ref()?.point());
                point.map_or(Self::Everything, |point| Self::Cursor(Arc::clone(point)))
            }
        }
    }

    /// Returns the shared copy of a session's name, if a position in it was requested.
    #[must_use]
    pub fn name(&self, session: &str) -> Option<&Arc<str>> {
        match self {
            Self::Nothing | Self::Everything | Self::Cursor(_) => None,
            Self::After(asked) => find(asked, session).map(|asked| &asked.session),
        }
    }

    #[must_use]
    pub fn asked(&self, session: &str) -> Option<&Asked> {
        match self {
            Self::Nothing | Self::Everything | Self::Cursor(_) => None,
            Self::After(asked) => find(asked, session),
        }
    }
}

fn find<'a>(asked: &'a [Asked], session: &str) -> Option<&'a Asked> {
    asked.binary_search_by(|asked| (*asked.session).cmp(session)).ok().and_then(|at| asked.get(at))
}

#[derive(Debug)]
enum Stage {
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
    stage: Stage,
    id: Option<Arc<str>>,
    weight: SubscriptionWeight,
    /// The pending gap checks by session. Each is resolved by that session's next matching event (§3).
    #[expect(clippy::box_collection, reason = "rarely set, so the box keeps the struct small")]
    gap_checks: Option<Box<HashMap<Arc<str>, PendingGap>>>,
    /// Set on WebSockets, where a connection may have several subscriptions.
    covered: Option<Box<CoveredEvents>>,
    ignores_last_event_id: bool,
}

/// The memory that a subscription uses, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubscriptionWeight {
    /// Including its class.
    pub whole: usize,
    /// Excluding its class.
    pub own: usize,
}

impl Subscription {
    /// Creates a subscription that waits for `owners` to register it.
    #[must_use]
    pub fn new(
        conn: ConnId,
        class: ClassId,
        id: Option<Arc<str>>,
        weight: SubscriptionWeight,
        owners: CoreMask,
        replay: Option<Box<Replay>>,
        covered: Option<Box<CoveredEvents>>,
    ) -> Self {
        let stage = Stage::Registering { waiting: owners, replay };
        Self {
            conn,
            class,
            membership: ClassMembership::Unlisted,
            stage,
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
    pub(super) fn note_gap(&mut self, reason: GapReason) {
        if let Stage::Registering { replay: Some(replay), .. } = &mut self.stage
            && let Some(cursors) = &mut replay.cursors
        {
            cursors.note_gap(reason);
        }
    }

    #[must_use]
    pub fn conn(&self) -> ConnId {
        self.conn
    }

    #[must_use]
    pub fn class(&self) -> ClassId {
        self.class
    }

    /// Returns the JSON text of a WebSocket subscription's `id`, which is empty if the client sent none. Returns `None`
    /// on SSE.
    #[must_use]
    pub fn id(&self) -> Option<&Arc<str>> {
        self.id.as_ref()
    }

    #[must_use]
    pub fn weight(&self) -> SubscriptionWeight {
        self.weight
    }

    #[must_use]
    pub fn membership(&self) -> ClassMembership {
        self.membership
    }

    pub fn replace_membership(&mut self, membership: ClassMembership) -> ClassMembership {
        std::mem::replace(&mut self.membership, membership)
    }

    /// Updates the subscription's index after it has moved within its class's list.
    pub fn set_class_index(&mut self, to: u32) {
        match &mut self.membership {
            ClassMembership::Unlisted => {}
            ClassMembership::Member { at, .. } | ClassMembership::Individual(at) => *at = to,
        }
    }

    #[must_use]
    pub fn is_registered(&self) -> bool {
        !matches!(self.stage, Stage::Registering { .. })
    }

    /// Records that an owner will fan out the events after `arrival`. Returns whether it was the last owner to confirm.
    pub fn on_registered(&mut self, owner: CoreId, arrival: u64) -> bool {
        let Stage::Registering { waiting, replay } = &mut self.stage else { return false };
        waiting.remove(owner);
        if let Some(replay) = replay {
            if let Some(cursor) = replay.paging.cursor_mut(owner) {
                cursor.snapshot = arrival;
            }
            if let Some(cursors) = &mut replay.cursors {
                cursors.on_registered(owner, arrival);
            }
            covers_since(&mut self.covered, owner, arrival);
        }
        if !waiting.is_empty() {
            return false;
        }
        self.stage = match replay.take() {
            Some(replay) => Stage::Replaying { live: CoreMask::NONE, replay },
            None => Stage::Live,
        };
        true
    }

    /// Records where a subscription without a replay begins: after the arrival numbers that the core had received when
    /// the client got its confirmation.
    pub fn begin(&mut self, arrived: &[u64]) {
        if self.is_live() {
            for (owner, arrival) in (0u16..).map(CoreId).zip(arrived) {
                covers_since(&mut self.covered, owner, *arrival);
            }
        }
    }

    #[must_use]
    pub fn is_live(&self) -> bool {
        matches!(self.stage, Stage::Live)
    }

    /// Returns whether an owner's session events are delivered live.
    #[must_use]
    pub fn is_live_with(&self, owner: CoreId) -> bool {
        match &self.stage {
            Stage::Registering { .. } => false,
            Stage::Replaying { live, .. } => live.contains(owner),
            Stage::Live => true,
        }
    }

    /// Returns whether events without a session are delivered. They are never replayed, so they need not wait for the
    /// replay to end.
    #[must_use]
    pub fn receives_sessionless_events(&self) -> bool {
        match &self.stage {
            Stage::Registering { .. } => false,
            Stage::Replaying { replay, .. } => replay.live,
            Stage::Live => true,
        }
    }

    pub fn replay_mut(&mut self) -> Option<&mut Replay> {
        match &mut self.stage {
            Stage::Replaying { replay, .. } => Some(replay),
            Stage::Registering { .. } | Stage::Live => None,
        }
    }

    /// Switches to live delivery for an owner that is fully replayed, unless the subscription is replay-only.
    pub fn on_owner_replayed(&mut self, owner: CoreId) {
        if let Stage::Replaying { live, replay } = &mut self.stage
            && replay.live
            && !replay.cursors.as_ref().is_some_and(|cursors| cursors.is_levelling())
        {
            live.insert(owner);
        }
    }

    /// Stops a cursor subscription's live delivery from `owner`, whose events after the arrival number `after` must be
    /// replayed. Does nothing if that owner is not live.
    pub(super) fn fall_behind(&mut self, owner: CoreId, after: u64, cores: usize) {
        if self.is_live() {
            self.stage = Stage::Replaying { live: CoreMask::all(cores), replay: Replay::catch_up(cores) };
        }
        if let Stage::Replaying { live, replay } = &mut self.stage
            && let Some(cursors) = &mut replay.cursors
            && live.contains(owner)
        {
            live.remove(owner);
            cursors.fall_behind(&mut replay.paging, owner, after);
        }
    }

    fn cursor_replay(&self) -> Option<(&CursorReplay, CoreMask)> {
        let Stage::Replaying { live, replay } = &self.stage else { return None };
        Some((replay.cursors.as_deref()?, *live))
    }

    /// Returns whether the subscription was live and has fallen behind.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.cursor_replay().is_some_and(|(replay, _)| replay.is_catch_up())
    }

    /// Returns the place of the subscription's replay, if one is pending or running.
    pub(super) fn replay_turn(&self) -> Option<ReplayTurn> {
        match &self.stage {
            Stage::Registering { replay, .. } => replay.as_ref().map(|replay| replay.turn),
            Stage::Replaying { replay, .. } => Some(replay.turn),
            Stage::Live => None,
        }
    }

    /// Returns the arrival number up to which an owner's events have been delivered, or `u64::MAX` if they are
    /// delivered live. Returns `None` until that owner's earlier events have been replayed.
    pub(super) fn delivered_until(&self, owner: CoreId) -> Option<u64> {
        if self.is_live_with(owner) { Some(u64::MAX) } else { self.cursor_replay()?.0.behind_at(owner) }
    }

    /// Returns the cursor for a page of the replay to advance, and the bytes queued since the last cursor.
    pub(super) fn replay_cursor(&self, core: &LiveCursor) -> (Option<LiveCursor>, usize) {
        self.cursor_replay().map_or((None, 0), |(replay, live)| (replay.cursor(core, live), replay.uncovered_bytes()))
    }

    /// Returns the bytes that are charged only while the current replay lasts, in addition to the weight.
    pub(super) fn replay_charge(&self, cores: usize) -> usize {
        self.cursor_replay().map_or(0, |(replay, _)| {
            let state = Replay::footprint(cores) + CursorReplay::footprint(cores);
            replay.pending_bytes() + if replay.is_catch_up() { state } else { 0 }
        })
    }

    /// Makes the subscription live once every owner has been read.
    pub fn end_replay(&mut self) {
        self.stage = Stage::Live;
    }

    /// Defers a gap notice until the session's next matching event. Returns false if one was already deferred.
    pub fn defer_gap_check(&mut self, session: &str, gap: PendingGap) -> bool {
        let shared = self.covered.as_ref().and_then(|covered| covered.past.name(session));
        let name = shared.map_or_else(|| Arc::from(session), Arc::clone);
        self.gap_checks.get_or_insert_default().insert(name, gap).is_none()
    }

    #[must_use]
    pub fn pending_gap_checks(&self) -> usize {
        self.gap_checks.as_ref().map_or(0, |gap_checks| gap_checks.len())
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
    pub fn covered(&self) -> Option<&CoveredEvents> {
        self.covered.as_deref()
    }

    /// Adds a deferred gap notice to a subscription's weight, for as long as the subscription lasts. Returns its size.
    pub(super) fn charge_gap(&mut self, session: &str) -> usize {
        let bytes = footprint::table_entry::<(Arc<str>, PendingGap)>() + footprint::text(session.len());
        self.weight.own += bytes;
        bytes
    }
}

/// Records that the subscription delivers an owner's events after `arrival`.
fn covers_since(covered: &mut Option<Box<CoveredEvents>>, owner: CoreId, arrival: u64) {
    if let Some(since) = covered.as_mut().and_then(|covered| covered.since.get_mut(usize::from(owner.0))) {
        *since = arrival;
    }
}

/// Returns the bytes that a subscription uses, excluding its class. Each resume position is counted three times: in the
/// replay's cursor, in [`CoveredEvents`] and as a pending gap check.
#[must_use]
pub fn own_footprint(id: Option<&str>, from: &SubscriptionStart, live: bool, cores: usize) -> usize {
    const FIXED: usize = size_of::<Subscription>()
        + 2 * size_of::<usize>()
        + footprint::item::<SubRef>()
        + footprint::item::<GroupMember<SubRef>>();
    const POSITION: usize =
        footprint::item::<Asked>() + size_of::<Asked>() + footprint::table_entry::<(Arc<str>, PendingGap)>();
    let named = id.map_or(0, |id| {
        let covered =
            footprint::allocation(size_of::<CoveredEvents>()) + footprint::allocation(cores * size_of::<u64>());
        let indexed =
            footprint::table_entry::<(Arc<str>, Vec<SubRef>)>() + footprint::allocation(4 * size_of::<SubRef>());
        footprint::text(id.len()) + indexed + covered
    });
    let positions = match from {
        // Without a `CoveredEvents` to share the name with, a pending gap check copies it.
        SubscriptionStart::Positions(asked) => {
            let copies = if id.is_some() { 1 } else { 2 };
            asked.iter().map(|asked| POSITION + copies * footprint::text(asked.session.len())).sum()
        }
        SubscriptionStart::Now | SubscriptionStart::All | SubscriptionStart::Cursor(CursorStart::Now) => 0,
        SubscriptionStart::Cursor(start) => {
            // The cursor is kept as it was sent, and as a resume point.
            let cursor = if let CursorStart::After(cursor) = start { 2 * cursor.footprint() } else { 0 };
            footprint::allocation(size_of::<ResumePoint>() + cursor) + CursorReplay::footprint(cores)
        }
    };
    let replay = match from {
        _ if live && from.is_now() => 0,
        _ => Replay::footprint(cores),
    };
    FIXED + named + positions + replay
}
