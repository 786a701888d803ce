//! Reports evictions that lose events: those of sessions that were still active, and the principals that they affect.
//!
//! A session records only the tick of its last write, not the time. The owner therefore notes its newest tick every few
//! seconds, before it handles events. A session with a higher tick than a recent sample was written after that sample.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

use super::store::Store;
use crate::base::time::{Deadline, Now};
use crate::engine::service::Outbox;
use crate::ops::metrics::EvictionCause;
use crate::ops::principals::PrincipalUsage;
use crate::relay::shared::Shared;

/// A session is active if it got an event within this time, less up to one [`SAMPLE_INTERVAL`].
const ACTIVE_TIME: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// One owner's evictions that have not been counted and logged yet.
#[derive(Debug, Default)]
pub(super) struct EvictionReport {
    /// The newest tick at several times, each with the time at which it stops being recent. Oldest first.
    samples: VecDeque<(Deadline, u64)>,
    next_sample: Option<Deadline>,
    /// The ticks of the sessions that were evicted since the last count.
    evicted: Vec<u64>,
    /// The principal that has last lost events to a limit, until that is logged.
    last_principal: Option<(Arc<PrincipalUsage>, EvictionCause)>,
}

impl EvictionReport {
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

    /// Records that `AEP_MAX_SESSIONS` has evicted the session with this tick.
    pub(super) fn on_evicted(&mut self, tick: u64) {
        // Without a sample, no session has been written recently. That includes all that a snapshot restores.
        if !self.samples.is_empty() {
            self.evicted.push(tick);
        }
    }

    pub(super) fn on_principal_lost_events(&mut self, principal: &Arc<PrincipalUsage>, cause: EvictionCause) {
        principal.count_eviction();
        self.last_principal = Some((Arc::clone(principal), cause));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.evicted.is_empty() && self.last_principal.is_none()
    }

    /// Counts the evicted sessions that were still active, and logs a warning at most once a minute.
    pub(super) fn publish(&mut self, out: &dyn Outbox, shared: &Shared, store: &Store) {
        let now = out.now();
        let count = self.take_evicted_active_session_count(now);
        self.log_principal_that_lost_events(shared, now);
        if count == 0 || store.keeps_evicted_events() {
            return;
        }
        out.metrics().active_sessions_evicted.add(count);
        if shared.counts.active_evictions.record_and_count_if_due(now).is_some() {
            warn!(
                limit = shared.limits.sessions_max,
                "AEP_MAX_SESSIONS is reached: evicting sessions that got an event in the last minute, so consumers \
                 that resume them will miss events; raise the limit"
            );
        }
    }

    /// Logs the principal that has last lost events, at most once a minute for all cores.
    fn log_principal_that_lost_events(&mut self, shared: &Shared, now: Now) {
        if let Some((principal, cause)) = self.last_principal.take()
            && shared.counts.principal_evictions.record_and_count_if_due(now).is_some()
        {
            let limit = match cause {
                EvictionCause::Bytes => "AEP_BUFFER_BYTES",
                EvictionCause::Sessions => "AEP_MAX_SESSIONS",
            };
            info!(principal = principal.name(), "{limit} is reached: evicting this principal's oldest events");
        }
    }

    /// Returns how many of the sessions evicted since the last call were active.
    fn take_evicted_active_session_count(&mut self, now: Now) -> u64 {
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
        let mut report = EvictionReport::default();
        // Ticks up to 10 were restored. Tick 11 is written at 0 s, and tick 12 at 30 s.
        report.sample_newest_tick_if_due(Now(0), || 10);
        report.sample_newest_tick_if_due(Now(30_000), || 11);
        let counts = [59_000, 61_000, 91_000].map(|at| {
            (10..=12).for_each(|tick| report.on_evicted(tick));
            report.take_evicted_active_session_count(Now(at))
        });
        assert_eq!(counts, [2, 1, 0]);
    }
}
