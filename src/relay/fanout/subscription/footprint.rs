//! Estimates the memory that a subscription uses, for the memory budget.

use std::sync::Arc;

use crate::base::memory_footprint;
use crate::limits::CORES_MAX;
use crate::protocol::broadcast_group::GroupMember;
use crate::protocol::core_ownership::PerCoreNumbers;
use crate::protocol::paging::Paging;

use super::{CoveredEvents, PendingGap, Replay, ReplayPriority, Subscription, SubscriptionStart};
use crate::relay::cursor::{CursorStart, ResumePoint};
use crate::relay::fanout::cursor_replay::CursorReplay;
use crate::relay::fanout::delivery_class::ClassId;
use crate::relay::mail::SubRef;
use crate::relay::mail::read_progress::{ReadProgress, ResumePosition};

/// Each subscription of a connection adds its weight, divided by this, to the connection's exempt bytes.
const EXEMPT_SHARE: usize = 4;
/// One subscription adds at most this many exempt bytes. Its weight includes its class, which is charged only once if
/// it is shared, so repeating a large filter would otherwise add far more than it is charged.
const EXEMPT_SHARE_BYTES_MAX: usize = 1 << 10;

/// The memory that a subscription uses, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubscriptionFootprint {
    /// After its replay, including its class and [`ResumeFootprint::kept`].
    pub(crate) whole: usize,
    /// Excluding its class and its resume.
    pub(crate) own: usize,
    pub(crate) resume: ResumeFootprint,
}

impl SubscriptionFootprint {
    /// Returns the bytes that the subscription adds to its connection's limit for exempt resumes.
    pub(in crate::relay::fanout) fn exempt_share_bytes(self) -> usize {
        (self.whole / EXEMPT_SHARE).min(EXEMPT_SHARE_BYTES_MAX)
    }
}

/// The memory that a subscription uses because it does not begin with the next event, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ResumeFootprint {
    /// Held for the client's cursor, until the stream has opened and is levelled.
    pub(super) cursor: usize,
    /// Held until the replay ends.
    pub(super) replay: usize,
    /// Held after that: by pending gap checks, and on a WebSocket by [`CoveredEvents`].
    pub(in crate::relay::fanout) kept: usize,
    /// Whether these bytes do not keep other subscriptions out (`consumers/memory_budget.rs`).
    pub(in crate::relay::fanout) is_exempt: bool,
}

impl ResumeFootprint {
    /// Returns the bytes that the end of the replay releases.
    pub(in crate::relay::fanout) fn bytes_freed_after_replay(self) -> usize {
        self.cursor + self.replay
    }

    pub(in crate::relay::fanout) fn bytes(self) -> usize {
        self.bytes_freed_after_replay() + self.kept
    }
}

/// Returns the bytes that a live subscription to `watched` owners uses, excluding its class and its resume.
pub(in crate::relay::fanout) fn base_footprint(id: Option<&str>, watched: usize) -> usize {
    const FIXED: usize = size_of::<Subscription>()
        + 2 * size_of::<usize>()
        + memory_footprint::collection_item_bytes::<SubRef>()
        + memory_footprint::collection_item_bytes::<GroupMember<SubRef>>();
    let named = id.map_or(0, |id| {
        let covered =
            memory_footprint::allocation_bytes(size_of::<CoveredEvents>()) + PerCoreNumbers::memory_bytes(watched);
        let indexed = memory_footprint::collection_item_bytes::<(Arc<str>, u64, SubRef)>()
            + memory_footprint::collection_item_bytes::<(ClassId, u64, SubRef)>();
        memory_footprint::arc_str_bytes(id.len()) + indexed + covered
    });
    FIXED + named
}

/// Returns the bytes that a subscription to `watched` owners uses in order to begin at `from`.
pub(in crate::relay::fanout) fn resume_footprint(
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

    let is_indexed = is_socket && replay > 0;
    let indexed =
        if is_indexed { memory_footprint::collection_item_bytes::<(ReplayPriority, u64, SubRef)>() } else { 0 };
    ResumeFootprint { cursor, replay: replay + indexed, kept, is_exempt: false }
}
