//! Batches the frames that a group of connections receives in one event loop iteration.
//!
//! Each frame is stored once, and adjacent frames are queued for a member with a single push. A member whose write
//! queue cannot take all of them is reported to the caller.
//!
//! All frames ever added form the group's byte stream. Each push is marked with its end offset in that stream, so that
//! [`Outbox::unsent`] shows how far a member has got.
//!
//! Invariants: no member joins or leaves while frames are pending. Frames are pushed in the iteration that stored them.
//! A member receives them in order, up to the first that does not fit.

use std::ops::Range;

use smallvec::SmallVec;

use crate::base::memory_footprint;
use crate::engine::service::audience_size::push_with_audience_size;
use crate::engine::service::{ConnId, Outbox, Pushed, Run};
use crate::limits::QueueShare;

/// The capacity of `pieces` that is retained between iterations.
const RETAINED_PIECES: usize = 4;
/// The capacity that `members` allocates for its first element.
const FIRST_MEMBERS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupMember<K> {
    pub(crate) conn: ConnId,
    /// The protocol's key for the member.
    pub(crate) key: K,
}

/// One frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingFrame {
    pub(crate) run: Run,
    /// How much of a write queue's capacity the frame may use.
    pub(crate) share: QueueShare,
    /// The frame's end offset in the group's stream.
    pub(crate) end: u64,
}

impl PendingFrame {
    /// Returns the frame's start offset in the group's stream.
    #[must_use]
    pub(crate) fn start(&self) -> u64 {
        self.end - u64::from(self.run.len)
    }
}

/// A member whose write queue could not take all frames. It remains a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BackloggedMember<K> {
    pub(crate) member: GroupMember<K>,
    /// The index of the first frame that was not queued. No later frame was queued either.
    pub(crate) first: usize,
}

/// The result of [`BroadcastGroup::flush`].
#[derive(Debug)]
pub(crate) struct GroupFlushResult<K> {
    /// The frames, valid until the iteration ends. Return the vector with [`BroadcastGroup::recycle_frame_vector`].
    pub(crate) pieces: Vec<PendingFrame>,
    /// The number of frames queued, summed over all members.
    pub(crate) queued: usize,
    /// The members whose queues were full, in member order.
    pub(crate) behind: Vec<BackloggedMember<K>>,
}

/// A set of connections and their pending frames.
#[derive(Debug)]
pub(crate) struct BroadcastGroup<K> {
    members: Vec<GroupMember<K>>,
    /// The frames that have not been pushed yet.
    pieces: Vec<PendingFrame>,
    /// The total bytes ever added.
    bytes: u64,
    /// The engine's key for the compression state that the members share.
    compression: Option<(u32, u32)>,
    /// The number of members, from the first on, that have been reported to the engine for compression.
    reported: u32,
    /// The consumers of the first pending frame, including those outside the group, or 0 if there are only members.
    audience: usize,
}

impl<K> Default for BroadcastGroup<K> {
    fn default() -> Self {
        Self { members: Vec::new(), pieces: Vec::new(), bytes: 0, compression: None, reported: 0, audience: 0 }
    }
}

impl<K: Copy> BroadcastGroup<K> {
    /// The heap size in bytes of a group with one member.
    pub(crate) const FOOTPRINT: usize = memory_footprint::allocation_bytes(FIRST_MEMBERS * size_of::<GroupMember<K>>())
        + memory_footprint::allocation_bytes(RETAINED_PIECES * size_of::<PendingFrame>());

    #[must_use]
    pub(crate) fn members(&self) -> &[GroupMember<K>] {
        &self.members
    }

    /// Returns the stream's end offset, including pending frames.
    #[must_use]
    pub(crate) fn end_offset(&self) -> u64 {
        self.bytes
    }

    /// Returns the stream's end offset, excluding pending frames.
    #[must_use]
    pub(crate) fn flushed_offset(&self) -> u64 {
        self.pieces.first().map_or(self.bytes, PendingFrame::start)
    }

    /// Returns whether no frames are pending.
    #[must_use]
    pub(crate) fn is_flushed(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Adds a member and returns its index, which only [`BroadcastGroup::leave`] can change.
    pub(crate) fn join(&mut self, conn: ConnId, key: K) -> u32 {
        debug_assert!(self.is_flushed(), "a member joined while frames were pending, and would receive them");
        self.members.push(GroupMember { conn, key });
        u32::try_from(self.members.len() - 1).unwrap_or(u32::MAX)
    }

    /// Removes the member at index `place`. Returns the key of the member that moves to that index, if any.
    pub(crate) fn leave(&mut self, place: u32) -> Option<K> {
        debug_assert!(self.is_flushed(), "a member left while frames were pending, and would miss them");
        let was_last_reported = self.reported as usize == self.members.len();
        self.reported = if was_last_reported { self.reported - 1 } else { self.reported.min(place) };
        self.members.swap_remove(place as usize);
        self.members.get(place as usize).map(|member| member.key)
    }

    /// Adds a frame that was stored in this iteration. Returns its range in the stream.
    pub(crate) fn add_frame(&mut self, run: Run, share: QueueShare) -> Range<u64> {
        let start = self.bytes;
        self.bytes += u64::from(run.len);
        self.pieces.push(PendingFrame { run, share, end: self.bytes });
        start..self.bytes
    }

    /// Records how many of the core's consumers, in any group, get the first pending frame.
    pub(crate) fn set_consumer_count(&mut self, consumers: usize) {
        self.audience = consumers;
    }

    /// Pushes the pending frames to all members.
    ///
    /// Frames are first pushed merged, without using a write queue's reserve. A member that cannot take them that way
    /// gets them one by one, each with its own [`QueueShare`].
    pub(crate) fn flush(&mut self, out: &mut dyn Outbox) -> GroupFlushResult<K> {
        let pieces = std::mem::take(&mut self.pieces);
        let joined = merge_adjacent_frames(&pieces);
        let joined = joined.as_slice();

        if out.limits().compression {
            let mut joiners = self.members.iter().skip(self.reported as usize).map(|member| member.conn);
            out.share_compression(&mut self.compression, self.bytes, &mut joiners);
            self.reported = u32::try_from(self.members.len()).unwrap_or(u32::MAX);
        }

        // Count the frames not queued, so that a member that takes everything costs no bookkeeping.
        let mut missed = 0;
        let mut behind = Vec::new();
        let audience = std::mem::take(&mut self.audience).max(self.members.len());
        push_with_audience_size(out, audience, |out| {
            for &member in &self.members {
                for &MergedRun { run, first, end } in joined {
                    match out.push_run(member.conn, run, QueueShare::Unreserved, end) {
                        Pushed::Queued => {}
                        Pushed::Full => {
                            behind.push(BackloggedMember { member, first });
                            break;
                        }
                        Pushed::Gone | Pushed::NotOpen | Pushed::Stale => {
                            missed += pieces.len() - first;
                            break;
                        }
                    }
                }
            }
        });

        behind.retain_mut(|BackloggedMember { member, first }| {
            while let Some(piece) = pieces.get(*first) {
                match out.push_run(member.conn, piece.run, piece.share, piece.end) {
                    Pushed::Queued => *first += 1,
                    Pushed::Full => break,
                    Pushed::Gone | Pushed::NotOpen | Pushed::Stale => {
                        missed += pieces.len() - *first;
                        return false;
                    }
                }
            }
            missed += pieces.len() - *first;
            *first < pieces.len()
        });

        let queued = pieces.len() * self.members.len() - missed;
        GroupFlushResult { pieces, queued, behind }
    }

    /// Takes back [`GroupFlushResult::pieces`] to reuse its allocation.
    pub(crate) fn recycle_frame_vector(&mut self, mut pieces: Vec<PendingFrame>) {
        debug_assert!(self.is_flushed(), "pending frames must be released before new ones are added");
        pieces.clear();
        pieces.shrink_to(RETAINED_PIECES);
        self.pieces = pieces;
    }
}

/// Adjacent frames, merged into one run.
#[derive(Debug)]
struct MergedRun {
    run: Run,
    /// The index of the first frame.
    first: usize,
    /// The end offset in the group's stream.
    end: u64,
}

/// Merges adjacent frames. A few runs need no allocation, which matters when every consumer has its own group.
fn merge_adjacent_frames(pieces: &[PendingFrame]) -> SmallVec<[MergedRun; RETAINED_PIECES]> {
    let mut joined = SmallVec::<[MergedRun; RETAINED_PIECES]>::new();
    for (index, piece) in pieces.iter().enumerate() {
        if let Some(last) = joined.last_mut()
            && let Some(longer) = last.run.join(piece.run)
        {
            *last = MergedRun { run: longer, first: last.first, end: piece.end };
        } else {
            joined.push(MergedRun { run: piece.run, first: index, end: piece.end });
        }
    }
    joined
}

#[cfg(test)]
mod tests;
