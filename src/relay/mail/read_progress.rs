//! The progress of a read, which travels with each page request and page. `relay/replay/mod.rs` describes the phases.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::memory_footprint;
use crate::engine::service::CoreId;
use crate::protocol::core_ownership::PerCoreNumbers;
use crate::relay::buffer::EventSortKey;
use crate::relay::cursor::{ResumePoint, UncheckedTag};
use crate::relay::event::Position;
use crate::relay::mail::history::{HistoryQuery, HistoryTarget};
use crate::relay::mail::memory_excerpt::MemoryExcerpt;
use crate::relay::mail::scan_state::{ArrivalMerge, RecencyScan};

/// A requested resume position in one session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResumePosition {
    /// The session's name.
    pub(crate) session: Arc<str>,
    /// The replay begins after this position, or at the session's first event if it is `None`.
    pub(crate) position: Option<Position>,
}

impl ResumePosition {
    /// Returns the position just before an epoch's first event. No event has it, since `seq` is at most 2^63-1.
    #[must_use]
    pub(crate) fn position_before_epoch(epoch: u64) -> Option<Position> {
        epoch.checked_sub(1).map(|epoch| Position { epoch, seq: u64::MAX })
    }

    /// Returns the position of the last event that the client saw. A client that starts at the beginning of a session
    /// or an epoch has none, and gets no gap notice for events that were evicted before it subscribed.
    #[must_use]
    pub(crate) fn last_seen_position(&self) -> Option<Position> {
        self.position.filter(|position| position.seq != u64::MAX)
    }
}

/// How far a replay or a `/history` query has come.
#[derive(Debug)]
pub(crate) struct ReadProgress {
    pub(crate) phase: ReplayPhase,
    /// The arrival number up to which the phase reads.
    pub(crate) until: u64,
    /// Set if the read covers several owners at once.
    pub(crate) joint: Option<Box<MultiOwnerRange>>,
    pub(crate) notices: GapNoticeMode,
    /// Whether further rounds follow the phase, until live delivery can begin.
    pub(crate) live: bool,
    pub(crate) source: PageSource,
    /// Set on the way from the owner to the archive, for [`PageSource::Both`].
    pub(crate) excerpt: Option<Arc<MemoryExcerpt>>,
}

impl ReadProgress {
    pub(crate) fn new(phase: ReplayPhase, until: u64, notices: GapNoticeMode, live: bool) -> Self {
        Self { phase, until, joint: None, notices, live, source: PageSource::Any, excerpt: None }
    }

    pub(crate) fn for_multiple_owners(phase: ReplayPhase, range: MultiOwnerRange, notices: GapNoticeMode) -> Self {
        let until = range.until.max().unwrap_or(0);
        Self { joint: Some(Box::new(range)), ..Self::new(phase, until, notices, false) }
    }

    /// Returns the owner that must read the next page, if the read moves from owner to owner.
    pub(crate) fn next_owner(&self) -> Option<CoreId> {
        let ReplayPhase::Sessions(walk) = &self.phase else { return None };
        walk.owners.last().map(|next| next.owner)
    }

    /// Returns the session that is being read, if the client has asked for it by name.
    pub(crate) fn requested_session(&self) -> Option<&Arc<str>> {
        match &self.phase {
            ReplayPhase::Positions { asked, .. } => asked.front().map(|first| &first.session),
            ReplayPhase::Newest(newest) => newest.current.as_ref().map(|(name, _)| name),
            ReplayPhase::History(query) => match &query.target {
                HistoryTarget::Events(listing) => Some(&listing.session),
                HistoryTarget::Nothing
                | HistoryTarget::Sessions(_)
                | HistoryTarget::Questions(_)
                | HistoryTarget::Names { .. } => None,
            },
            ReplayPhase::Sessions(_) | ReplayPhase::Arrivals(_) => None,
        }
    }

    /// Returns whether a cursor subscription has finished a round on one owner, and has not begun the next.
    pub(crate) fn is_between_replay_rounds(&self) -> bool {
        self.notices == GapNoticeMode::ForCursor
            && self.joint.is_none()
            && matches!(&self.phase, ReplayPhase::Arrivals(round) if !round.has_begun)
    }

    /// Returns the bytes that the read uses in addition to what its subscription was charged at the start.
    pub(crate) fn extra_heap_bytes(&self) -> usize {
        let joint = self.joint.as_ref().map_or(0, |range| {
            memory_footprint::allocation_bytes(size_of::<MultiOwnerRange>())
                + 2 * PerCoreNumbers::memory_bytes(range.until.cores().len())
        });
        let phase = match &self.phase {
            ReplayPhase::Arrivals(round) => round.merge.pending.heap_bytes(),
            ReplayPhase::Sessions(walk) => {
                walk.owners.iter().map(|part| size_of::<OwnerScan>() + part.walk.heap_bytes()).sum()
            }
            ReplayPhase::Newest(_) => memory_footprint::allocation_bytes(size_of::<NewestEvents>()),
            ReplayPhase::Positions { .. } | ReplayPhase::History(_) => 0,
        };
        joint + phase
    }
}

/// The arrival numbers that a read of several owners covers: for each owner, those in `(after, until]`.
#[derive(Debug, Default)]
pub(crate) struct MultiOwnerRange {
    /// An owner without an entry is read from the beginning.
    pub(crate) after: PerCoreNumbers,
    pub(crate) until: PerCoreNumbers,
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only cursors of a cluster have tags"))]
    pub(crate) unchecked: Option<UncheckedTag>,
}

/// How a consumer is told that it has missed events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapNoticeMode {
    /// Not at all, because it asked for whatever the relay has (protocol §3). Damage is still reported.
    None,
    /// With `replay-exhausted`.
    BySession,
    /// With `gap`.
    ForCursor,
}

/// The store that serves the current session or round, on a relay with an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread returns a request"))]
pub(crate) enum PageSource {
    /// Memory if it certainly has the events, and otherwise the archive.
    Any,
    Archive,
    /// As `Any`, and the archive has confirmed the marks that the session had in memory at this arrival number.
    Confirmed(u64),
    /// Memory, whatever it lacks.
    Memory,
    /// The archive, which merges its events with an excerpt of memory.
    Both,
}

#[derive(Debug)]
pub(crate) enum ReplayPhase {
    /// Reading the sessions for which positions were requested. `at` is the progress in the first.
    Positions { asked: VecDeque<ResumePosition>, at: Option<SessionProgress> },
    /// Reading all sessions, the least recently written first.
    Sessions(Box<SessionScan>),
    /// Reading the newest events of each session that the filter names.
    Newest(Box<NewestEvents>),
    /// Reading events in order of arrival.
    Arrivals(Box<ArrivalRound>),
    /// Answering a `/history` query.
    History(Box<HistoryQuery>),
}

/// The progress in a session that is read by position.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionProgress {
    /// The last event examined.
    pub(crate) last: Option<EventSortKey>,
    /// A number that changes whenever the session loses an event.
    pub(crate) loss_stamp: u64,
    /// The position that the last gap notice named.
    pub(crate) announced: Option<Position>,
}

/// The progress of `cursor=last-N` on one owner. It reads the sessions in the order of their names.
#[derive(Debug)]
pub(crate) struct NewestEvents {
    /// The number of events to send of each session.
    pub(crate) count: usize,
    /// The session that is being read. `None` before the first.
    pub(crate) current: Option<(Arc<str>, NewestStage)>,
}

#[derive(Debug)]
pub(crate) enum NewestStage {
    Searching(NewestSearch),
    Sending(Option<SessionProgress>),
}

/// The progress of a search from a session's newest event backwards.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NewestSearch {
    /// The last event examined.
    pub(crate) before: Option<EventSortKey>,
    pub(crate) examined: usize,
    pub(crate) matches: usize,
    pub(crate) oldest_match: Option<EventSortKey>,
}

#[derive(Debug, Default)]
pub(crate) struct SessionScan {
    /// The unfinished owners, sorted so that the last has the oldest session. In an archive, one stands for all.
    /// Empty until the first page is read.
    pub(crate) owners: Vec<OwnerScan>,
    pub(crate) at: Option<SessionProgress>,
}

#[derive(Debug)]
pub(crate) struct OwnerScan {
    pub(crate) owner: CoreId,
    pub(crate) walk: RecencyScan,
    /// The rank and name of the owner's next session, once it has been found.
    pub(crate) next: Option<(u64, Arc<str>)>,
}

#[derive(Debug, Default)]
pub(crate) struct ArrivalRound {
    /// The arrival number up to which the events have been read.
    pub(crate) after: u64,
    /// The consumer's cursor, while it is above `after` for some sessions.
    pub(crate) point: Option<Arc<ResumePoint>>,
    /// Whether this is `cursor=start` and has read nothing yet. Events that are lost until then were not missed.
    pub(crate) is_start: bool,
    pub(crate) has_begun: bool,
    /// A `gap` notice has covered the events up to this arrival number.
    pub(crate) reported: u64,
    /// The losses up to this arrival number whose sessions are unknown happened before `cursor=start`.
    pub(crate) excused: u64,
    /// The archive's removals have been checked up to this `LossWatermarks::change_counter`.
    pub(crate) checked: u64,
    /// While they are being checked, how far they went and the rank of the next session to report.
    pub(crate) checking: Option<(u64, u64)>,
    pub(crate) merge: ArrivalMerge,
}
