//! Limits the writes that a *crowd*, a medium or large audience, gets in one flush (rule 4 of `flush/mod.rs`).
//!
//! An HTTP publisher sends its next event only after a response, so each event waits for at least one flush. Short
//! flushes serve it sooner, but every iteration costs CPU time. A response therefore shortens the flushes, and they
//! grow again while no other follows. Responses of all cores count, because a request may also wait for its session's
//! owner.

use std::time::Duration;

use super::budget::CALLS_MAX;

/// The writes after a response. At [`WRITE_TIME`] each, a request then waits about 0.13 ms for the flush, instead of
/// 2 ms. With fewer, the poll and the request itself would take a growing part of each iteration from the crowd.
const CALLS_MIN: usize = 16;

/// The writes of a fan-out's first flush, when the publisher's speed is still unknown: the geometric mean of
/// [`CALLS_MIN`] and [`CALLS_MAX`]. A publisher that is slower than the fan-out never causes a shorter one, so 1,000
/// consumers then take eight flushes rather than thirteen.
const CALLS_FIRST: usize = 64;

/// The approximate CPU time of a small socket write, from the scenario `single` of `perf/compare`. It only converts
/// other work into writes, so an error shifts the crowd's share of the time, but cannot starve the crowd.
const WRITE_TIME: Duration = Duration::from_micros(8);

/// What else a core does in the iteration of a flush.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OtherWork {
    /// The writes that wait on the other flush lists.
    pub(super) writes: usize,
    /// The time from the poll to the flush.
    pub(super) time: Duration,
}

/// The length of one core's flushes to its crowds.
#[derive(Debug, Default)]
pub(in crate::engine::connections) struct CrowdPace {
    /// The previous flush's limit, before it was raised for other work. `None` while no crowd waits.
    calls: Option<usize>,
}

impl CrowdPace {
    /// Returns the most writes that each crowd gets in this flush.
    pub(super) fn next_limit(&mut self, has_responded: bool, other: OtherWork) -> usize {
        let calls = match self.calls {
            None => CALLS_FIRST,
            Some(_) if has_responded => CALLS_MIN,
            // Growing by a quarter keeps the next few flushes short, while the next request is on its way.
            Some(calls) => (calls + calls / 4).min(CALLS_MAX),
        };
        self.calls = Some(calls);

        // The crowd gets about as much time as the other work, so that large bodies or TLS handshakes cannot starve it.
        let for_time = other.time.div_duration_f32(WRITE_TIME) as usize;

        // Several clients wait through a flush together, so they keep their combined rate if it is that much longer.
        calls.max(for_time).saturating_mul(other.writes.max(1))
    }

    /// Returns whether a response was written, or the fan-out began, within the last few flushes.
    pub(super) fn is_shortened(&self) -> bool {
        self.calls.is_some_and(|calls| calls < CALLS_MAX)
    }

    /// Stops shortening flushes until the next response.
    pub(super) const fn use_full_flushes(&mut self) {
        self.calls = Some(CALLS_MAX);
    }

    pub(super) const fn on_crowd_written(&mut self) {
        self.calls = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace_during_fanout() -> CrowdPace {
        let mut pace = CrowdPace::default();
        pace.use_full_flushes();
        pace
    }

    #[test]
    fn a_response_shortens_flushes_until_publishers_pause() {
        let mut pace = pace_during_fanout();
        assert_eq!(pace.next_limit(true, OtherWork::default()), 16);
        assert!(pace.is_shortened());

        let limits = [(); 15].map(|()| pace.next_limit(false, OtherWork::default()));
        assert_eq!(limits[..3], [20, 25, 31]);
        assert_eq!(limits[13..], [CALLS_MAX; 2]);
        assert!(!pace.is_shortened());
    }

    #[test]
    fn a_publisher_that_is_slower_than_the_fanout_adds_few_flushes() {
        let mut pace = pace_during_fanout();
        pace.on_crowd_written();

        let written: usize = (0..8).map(|flush| pace.next_limit(flush == 0, OtherWork::default())).sum();
        assert!(written >= 1000, "{written}");
    }

    #[test]
    fn the_crowds_writes_grow_with_the_other_work() {
        let limit = |writes, micros| {
            pace_during_fanout().next_limit(true, OtherWork { writes, time: Duration::from_micros(micros) })
        };
        assert_eq!([limit(1, 20), limit(4, 20), limit(1, 1000), limit(2, 1000)], [16, 64, 125, 250]);
    }
}
