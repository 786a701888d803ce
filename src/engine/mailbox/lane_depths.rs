//! Counts the unprocessed bytes in each core's lanes, from which senders derive the backpressure.
//!
//! Publishers ask for the fullest lane of all cores with every event. To answer without reading each core's count, a
//! bit set marks the cores whose lane is at least half full.
//!
//! Invariant: a lane that is at least half full has its bit set, once the call that filled it has returned. Every
//! sender sets the bit after adding. The receiving core clears it and then reads the count again. All of these
//! operations are sequentially consistent, so one of the two sees the other.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};

use crate::engine::service::{Admits, CoreId, GROUPS, Group, UnprocessedBytes};

/// The depths of both lanes of all cores.
#[derive(Debug)]
pub(in crate::engine) struct MailDepths {
    pub(in crate::engine) ingest: LaneDepths,
    pub(in crate::engine) fanout: LaneDepths,
}

impl MailDepths {
    /// Creates empty lanes. Their limits per core and group are in `bounds`.
    pub(in crate::engine) fn new(cores: usize, bounds: UnprocessedBytes) -> Self {
        Self { ingest: LaneDepths::new(cores, bounds.ingest), fanout: LaneDepths::new(cores, bounds.fanout) }
    }
}

/// One core's bytes by group. It is aligned so that neighbouring cores do not write to the same cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CoreDepths([AtomicUsize; GROUPS]);

/// The depths of one lane of all cores.
#[derive(Debug)]
pub(in crate::engine) struct LaneDepths {
    bytes_max: usize,
    by_core: Box<[CoreDepths]>,
    /// For each group, one bit per core whose lane may be at least half full.
    filling: [AtomicU64; GROUPS],
}

impl LaneDepths {
    fn new(cores: usize, bytes_max: usize) -> Self {
        Self { bytes_max, by_core: (0..cores).map(|_| CoreDepths::default()).collect(), filling: Default::default() }
    }

    fn depth(&self, core: CoreId, group: Group) -> Option<&AtomicUsize> {
        Some(&self.by_core.get(usize::from(core.0))?.0[group.index()])
    }

    fn backpressure_level_for_depth(&self, bytes: usize) -> Admits {
        Admits::for_queue_size(bytes, self.bytes_max)
    }

    /// Adds bytes to a core's lane. Any thread may call this.
    pub(super) fn add(&self, core: CoreId, group: Group, bytes: usize) {
        if let Some(depth) = self.depth(core, group) {
            self.flag_lane_if_backpressured(core, group, depth.fetch_add(bytes, SeqCst) + bytes);
        }
    }

    fn flag_lane_if_backpressured(&self, core: CoreId, group: Group, bytes: usize) {
        let filling = &self.filling[group.index()];
        let bit = 1 << core.0;
        if self.backpressure_level_for_depth(bytes) != Admits::Everything && filling.load(SeqCst) & bit == 0 {
            filling.fetch_or(bit, SeqCst);
        }
    }

    /// Changes a share of the calling core's own lane from `before` to `now` bytes. Returns whether the backpressure
    /// has eased, in which case waiting cores must be woken.
    #[inline]
    pub(super) fn adjust_own_lane_bytes(&self, core: CoreId, group: Group, before: usize, now: usize) -> bool {
        if now > before {
            self.add(core, group, now - before);
        }
        now < before && self.subtract(core, group, before - now)
    }

    fn subtract(&self, core: CoreId, group: Group, bytes: usize) -> bool {
        let Some(depth) = self.depth(core, group) else { return false };
        let before = depth.fetch_sub(bytes, SeqCst);
        let level = self.backpressure_level_for_depth(before - bytes);
        let filling = &self.filling[group.index()];
        let bit = 1 << core.0;
        if level == Admits::Everything && filling.load(SeqCst) & bit != 0 {
            filling.fetch_and(!bit, SeqCst);
            self.flag_lane_if_backpressured(core, group, depth.load(SeqCst));
        }
        level > self.backpressure_level_for_depth(before)
    }

    pub(super) fn bytes(&self, core: CoreId, group: Group) -> usize {
        self.depth(core, group).map_or(0, |depth| depth.load(Relaxed))
    }

    /// Returns which of the group's publishers may send to a core.
    pub(in crate::engine) fn backpressure_level(&self, core: CoreId, group: Group) -> Admits {
        self.backpressure_level_for_depth(self.bytes(core, group))
    }

    /// Returns the most restrictive [`Self::backpressure_level`] of all cores.
    #[inline]
    pub(in crate::engine) fn strictest_backpressure_level(&self, group: Group) -> Admits {
        let mut cores = self.filling[group.index()].load(Relaxed);
        let mut least = Admits::Everything;
        while cores != 0 {
            least = least.min(self.backpressure_level(CoreId(cores.trailing_zeros() as u16), group));
            cores &= cores - 1;
        }
        least
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: Group = Group(1);

    #[test]
    fn the_strictest_backpressure_level_follows_the_fullest_lane() {
        let lane = LaneDepths::new(64, 100);
        let mut state = 1_u64;
        let mut model = [0; 64];
        for _ in 0..20_000 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let core = [0, 7, 63][(state >> 60) as usize % 3];
            let now = (state >> 32) as usize % 110;
            let before = std::mem::replace(&mut model[core], now);
            let has_eased = lane.adjust_own_lane_bytes(CoreId(core as u16), GROUP, before, now);
            assert_eq!(has_eased, Admits::for_queue_size(now, 100) > Admits::for_queue_size(before, 100));
            assert_eq!(
                lane.strictest_backpressure_level(GROUP),
                Admits::for_queue_size(model.into_iter().max().unwrap(), 100)
            );
            assert_eq!(lane.strictest_backpressure_level(Group(0)), Admits::Everything);
        }
    }

    #[test]
    fn a_lane_filled_and_emptied_concurrently_still_reports_backpressure() {
        let lane = LaneDepths::new(1, 100);
        for _ in 0..2000 {
            lane.add(CoreId(0), GROUP, 60);
            std::thread::scope(|threads| {
                threads.spawn(|| lane.add(CoreId(0), GROUP, 70));
                lane.adjust_own_lane_bytes(CoreId(0), GROUP, 60, 0);
            });
            assert_eq!(lane.strictest_backpressure_level(GROUP), Admits::Little);
            lane.adjust_own_lane_bytes(CoreId(0), GROUP, 70, 0);
        }
    }
}
