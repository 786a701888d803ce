//! Decides whether a copy of an event fits in the write queues although the output window (`output_window.rs`) is full.
//!
//! A core keeps its unwritten text in its own delivery blocks. Only the excess, its *spill*, takes memory from the
//! backlogs. The spill of all cores must stay below the backlog at which the engine slows down every publisher of the
//! session transport (`engine/connections/backpressure.rs`).

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::protocol::core_ownership::CoreMask;

/// The spill limit divided by this number is a reserve for events of moderate size.
const RESERVE_DIVISOR: usize = 6;

#[derive(Debug, Default)]
struct CoreBytes {
    unwritten: AtomicUsize,
    /// The copies that owners are making for this core.
    claimed: AtomicUsize,
}

/// The bytes of the output window by the core that writes them.
#[derive(Debug)]
pub(super) struct CoreOutput {
    cores: Box<[CoreBytes]>,
    /// The bytes that stay in a core's delivery blocks when the engine frees some: 3/4 of `AEP_DELIVERY_BYTES`.
    block_bytes: usize,
    /// The limit on the spill of all cores: 3/8 of `AEP_BACKLOG_BYTES`, including the reserve.
    spill_bytes_max: usize,
}

impl CoreOutput {
    pub(super) fn new(limits: &Limits, cores: usize) -> Self {
        Self {
            cores: (0..cores).map(|_| CoreBytes::default()).collect(),
            block_bytes: limits.delivery_bytes_max / 4 * 3,
            spill_bytes_max: limits.group_backlog_bytes_max() / 2,
        }
    }

    pub(super) fn add_unwritten(&self, core: CoreId, bytes: usize) {
        if let Some(core) = self.cores.get(usize::from(core.0)) {
            core.unwritten.fetch_add(bytes, SeqCst);
        }
    }

    pub(super) fn subtract_unwritten(&self, core: CoreId, bytes: usize) {
        if let Some(core) = self.cores.get(usize::from(core.0)) {
            _ = core.unwritten.fetch_update(SeqCst, SeqCst, |all| Some(all.saturating_sub(bytes)));
        }
    }

    /// Returns whether copies of `bytes` in total could fit if their streams were spread evenly. `backlog_bytes` are the
    /// backlogs of all protocols, which include stalled streams.
    pub(super) fn could_hold(&self, bytes: usize, backlog_bytes: usize) -> bool {
        let free_backlog = self.spill_bytes_max.checked_sub(backlog_bytes);
        free_backlog.is_some_and(|free| bytes <= free + self.cores.len() * self.block_bytes)
    }

    /// Claims `bytes` on each of `cores` if they fit. Call [`Self::release_claim`] once the copy counts as unwritten.
    ///
    /// `queued_bytes` returns the memory of a core's write queues. That includes stalled streams and the consumers of
    /// other protocols, whose output a new copy would push into the backlogs.
    pub(super) fn try_claim(&self, cores: CoreMask, bytes: usize, queued_bytes: impl Fn(CoreId) -> usize) -> bool {
        // Adding first keeps two owners from claiming the same memory.
        for core in self.select(cores) {
            core.claimed.fetch_add(bytes, SeqCst);
        }

        let spill =
            self.spill(|id, core| core.claimed.load(SeqCst) + core.unwritten.load(SeqCst).max(queued_bytes(id)));
        let fits = spill <= self.spill_bytes_max - self.spill_bytes_max / RESERVE_DIVISOR;
        if !fits {
            self.release_claim(cores, bytes);
        }
        fits
    }

    pub(super) fn release_claim(&self, cores: CoreMask, bytes: usize) {
        for core in self.select(cores) {
            core.claimed.fetch_sub(bytes, SeqCst);
        }
    }

    /// Returns whether `bytes` more fit on each of `cores` if they may use the reserve.
    pub(super) fn fits_with_reserve(&self, cores: CoreMask, bytes: usize) -> bool {
        let extra_bytes = |id| if cores.contains(id) { bytes } else { 0 };
        self.spill(|id, core| core.unwritten.load(SeqCst) + extra_bytes(id)) < self.spill_bytes_max
    }

    /// Returns the spill of all cores if each had `bytes` to write.
    fn spill(&self, bytes: impl Fn(CoreId, &CoreBytes) -> usize) -> usize {
        let cores = (0..).map(CoreId).zip(&self.cores);
        cores.map(|(id, core)| bytes(id, core).saturating_sub(self.block_bytes)).sum()
    }

    fn select(&self, cores: CoreMask) -> impl Iterator<Item = &CoreBytes> {
        cores.iter().filter_map(|core| self.cores.get(usize::from(core.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_have_separate_delivery_blocks_and_share_the_backlog() {
        let output =
            CoreOutput::new(&Limits { delivery_bytes_max: 400, backlog_bytes_max: 160, ..Limits::default() }, 2);
        let [first, second] = [0, 1].map(|core| CoreMask::single(CoreId(core)));

        output.add_unwritten(CoreId(0), 350);
        assert!(!output.try_claim(first, 1, |_| 0));
        assert!(output.fits_with_reserve(first, 9) && !output.fits_with_reserve(first, 10));

        assert!(output.try_claim(second, 300, |_| 0));
        assert!(!output.try_claim(second, 1, |_| 0));

        output.subtract_unwritten(CoreId(0), 50);
        assert!(output.try_claim(second, 50, |_| 0));
    }

    #[test]
    fn memory_that_other_consumers_use_cannot_be_claimed() {
        let output =
            CoreOutput::new(&Limits { delivery_bytes_max: 400, backlog_bytes_max: 160, ..Limits::default() }, 1);
        let core = CoreMask::single(CoreId(0));

        assert!(!output.try_claim(core, 51, |_| 300));
        assert!(output.try_claim(core, 50, |_| 300));
    }
}
