//! The fan-out's state for the replay of a cursor subscription: which owners to read, and how far they have been read
//! (protocol §10).
//!
//! A replay begins with the subscription, or when a live subscription's write queue is full (a *catch-up*). Owners
//! alternate by rounds. The consumer's cursor consists of the progress on each unfinished owner, and the core's live
//! cursor for the others, including those that it does not watch.
//!
//! That needs a cursor with one entry for each current owner. A cursor from a relay that assigned sessions differently
//! is therefore *levelled* first: all owners are read up to the same arrival number, in passes of growing length, until
//! every entry of the old cursor is reached. After each pass, the consumer gets its old cursor with raised entries.
//!
//! For example, a relay with three cores resumes the cursor `[10, 30]`. Each core can have sessions of both entries, so
//! no single number says how far the consumer has read a core. The passes read up to 11, 15 and 30, and skip the events
//! that the cursor covers. The consumer gets `[11, 30]`, then `[15, 30]`. After the last pass, `[30, 30, 30]` is exact.
//!
//! Invariant: a cursor that the consumer is sent covers only events that were delivered or unwanted, or that a gap
//! notice stands for (`relay/replay/gap.rs`).
//!
//! If the archive is needed, each pass begins with a joint read of all owners, because an archive holds their events in
//! one order.
//!
//! `last-N` begins with a pass too, which reads each owner's newest events up to the registration. No cursor could say
//! which of them the consumer has, so its first cursor follows that pass.
//!
//! The replay of `start` may send long stretches without a cursor, for example if a session's events arrived out of
//! order. Events that are evicted before it reaches their session cause no gap. If it is interrupted and resumed, the
//! rest comes in arrival order, and an earlier eviction can count as a gap.

use std::sync::Arc;

use crate::base::memory_footprint;
use crate::engine::service::CoreId;
use crate::protocol::core_ownership::{CoreMask, Owners, PerCoreNumbers};
use crate::protocol::paging::Paging;
use crate::relay::cursor::{
    CursorScope, CursorStart, CursorTimeline, GapReason, LiveCursor, ResumePoint, SPREAD_MAX, UncheckedTag,
};
use crate::relay::filter::Filter;
use crate::relay::mail::read_progress::{
    ArrivalRound, GapNoticeMode, MultiOwnerRange, NewestEvents, ReadProgress, ReplayPhase,
};

/// The arrival numbers in the first levelling pass. Every resume begins with a short pass, so that a connection that
/// keeps breaking still makes progress.
const FIRST_PASS_LENGTH: u64 = 1;
/// How many times longer each further pass is.
const PASS_GROWTH: u64 = 4;

/// The state of a cursor subscription's replay on the consumer's core.
#[derive(Debug)]
pub(crate) struct CursorReplay {
    /// `None` for a catch-up.
    opening: Option<InitialReplayState>,
    /// For each watched owner that is not live, the arrival number up to which the consumer has been sent its events.
    progress: PerCoreNumbers,
    levelling: Option<OwnerAlignment>,
    /// Bytes of events that were queued since the last cursor.
    uncovered_bytes: usize,
}

/// What a subscription's first replay begins with.
#[derive(Debug)]
struct InitialReplayState {
    /// Once the stream is open and needs no levelling, a cursor is replaced by `Now` to free its memory. So is `Last`
    /// after its pass.
    start: CursorStart,
    /// The resume point, if the cursor belongs to a known timeline. It is freed with `start`.
    point: Option<Arc<ResumePoint>>,
    /// The reason of the notice that follows the first cursor, or of one that a joint read has sent.
    gap: Option<GapReason>,
    uneven: UnevenOwners,
    /// The owners that hold no event after the cursor.
    up_to_date: CoreMask,
    needs_archive: bool,
    unchecked: Option<UncheckedTag>,
}

/// The owners whose watched sessions have different entries in the cursor, and which therefore need levelling.
#[derive(Debug, Clone, Copy)]
struct UnevenOwners {
    owners: CoreMask,
    /// The highest of those entries, as an arrival number.
    highest: u64,
}

/// The progress of levelling.
#[derive(Debug, Clone, Copy)]
struct OwnerAlignment {
    /// The arrival number up to which the current pass reads. It never exceeds `end`.
    level: u64,
    pass_length: u64,
    /// The level of the last pass.
    end: u64,
}

impl OwnerAlignment {
    /// Returns the levelling that brings every owner's `progress` to at least `end`, if one is needed.
    fn new(progress: &PerCoreNumbers, snapshots: &PerCoreNumbers, end: u64) -> Option<Self> {
        // A cursor cannot hold entries that are far apart, so very old events are levelled too.
        let end = snapshots.min().map_or(0, |lowest| lowest.saturating_sub(SPREAD_MAX / 2)).max(end);
        let level = progress.min().unwrap_or(0);
        (level < end).then_some(Self { level, pass_length: FIRST_PASS_LENGTH, end })
    }
}

impl CursorReplay {
    pub(super) fn new(
        start: &CursorStart,
        timeline: &CursorTimeline,
        filter: &Filter,
        watched: CoreMask,
        owners: &Owners,
    ) -> Self {
        let start = timeline.translate_imported_cursor(start);
        let (point, gap) = match &start {
            CursorStart::Now | CursorStart::Start | CursorStart::Last(_) => (None, None),
            CursorStart::After(cursor) => match timeline.resolve_to_resume_point(cursor) {
                Some(point) if point.may_cover_lost_events() => (Some(point), Some(GapReason::Evicted)),
                Some(point) => (Some(point), None),
                None => (None, Some(GapReason::UnknownCursor)),
            },
        };

        let mut replay = Self::for_catch_up(watched);
        let mut uneven = UnevenOwners { owners: CoreMask::NONE, highest: 0 };
        if let Some(point) = &point {
            let highest;
            (replay.progress, highest) = resume_arrival_range_per_owner(point, filter, watched, owners);
            for owner in watched.iter().filter(|owner| replay.progress.get(*owner) < highest.get(*owner)) {
                uneven.owners.insert(owner);
                uneven.highest = uneven.highest.max(highest.get(owner).unwrap_or(0));
            }
        }

        // With a resume point, the owners report whether memory is enough. A single owner can just try.
        let reads_all_events = point.is_none() && !matches!(start, CursorStart::Last(_));
        let needs_archive = timeline.has_archive() && reads_all_events && watched.len() > 1;
        let unchecked = point.as_ref().and_then(|point| point.unchecked_tag());
        replay.opening = Some(InitialReplayState {
            start,
            point,
            gap,
            uneven,
            up_to_date: CoreMask::NONE,
            needs_archive,
            unchecked,
        });
        replay
    }

    /// Creates the state of a subscription that is live on all `watched` owners, and is about to fall behind on one.
    pub(super) fn for_catch_up(watched: CoreMask) -> Self {
        let progress = PerCoreNumbers::new(watched, 0);
        Self { opening: None, progress, levelling: None, uncovered_bytes: 0 }
    }

    /// Returns the heap size in bytes of a replay from `watched` owners with one page request, excluding the cursor
    /// that it began with.
    pub(super) fn footprint(watched: usize) -> usize {
        memory_footprint::allocation_bytes(size_of::<Self>())
            + PerCoreNumbers::memory_bytes(watched)
            + memory_footprint::allocation_bytes(size_of::<ArrivalRound>())
    }

    pub(super) fn owners_to_read(&self) -> CoreMask {
        self.progress.cores()
    }

    pub(super) fn is_catch_up(&self) -> bool {
        self.opening.is_none()
    }

    /// Returns false if the consumer has asked only for the retained events, or already has a gap notice for this replay.
    pub(super) fn expects_every_event(&self) -> bool {
        self.opening.as_ref().is_none_or(|opening| opening.start != CursorStart::Start && opening.gap.is_none())
    }

    pub(super) fn resume_point(&self) -> Option<&Arc<ResumePoint>> {
        self.opening.as_ref()?.point.as_ref()
    }

    pub(super) fn gap_reason(&self) -> Option<GapReason> {
        self.opening.as_ref()?.gap
    }

    /// Records a gap that an owner found while it registered the subscription, or that a joint read found.
    pub(super) fn record_gap(&mut self, reason: GapReason) {
        let Some(opening) = &mut self.opening else { return };
        if reason == GapReason::UnknownCursor {
            // The cursor is ahead of an owner or was revoked, so it does not show which events the consumer has.
            opening.gap = Some(reason);
            opening.point = None;
            opening.unchecked = None;
        }
        opening.gap.get_or_insert(reason);
    }

    /// Records that `owner` held no event after the cursor when it registered the subscription.
    pub(super) fn mark_owner_up_to_date(&mut self, owner: CoreId) {
        if let Some(opening) = &mut self.opening {
            opening.up_to_date.insert(owner);
        }
    }

    /// Records that an owner's memory lacks events after the cursor.
    pub(super) fn mark_needs_archive(&mut self) {
        if let Some(opening) = &mut self.opening {
            opening.needs_archive = true;
        }
    }

    /// Starts the first replay, once the owners have registered the subscription at `snapshots`. Sets the owners to
    /// read, and returns the stream's first cursor if it is due.
    pub(super) fn start(
        &mut self,
        snapshots: &PerCoreNumbers,
        unread: &mut CoreMask,
        core: &LiveCursor,
        scope: CursorScope,
    ) -> Option<String> {
        let InitialReplayState { start, point, uneven, up_to_date, .. } = self.opening.as_ref()?;
        let text = match start {
            CursorStart::Now => {
                self.progress.clone_from(snapshots);
                return Some(self.final_cursor(core, scope));
            }
            CursorStart::Start => core.initial_cursor().text(),
            CursorStart::Last(_) => {
                *unread = self.owners_to_read();
                return None;
            }
            CursorStart::After(cursor) => {
                let mut end = 0;
                if point.is_some() {
                    for owner in up_to_date.iter() {
                        self.progress.set(owner, snapshots.get(owner).unwrap_or(0));
                    }
                    let needs_levelling = !uneven.owners.without(*up_to_date).is_empty();
                    if needs_levelling {
                        end = uneven.highest;
                    }
                } else {
                    // The cursor is unknown, so the consumer gets all retained events.
                    self.progress = PerCoreNumbers::new(self.owners_to_read(), 0);
                }
                self.levelling = OwnerAlignment::new(&self.progress, snapshots, end);
                cursor.text()
            }
        };

        self.begin_pass_over_owners(unread);
        Some(text)
    }

    /// Starts again from the oldest event, because the archive has rejected the cursor.
    pub(super) fn restart_from_oldest(&mut self, snapshots: &PerCoreNumbers, unread: &mut CoreMask) {
        self.progress = PerCoreNumbers::new(self.owners_to_read(), 0);
        self.levelling = OwnerAlignment::new(&self.progress, snapshots, 0);
        self.begin_pass_over_owners(unread);
    }

    /// Makes every owner unread for the next levelling pass, or else for the rest of the replay.
    fn begin_pass_over_owners(&mut self, unread: &mut CoreMask) {
        *unread = self.owners_to_read();
        if let Some(levelling) = &mut self.levelling {
            levelling.level = levelling.level.saturating_add(levelling.pass_length).min(levelling.end);
            levelling.pass_length = levelling.pass_length.saturating_mul(PASS_GROWTH);
        } else if let Some(InitialReplayState { start: start @ CursorStart::After(_), point, .. }) = &mut self.opening {
            // `progress` now says all that the cursor did.
            *start = CursorStart::Now;
            *point = None;
        }
    }

    /// Returns the first page request of this pass for an owner that registered the subscription at `snapshot`. Returns
    /// `None` if the pass has nothing to read there, and the subscription has skipped none of its live events.
    pub(super) fn first_page_request(
        &self,
        owner: CoreId,
        snapshot: u64,
        live: bool,
        has_skipped_live: bool,
    ) -> Option<ReadProgress> {
        let after = self.progress.get(owner)?;
        if let Some(count) = self.newest_events_count() {
            let phase = ReplayPhase::Newest(Box::new(NewestEvents { count, current: None }));
            return Some(ReadProgress::new(phase, snapshot, GapNoticeMode::ForCursor, false));
        }

        let level = self.levelling.map(|levelling| levelling.level);
        let until = level.unwrap_or(snapshot).max(after);
        // Skipped live events are read in further rounds, which a levelling pass does not have.
        let must_catch_up = has_skipped_live && level.is_none();
        if until == after && !must_catch_up {
            return None;
        }
        Some(ReadProgress::new(
            self.first_replay_phase(after, snapshot)?,
            until,
            GapNoticeMode::ForCursor,
            live && level.is_none(),
        ))
    }

    /// Returns the request that reads this pass for all owners from the archive, unless that is needless or done.
    pub(super) fn multi_owner_archive_request(&self, snapshots: &PerCoreNumbers) -> Option<ReadProgress> {
        let opening = self.opening.as_ref().filter(|opening| opening.needs_archive)?;
        let level = self.levelling.map_or(u64::MAX, |levelling| levelling.level);
        // An owner that is ahead of this pass is included, so that its gap is reported before any event.
        let behind = || self.progress.iter().filter(|(owner, after)| Some(*after) < snapshots.get(*owner));
        let lowest = behind().map(|(_, after)| after).min().filter(|lowest| *lowest < level)?;
        let mut until = PerCoreNumbers::new(behind().map(|(owner, _)| owner).collect(), 0);
        snapshots.iter().for_each(|(owner, snapshot)| until.set(owner, snapshot.min(level)));
        let range = MultiOwnerRange { after: self.progress.clone(), until, unchecked: opening.unchecked };
        Some(ReadProgress::for_multiple_owners(
            self.first_replay_phase(lowest, snapshots.max()?)?,
            range,
            GapNoticeMode::ForCursor,
        ))
    }

    fn first_replay_phase(&self, after: u64, snapshot: u64) -> Option<ReplayPhase> {
        let InitialReplayState { start, point, gap, .. } = self.opening.as_ref()?;
        Some(ReplayPhase::Arrivals(Box::new(ArrivalRound {
            after,
            point: point.clone(),
            is_start: *start == CursorStart::Start && after == 0,
            // The opening notice covers all losses up to the registration.
            reported: if gap.is_some() { snapshot } else { 0 },
            ..ArrivalRound::default()
        })))
    }

    /// Returns the N of `last-N`, until those events have been read.
    fn newest_events_count(&self) -> Option<usize> {
        if let CursorStart::Last(count) = self.opening.as_ref()?.start { Some(count) } else { None }
    }

    /// Returns whether the current pass levels the owners or reads their newest events. No owner goes live in such a
    /// pass, and its pages carry no cursors.
    pub(super) fn is_in_preliminary_pass(&self) -> bool {
        self.levelling.is_some() || self.newest_events_count().is_some()
    }

    /// Ends a preliminary pass and makes the owners unread again. Returns the consumer's cursor, if one is due.
    pub(super) fn finish_preliminary_pass(
        &mut self,
        unread: &mut CoreMask,
        core: &LiveCursor,
        scope: CursorScope,
    ) -> Option<String> {
        if self.levelling.is_some() {
            return self.finish_owner_alignment_pass(unread, core);
        }
        self.opening.as_mut()?.start = CursorStart::Now;
        self.begin_pass_over_owners(unread);
        Some(self.final_cursor(core, scope))
    }

    /// Ends a levelling pass. Returns the consumer's cursor, unless the pass was the last.
    fn finish_owner_alignment_pass(&mut self, unread: &mut CoreMask, core: &LiveCursor) -> Option<String> {
        let OwnerAlignment { level, end, .. } = self.levelling?;
        let was_last_pass = level == end;
        if was_last_pass {
            self.levelling = None;
        }
        self.begin_pass_over_owners(unread);
        if was_last_pass {
            return None;
        }

        let raised = match self.opening.as_ref()? {
            InitialReplayState { start: CursorStart::After(cursor), point: Some(_), .. } => {
                core.cursor_raised_to_arrival(cursor, level)
            }
            _ => core.cursor_raised_to_arrival(&core.initial_cursor(), level),
        };
        Some(raised.text())
    }

    /// Queues an owner whose events after the arrival number `after` were not delivered live.
    pub(super) fn queue_owner_for_catch_up(&mut self, paging: &mut Paging<ReadProgress>, owner: CoreId, after: u64) {
        self.progress.set(owner, after);
        let round = ReplayPhase::Arrivals(Box::new(ArrivalRound { after, ..ArrivalRound::default() }));
        paging.queue_core_last(owner, ReadProgress::new(round, after, GapNoticeMode::ForCursor, true));
    }

    /// Returns how far the events of a watched owner that is not live have been delivered.
    pub(super) fn owner_progress(&self, owner: CoreId) -> Option<u64> {
        self.progress.get(owner)
    }

    /// Returns the consumer's cursor for a page to advance, given the owners that are `live`. Returns `None` if the
    /// page's progress cannot be expressed as a cursor.
    pub(super) fn cursor(&self, core: &LiveCursor, live: CoreMask) -> Option<LiveCursor> {
        if self.is_in_preliminary_pass() {
            return None;
        }

        let replayed_until = |owner| if live.contains(owner) { None } else { self.progress.get(owner) };
        let cursor = core.with_replaced_arrivals(replayed_until);
        if cursor.text_stays_exact_up_to(core) { Some(cursor) } else { None }
    }

    /// Returns the cursor of a consumer that is live on no owner, between two passes or at the end of `live=0`.
    pub(super) fn final_cursor(&self, core: &LiveCursor, scope: CursorScope) -> String {
        let mut cursor = core.with_replaced_arrivals(|owner| self.progress.get(owner));
        String::from_utf8_lossy(cursor.text(scope)).into_owned()
    }

    pub(super) fn bytes_since_last_cursor(&self) -> usize {
        self.uncovered_bytes
    }

    /// Records the result of delivering a page: how far it `covered` its owner, and the bytes left without a cursor.
    pub(super) fn on_page(&mut self, owner: CoreId, covered: u64, uncovered_bytes: usize) {
        self.progress.set(owner, covered.max(self.progress.get(owner).unwrap_or(0)));
        self.uncovered_bytes = uncovered_bytes;
    }
}

/// Returns, for each `watched` owner, the lowest and the highest entry of `point` among the sessions that can match.
fn resume_arrival_range_per_owner(
    point: &ResumePoint,
    filter: &Filter,
    watched: CoreMask,
    owners: &Owners,
) -> (PerCoreNumbers, PerCoreNumbers) {
    let mut lowest = PerCoreNumbers::new(watched, u64::MAX);
    let mut highest = PerCoreNumbers::new(watched, 0);
    let mut include = |owner, (low, high): (u64, u64)| {
        lowest.set(owner, lowest.get(owner).map_or(low, |known| known.min(low)));
        highest.set(owner, highest.get(owner).map_or(high, |known| known.max(high)));
    };
    match filter.named_sessions() {
        Some(names) => names.for_each(|name| {
            let owner = owners.owner_of(&**name);
            let entry = point.last_read_arrival(owner, name);
            include(owner, (entry, entry));
        }),
        None => watched.iter().for_each(|owner| include(owner, point.last_read_arrival_range(owner))),
    }
    (lowest, highest)
}
