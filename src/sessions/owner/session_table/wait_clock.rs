//! Measures how long a session has waited for output grants (`pacing.rs`).
//!
//! Nothing reports the expiry of an untracked event, so these waits must not cause it. Each stream and replay keeps the
//! clock's reading from when it began or last caught up. The waits since then are its *delay*, and it gets the
//! untracked events that had not expired that long ago. Time lost to its own slow reading is not part of the delay.
//!
//! A resuming stream likewise gets an acknowledged event that expired during the wait. Backpressure on a POST also
//! postpones the expiry of its untracked events, for the streams that are open when it is accepted (`expiry_notes.rs`).

use std::time::Duration;

use crate::base::time::Now;

/// The total milliseconds that a session had waited at some moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaitReading(u64);

/// A stopwatch that runs while a session is queued for an output grant.
#[derive(Debug, Default)]
pub(crate) struct WaitClock {
    finished_waits: WaitReading,
    running_since: Option<Now>,
}

impl WaitClock {
    pub(super) const fn is_running(&self) -> bool {
        self.running_since.is_some()
    }

    pub(crate) const fn has_ever_run(&self) -> bool {
        self.is_running() || self.finished_waits.0 > 0
    }

    pub(super) fn start(&mut self, now: Now) {
        self.running_since.get_or_insert(now);
    }

    pub(super) fn stop(&mut self, now: Now) {
        self.finished_waits = self.read(now);
        self.running_since = None;
    }

    pub(crate) fn read(&self, now: Now) -> WaitReading {
        let current_wait = self.running_since.map_or(0, |since| now.0.saturating_sub(since.0));
        WaitReading(self.finished_waits.0 + current_wait)
    }

    /// Returns how long the session has waited since the `earlier` reading.
    pub(crate) fn delay_since(&self, earlier: WaitReading, now: Now) -> Duration {
        Duration::from_millis(self.read(now).0.saturating_sub(earlier.0))
    }
}
