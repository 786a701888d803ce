//! The reader's state for the replay of a cursor subscription: which owners to read, and how far they have been read
//! (protocol §10).
//!
//! A replay begins with the subscription, or when a live subscription's write queue is full (a *catch-up*). Owners take
//! turns, a round each. The consumer's cursor consists of the progress on each unfinished owner, and the core's live
//! cursor for the others.
//!
//! That needs a cursor with one entry for each current owner. A cursor from a relay that assigned sessions differently
//! is therefore *levelled* first: all owners are read up to the same arrival number, in passes of growing length, until
//! every entry of the old cursor is reached. After each pass, the consumer gets its old cursor with raised entries.

use std::sync::Arc;

use crate::base::footprint;
use crate::engine::service::CoreId;
use crate::protocol::owners::CoreMask;
use crate::protocol::paging::Paging;
use crate::relay::cursor::{CursorStart, CursorTimeline, GapReason, LiveCursor, ResumePoint, SPREAD_MAX, StreamCursor};
use crate::relay::mail::page::{Cursor, HistorySource, ReplayPhase};
use crate::relay::mail::resume::ResumeWalk;

/// The arrival numbers in the first levelling pass. Every resume begins with a short pass, so that a connection that
/// keeps breaking still makes progress.
const FIRST_PASS_LENGTH: u64 = 1;
/// How many times longer each further pass is.
const PASS_GROWTH: u64 = 4;

/// The state of a cursor subscription's replay on the consumer's core.
#[derive(Debug)]
pub(crate) struct CursorReplay {
    /// `None` for a catch-up.
    opening: Option<Opening>,
    /// For each owner that is not live, the arrival number up to which the consumer has been sent its events.
    progress: Box<[u64]>,
    levelling: Option<Levelling>,
    /// Bytes of events that were queued since the last cursor.
    uncovered_bytes: usize,
    /// The bytes charged for the list of sessions that the current owner is merging.
    pending_bytes: usize,
}

/// What a subscription's first replay begins with.
#[derive(Debug)]
struct Opening {
    start: CursorStart,
    /// The cursor that precedes all events.
    beginning: StreamCursor,
    /// The resume point, if the cursor belongs to a known timeline.
    point: Option<Arc<ResumePoint>>,
    gap: Option<GapReason>,
    /// Each owner's arrival number at registration. A stream with `live=0` ends there.
    snapshots: Box<[u64]>,
}

#[derive(Debug, Clone, Copy)]
struct Levelling {
    /// The arrival number up to which the current pass reads.
    level: u64,
    pass_length: u64,
    /// The level of the last pass.
    end: u64,
}

impl CursorReplay {
    pub(super) fn new(start: &CursorStart, timeline: &CursorTimeline, cores: usize) -> Self {
        let (point, gap) = match start {
            CursorStart::Now | CursorStart::Start => (None, None),
            CursorStart::After(cursor) => match timeline.resolve(cursor) {
                Some(point) => (Some(Arc::clone(&point)), point.precedes_unseen().then_some(GapReason::Evicted)),
                None => (None, Some(GapReason::UnknownCursor)),
            },
        };
        let (start, beginning, snapshots) = (start.clone(), timeline.beginning(), vec![0; cores].into());
        let opening = Some(Opening { start, beginning, point, gap, snapshots });
        Self { opening, ..Self::catch_up(cores) }
    }

    /// Creates the state of a subscription that is live on all owners, and is about to fall behind on one.
    pub(super) fn catch_up(cores: usize) -> Self {
        let progress = vec![0; cores].into();
        Self { opening: None, progress, levelling: None, uncovered_bytes: 0, pending_bytes: 0 }
    }

    /// Returns the heap size in bytes of a replay and its page requests, excluding the cursor that it began with.
    pub(super) fn footprint(cores: usize) -> usize {
        let per_core = 3 * size_of::<u64>() + footprint::allocation(size_of::<ResumeWalk>());
        footprint::allocation(size_of::<Self>()) + cores * per_core
    }

    pub(super) fn is_catch_up(&self) -> bool {
        self.opening.is_none()
    }

    pub(super) fn point(&self) -> Option<&Arc<ResumePoint>> {
        self.opening.as_ref()?.point.as_ref()
    }

    pub(super) fn gap(&self) -> Option<GapReason> {
        self.opening.as_ref()?.gap
    }

    /// Records a gap that an owner found while it registered the subscription.
    pub(super) fn note_gap(&mut self, reason: GapReason) {
        let Some(opening) = &mut self.opening else { return };
        if reason == GapReason::UnknownCursor {
            // The cursor is ahead of an owner, so it does not show which events the consumer has.
            (opening.gap, opening.point) = (Some(reason), None);
        }
        opening.gap.get_or_insert(reason);
    }

    pub(super) fn on_registered(&mut self, owner: CoreId, arrival: u64) {
        if let Some(opening) = &mut self.opening {
            opening.snapshots[usize::from(owner.0)] = arrival;
        }
    }

    /// Starts the first replay, once all owners have registered the subscription. Returns the stream's first cursor.
    pub(super) fn open(&mut self, paging: &mut Paging<Cursor>, live: bool, core: &LiveCursor) -> Option<String> {
        let Opening { start, beginning, point, snapshots, .. } = self.opening.as_ref()?;
        let text = match start {
            CursorStart::Now => {
                self.progress.clone_from(snapshots);
                return Some(self.last_cursor(core));
            }
            CursorStart::Start => beginning.text(),
            CursorStart::After(cursor) => {
                let owners = CoreMask::all(snapshots.len()).iter();
                let ranges = owners.map(|owner| point.as_ref().map_or((0, 0), |point| point.range(owner)));
                // A cursor cannot hold entries that are far apart, so very old events are levelled too.
                let mut end = snapshots.iter().min().map_or(0, |lowest| lowest.saturating_sub(SPREAD_MAX / 2));
                for (progress, (lowest, highest)) in self.progress.iter_mut().zip(ranges) {
                    (*progress, end) = (lowest, if lowest < highest { end.max(highest) } else { end });
                }
                let level = self.progress.iter().copied().min().unwrap_or(0);
                self.levelling = (level < end).then_some(Levelling { level, pass_length: FIRST_PASS_LENGTH, end });
                cursor.text()
            }
        };
        self.begin_pass(paging, live);
        Some(text)
    }

    /// Queues every owner for the next levelling pass, or else for the rest of the replay.
    fn begin_pass(&mut self, paging: &mut Paging<Cursor>, live: bool) {
        let Some(Opening { start, point, gap, snapshots, .. }) = &self.opening else { return };
        let level = self.levelling.as_mut().map(|levelling| {
            levelling.level = levelling.level.saturating_add(levelling.pass_length).min(levelling.end);
            levelling.pass_length = levelling.pass_length.saturating_mul(PASS_GROWTH);
            levelling.level
        });
        for (owner, (&after, &snapshot)) in (0..).map(CoreId).zip(self.progress.iter().zip(snapshots)) {
            let until = level.unwrap_or(snapshot).max(after);
            let walk = ResumeWalk {
                point: point.clone().filter(|_| level.is_some()),
                is_start: *start == CursorStart::Start,
                // The opening notice covers all losses up to the registration.
                reported: if gap.is_some() { snapshot } else { 0 },
                ..ResumeWalk::new(after, until)
            };
            paging.push(owner, first_request(walk, live && level.is_none()));
        }
    }

    /// Returns whether owners are being read only up to a common level, so that none of them goes live.
    pub(super) fn is_levelling(&self) -> bool {
        self.levelling.is_some()
    }

    /// Ends a levelling pass and queues the owners again. Returns the consumer's cursor, unless the pass was the last.
    pub(super) fn end_pass(&mut self, paging: &mut Paging<Cursor>, live: bool, core: &LiveCursor) -> Option<String> {
        let Levelling { level, end, .. } = self.levelling?;
        self.levelling.take_if(|_| level == end);
        self.begin_pass(paging, live);
        let cursor = match self.opening.as_ref().filter(|_| level < end)? {
            Opening { start: CursorStart::After(cursor), point: Some(_), .. } => cursor,
            Opening { beginning, .. } => beginning,
        };
        Some(core.raise(cursor, level).text())
    }

    /// Queues an owner whose events after the arrival number `after` were not delivered live.
    pub(super) fn fall_behind(&mut self, paging: &mut Paging<Cursor>, owner: CoreId, after: u64) {
        self.progress[usize::from(owner.0)] = after;
        paging.push(owner, first_request(ResumeWalk::new(after, after), true));
    }

    /// Returns how far the events of an owner that is not live have been delivered. Returns `None` until all events
    /// from before the registration have been.
    pub(super) fn behind_at(&self, owner: CoreId) -> Option<u64> {
        let owner = usize::from(owner.0);
        let registered_at = self.opening.as_ref().map_or(0, |opening| opening.snapshots[owner]);
        Some(self.progress[owner]).filter(|progress| *progress >= registered_at)
    }

    /// Returns whether the connection's other replays may run first, because they can tell what this one has delivered.
    pub(super) fn can_yield(&self) -> bool {
        CoreMask::all(self.progress.len()).iter().all(|owner| self.behind_at(owner).is_some())
    }

    /// Returns the consumer's cursor for a page to advance, given the owners that are `live`. Returns `None` if the
    /// page's progress cannot be expressed as a cursor.
    pub(super) fn cursor(&self, core: &LiveCursor, live: CoreMask) -> Option<LiveCursor> {
        let entry = |owner: CoreId| (!live.contains(owner)).then(|| self.progress[usize::from(owner.0)]);
        Some(core.with_entries(entry)).filter(|cursor| !self.is_levelling() && cursor.stays_exact(core))
    }

    /// Returns the cursor of a stream with `live=0` that has no owner left to read.
    pub(super) fn last_cursor(&self, core: &LiveCursor) -> String {
        let mut cursor = core.with_entries(|owner| Some(self.progress[usize::from(owner.0)]));
        String::from_utf8_lossy(cursor.text()).into_owned()
    }

    pub(super) fn uncovered_bytes(&self) -> usize {
        self.uncovered_bytes
    }

    /// Records the result of delivering a page: how far it `covered` its owner, and the bytes left without a cursor.
    pub(super) fn on_page(&mut self, owner: CoreId, covered: u64, uncovered_bytes: usize) {
        let progress = &mut self.progress[usize::from(owner.0)];
        (*progress, self.uncovered_bytes) = (covered.max(*progress), uncovered_bytes);
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Sets the bytes charged for the current owner's list of sessions. Returns the previous charge.
    pub(super) fn replace_pending_bytes(&mut self, bytes: usize) -> usize {
        std::mem::replace(&mut self.pending_bytes, bytes)
    }
}

/// Returns the first page request of a walk. Unless `live` is set, the replay ends with the walk's first round.
fn first_request(walk: ResumeWalk, live: bool) -> Cursor {
    let (snapshot, phase) = (walk.until, ReplayPhase::Resume(Box::new(walk)));
    Cursor { snapshot, announce: true, live, phase, source: HistorySource::default() }
}
