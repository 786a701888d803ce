//! What each owner publishes about itself, so that other cores can read it without sending a message.
//!
//! Only the owner writes its status. Each part has cache lines of its own, so that a write does not slow the owners
//! next to it.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::engine::service::CoreId;
use crate::limits::CORES_MAX;
use crate::protocol::core_ownership::CoreMask;

/// The oldest tick of a core that has no sessions.
const NO_SESSION: u64 = u64::MAX;

/// A value that shares no cache line with another. Processors fetch 64-byte lines in pairs.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct CacheAligned<T>(pub(super) T);

impl<T> Deref for CacheAligned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// One owner's published state.
#[derive(Debug)]
pub(crate) struct OwnerStatus {
    /// The tick of the least recently written session.
    oldest: CacheAligned<AtomicU64>,
    /// Written last, so that a core that reads it sees `newest_event` and `fanned_out` at least as new.
    arrival: AtomicU64,
    newest_event: AtomicU64,
    /// For each core, the arrival number of the last batch that was sent to it.
    fanned_out: [AtomicU64; CORES_MAX],
}

/// How far an owner has numbered its events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OwnerProgress {
    /// Later events get higher arrival numbers.
    pub(crate) arrival: u64,
    /// No event up to `arrival`, buffered or evicted, has a higher number than this.
    pub(crate) newest_event: u64,
}

impl Default for OwnerStatus {
    fn default() -> Self {
        Self {
            oldest: CacheAligned(AtomicU64::new(NO_SESSION)),
            arrival: AtomicU64::new(0),
            newest_event: AtomicU64::new(0),
            fanned_out: [const { AtomicU64::new(0) }; CORES_MAX],
        }
    }
}

impl OwnerStatus {
    pub(super) fn set_oldest_session_tick(&self, tick: Option<u64>) {
        let tick = tick.unwrap_or(NO_SESSION);
        // Most events leave the tick unchanged, and a store would take the cache line from the cores that read it.
        if self.oldest.load(Ordering::Relaxed) != tick {
            self.oldest.store(tick, Ordering::Release);
        }
    }

    pub(super) fn oldest_session_tick(&self) -> Option<u64> {
        Some(self.oldest.load(Ordering::Acquire)).filter(|tick| *tick != NO_SESSION)
    }

    /// Publishes a batch that ends at `arrival`, before it is sent to `receivers` or acknowledged.
    pub(crate) fn publish_batch_end_arrival(&self, arrival: u64, receivers: CoreMask) {
        for core in receivers.iter() {
            self.fanned_out[usize::from(core.0)].store(arrival, Ordering::Relaxed);
        }
        self.publish_progress(OwnerProgress { arrival, newest_event: arrival });
    }

    pub(crate) fn publish_progress(&self, progress: OwnerProgress) {
        self.newest_event.store(progress.newest_event, Ordering::Relaxed);
        self.publish_arrival(progress.arrival);
    }

    /// Publishes an arrival number that was raised without an event.
    pub(crate) fn publish_arrival(&self, arrival: u64) {
        self.arrival.store(arrival, Ordering::Release);
    }

    pub(crate) fn published_arrival(&self) -> u64 {
        self.arrival.load(Ordering::Acquire)
    }

    /// Returns the owner's progress as `consumer_core` may use it, which has delivered this owner's events up to `delivered`.
    /// Returns `None` if more events are on their way to `consumer_core`.
    pub(crate) fn progress_if_reader_caught_up(&self, consumer_core: CoreId, delivered: u64) -> Option<OwnerProgress> {
        let arrival = self.arrival.load(Ordering::Acquire);
        let newest_event = self.newest_event.load(Ordering::Relaxed);
        let fanned_out = self.fanned_out[usize::from(consumer_core.0)].load(Ordering::Relaxed);
        (fanned_out <= delivered).then_some(OwnerProgress { arrival: arrival.max(delivered), newest_event })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_withheld_from_a_core_with_undelivered_events() {
        let status = OwnerStatus::default();
        status.publish_batch_end_arrival(5, CoreMask::single(CoreId(1)));
        status.publish_batch_end_arrival(8, CoreMask::single(CoreId(2)));
        status.publish_arrival(20);
        let progress = Some(OwnerProgress { arrival: 20, newest_event: 8 });
        assert_eq!([0, 5].map(|delivered| status.progress_if_reader_caught_up(CoreId(1), delivered)), [None, progress]);
        assert_eq!(status.progress_if_reader_caught_up(CoreId(3), 0), progress);
    }
}
