//! The state of a subscription's replay: the owners that are left, and the page to request from each.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::base::memory_footprint;
use crate::engine::service::CoreId;
use crate::ops::principals::ReadLimit;
use crate::protocol::core_ownership::{CoreMask, Owners, PerCoreNumbers};
use crate::protocol::paging::Paging;

use super::SubscriptionStart;
use crate::relay::cursor::CursorTimeline;
use crate::relay::event::{Attribute, Position};
use crate::relay::fanout::cursor_replay::CursorReplay;
use crate::relay::filter::Filter;
use crate::relay::mail::read_progress::{
    ArrivalRound, GapNoticeMode, MultiOwnerRange, PageSource, ReadProgress, ReplayPhase, ResumePosition,
};

/// The progress of a subscription's replay across its owners.
#[derive(Debug)]
pub(crate) struct Replay {
    /// The progress of the owners that have requested positions, or whose reading has begun.
    pub(crate) paging: Paging<ReadProgress>,
    /// The other owners that are left. Each is queued or skipped when it is next.
    pub(in crate::relay::fanout) unread: CoreMask,
    /// Each owner's arrival number at registration. A stream with `live=0` ends there. Empty for a catch-up.
    pub(in crate::relay::fanout) snapshots: PerCoreNumbers,
    /// The notices of a replay without a cursor.
    notices: GapNoticeMode,
    /// The store from which all sessions must be read, until that joint read begins.
    pub(super) all_sessions: Option<PageSource>,
    /// Whether the current read covers all owners, up to `snapshots`.
    pub(in crate::relay::fanout) is_joint: bool,
    /// The value of [`ReadProgress::extra_heap_bytes`] for the current read.
    pub(in crate::relay::fanout) progress_bytes: usize,
    /// The bytes that are charged in addition to the subscription's weight.
    pub(super) growth: usize,
    /// Whether live delivery follows.
    pub(crate) live: bool,
    /// The last gap reported in each session, to avoid repeating it.
    pub(crate) announced: HashMap<Box<str>, Position>,
    pub(crate) cursors: Option<Box<CursorReplay>>,
    pub(super) priority: ReplayPriority,
    /// The client's rate for reading the events from before the subscription.
    pub(in crate::relay::fanout) read_limit: Option<ReadLimit>,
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
    pub(in crate::relay::fanout) fn new(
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

    pub(super) fn empty(live: bool) -> Box<Self> {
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
            priority: ReplayPriority::New,
            read_limit: None,
        })
    }

    /// Returns whether the replay continues from positions, and so reports its gaps by session.
    pub(in crate::relay::fanout) fn resumes_from_positions(&self) -> bool {
        self.cursors.is_none() && self.notices == GapNoticeMode::BySession
    }

    /// Returns the owners that a subscription's first replay reads.
    pub(in crate::relay::fanout) fn owners_to_read(&self) -> CoreMask {
        self.snapshots.cores()
    }

    fn new_read_progress(&self, snapshot: u64, phase: ReplayPhase) -> ReadProgress {
        ReadProgress::new(phase, snapshot, self.notices, self.live)
    }

    /// Returns whether a page is due that begins with events from before the subscription.
    pub(in crate::relay::fanout) fn reads_past_events_next(&self) -> bool {
        self.paging.next_request().is_some_and(|(owner, progress)| match &progress.phase {
            ReplayPhase::Arrivals(round) => progress.joint.is_some() || Some(round.after) < self.snapshots.get(owner),
            ReplayPhase::Positions { asked, .. } => !asked.is_empty(),
            ReplayPhase::Sessions(_) | ReplayPhase::Newest(_) | ReplayPhase::History(_) => true,
        })
    }

    /// Returns the first page request of a joint read, if one is due.
    pub(super) fn multi_owner_page_request(&self) -> Option<ReadProgress> {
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
    pub(super) fn first_page_request(&self, owner: CoreId, newest_live: u64) -> Option<ReadProgress> {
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
    pub(super) fn last_replayed_arrival(&self, owner: CoreId) -> Option<u64> {
        let registered_at = self.snapshots.get(owner).unwrap_or(0);
        self.cursors.as_ref()?.owner_progress(owner).filter(|progress| *progress >= registered_at)
    }

    /// Returns whether the connection's other replays may run first, because they can tell what this one has delivered.
    pub(in crate::relay::fanout) fn can_yield_to_other_replays(&self) -> bool {
        self.cursors.is_some() && self.owners_to_read().iter().all(|owner| self.last_replayed_arrival(owner).is_some())
    }

    /// Returns the heap size in bytes of a replay from `owners` owners that reads one at a time.
    pub(super) fn footprint(owners: usize) -> usize {
        memory_footprint::allocation_bytes(size_of::<Self>())
            + PerCoreNumbers::memory_bytes(owners)
            + Paging::<ReadProgress>::footprint(1)
    }

    /// Returns the bytes in use that the subscription's weight does not include.
    pub(super) fn extra_heap_bytes(&self) -> usize {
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
