//! A hint from any core to the cores that currently need it.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::engine::service::CoreId;

/// A flag for each core. Raising it only reads shared memory unless a core has taken it since, so it costs nearly
/// nothing while no core listens. It wakes no core, and orders no other memory.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct CoreSignal {
    /// One bit for each core that has taken the signal since it was last raised.
    taken: AtomicU64,
}

impl CoreSignal {
    pub(super) fn raise(&self) {
        if self.taken.load(Ordering::Relaxed) != 0 {
            self.taken.store(0, Ordering::Relaxed);
        }
    }

    /// Returns whether the signal was raised since the last call for `core`. The first call returns true.
    pub(super) fn take(&self, core: CoreId) -> bool {
        let bit = 1 << core.0;
        let is_raised = self.taken.load(Ordering::Relaxed) & bit == 0;
        if is_raised {
            self.taken.fetch_or(bit, Ordering::Relaxed);
        }
        is_raised
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_core_takes_a_raised_signal_once() {
        let signal = CoreSignal::default();
        for _ in 0..2 {
            signal.raise();
            assert_eq!([0, 0, 63, 63, 0].map(|core| signal.take(CoreId(core))), [true, false, true, false, false]);
        }
    }
}
