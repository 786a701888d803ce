//! The progress of a cursor subscription's replay on one owner, which travels with each page request and page.
//! `owner/resume.rs` describes the rounds.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::base::footprint;
use crate::relay::buffer::Key;
use crate::relay::cursor::ResumePoint;

/// How far the replay of a cursor subscription has come on one owner.
#[derive(Debug)]
pub struct ResumeWalk {
    /// The current round reads the events with arrival numbers in `(after, until]`.
    pub(crate) after: u64,
    pub(crate) until: u64,
    /// The consumer's cursor, while it is above `after` for some sessions.
    pub(crate) point: Option<Arc<ResumePoint>>,
    /// Whether this is the first round of `cursor=start`, which reports no earlier evictions and sorts by position.
    pub(crate) is_start: bool,
    /// A gap notice has already covered the events up to this arrival number.
    pub(crate) reported: u64,
    pub(crate) stage: ResumeStage,
    /// The next event of each listed session that has one in this round.
    pub(crate) pending: BinaryHeap<NextEvent>,
}

impl ResumeWalk {
    /// Creates a walk whose first round reads the arrival numbers in `(after, until]`.
    pub(crate) fn new(after: u64, until: u64) -> Self {
        let (stage, pending) = (ResumeStage::Listing { name: None }, BinaryHeap::new());
        Self { after, until, point: None, is_start: false, reported: 0, stage, pending }
    }

    /// Returns whether the current round has not begun.
    pub(crate) fn is_between_rounds(&self) -> bool {
        matches!(self.stage, ResumeStage::Listing { name: None })
    }

    /// Returns the bytes that the list of sessions uses.
    pub(crate) fn pending_bytes(&self) -> usize {
        footprint::allocation(self.pending.capacity() * size_of::<NextEvent>())
    }
}

/// Begins the next round, which ends at the arrival number `until`.
pub(crate) fn begin_round(walk: &mut ResumeWalk, until: u64) {
    *walk = ResumeWalk { point: walk.point.take(), reported: walk.reported, ..ResumeWalk::new(walk.until, until) };
}

/// Ends the round earlier, so that about `sessions` sessions have an event in it. The next round lists the others.
pub(crate) fn shorten_round(walk: &mut ResumeWalk, sessions: usize) {
    let mut pending = std::mem::take(&mut walk.pending).into_vec();
    pending.sort_unstable_by_key(|next| next.arrival);
    if let (Some(first), Some(excluded)) = (pending.first(), pending.get(sessions)) {
        // Events with one arrival number stay in one round.
        walk.until = first.arrival.max(excluded.arrival - 1);
        pending.retain(|next| next.arrival <= walk.until);
        pending.shrink_to_fit();
    }
    walk.pending = pending.into();
}

/// What a round is doing.
#[derive(Debug)]
pub(crate) enum ResumeStage {
    /// Finding each session's next event. `name` is the last session visited.
    Listing { name: Option<Arc<str>> },
    /// Reading the listed sessions in order of arrival.
    Merging,
    /// Reading one session after another by position. `name` is the last session visited, and `progress` is set unless
    /// that session is finished.
    ByPosition { name: Option<Arc<str>>, progress: Option<SessionProgress> },
}

/// A session's next unread event. The earliest is the greatest, so that a heap yields it first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NextEvent {
    pub(crate) arrival: u64,
    /// The parts of the owner's id for the session.
    pub(crate) session: (u32, u64),
}

impl Ord for NextEvent {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.arrival, other.session).cmp(&(self.arrival, self.session))
    }
}

impl PartialOrd for NextEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A session that a page ended in.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionProgress {
    /// The session's generation, which differs if the session has since been evicted and recreated.
    pub(crate) generation: u64,
    /// The last event examined.
    pub(crate) last: Key,
    /// The session's count of evictions at that time.
    pub(crate) evictions: u64,
}
