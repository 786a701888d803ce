//! Tells whether the sessions that `AEP_MAX_SESSIONS` evicts were still active.
//!
//! A session records only the tick of its last write, not the time. The owner therefore notes its newest tick every few
//! seconds, before it handles events. A session with a higher tick than a recent sample was written after that sample.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::time::{Deadline, Now};

/// A session is active if it got an event within this time, less up to one [`SAMPLE_INTERVAL`].
const ACTIVE_TIME: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct SessionActivity {
    /// The newest tick at several times, each with the time at which it stops being recent. Oldest first.
    samples: VecDeque<(Deadline, u64)>,
    next_sample: Option<Deadline>,
    /// The ticks of the sessions that were evicted since the last count.
    evicted: Vec<u64>,
}

impl SessionActivity {
    /// Takes a sample if one is due. Call this before sessions are written.
    #[inline]
    pub(super) fn sample_newest_tick_if_due(&mut self, now: Now, newest_tick: impl FnOnce() -> u64) {
        if self.next_sample.is_none_or(|at| at.is_due(now)) {
            self.expire_samples(now);
            self.samples.push_back((now.after(ACTIVE_TIME), newest_tick()));
            self.next_sample = Some(now.after(SAMPLE_INTERVAL));
        }
    }

    fn expire_samples(&mut self, now: Now) {
        while self.samples.front().is_some_and(|(until, _)| until.is_due(now)) {
            self.samples.pop_front();
        }
    }

    pub(super) fn on_evicted(&mut self, tick: u64) {
        // Without a sample, no session has been written recently. That includes all that a snapshot restores.
        if !self.samples.is_empty() {
            self.evicted.push(tick);
        }
    }

    pub(super) fn has_unreported_evictions(&self) -> bool {
        !self.evicted.is_empty()
    }

    /// Returns how many of the sessions evicted since the last call were active.
    pub(super) fn take_evicted_active_session_count(&mut self, now: Now) -> u64 {
        self.expire_samples(now);
        let idle_until = self.samples.front().map_or(u64::MAX, |(_, tick)| *tick);
        self.evicted.drain(..).filter(|tick| *tick > idle_until).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_evicted_session_counts_as_active_only_if_written_in_the_last_minute() {
        let mut activity = SessionActivity::default();
        // Ticks up to 10 were restored. Tick 11 is written at 0 s, and tick 12 at 30 s.
        activity.sample_newest_tick_if_due(Now(0), || 10);
        activity.sample_newest_tick_if_due(Now(30_000), || 11);
        let counts = [59_000, 61_000, 91_000].map(|at| {
            (10..=12).for_each(|tick| activity.on_evicted(tick));
            activity.take_evicted_active_session_count(Now(at))
        });
        assert_eq!(counts, [2, 1, 0]);
    }
}
