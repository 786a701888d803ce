//! The rate and limits of a publishing phase, and the times at which its batches are due.

use std::time::Duration;

use crate::load::arguments::{LoadArgs, PaceArgs};
use crate::load::run_state::RunState;
use crate::load::schedule_stats::OVERDUE_GRACE;

/// At a fixed rate, a publisher keeps sending while its responses are at most this late, beyond two round trips.
/// Waiting then keeps an overloaded server's backlog short, so that the phase ends soon after its duration.
const RESPONSE_ALLOWANCE: Duration = Duration::from_millis(250);
/// The bounds of a publisher's batches in flight, when they have due times.
const IN_FLIGHT_MIN: usize = 16;
const IN_FLIGHT_MAX: usize = 65_536;
/// A publisher's batches in flight when it follows a recording, whose rate is unknown.
const IN_FLIGHT_RECORDED: usize = 1024;

/// The rate and limits of one publishing phase.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// Events per batch.
    pub(crate) batch: u32,
    /// Total events per second. `None` is as fast as the server accepts them.
    pub(crate) rate: Option<f64>,
    /// Follows a trace's recorded timing, this many times as fast, instead of `rate`.
    pub(crate) speed: Option<f64>,
    /// Maximum events published but not yet delivered.
    pub(crate) window: Option<u64>,
    /// The phase ends after `duration` or `events` events, whichever comes first.
    pub(crate) duration: Duration,
    pub(crate) events: u64,
    /// Gives every session the same number of events, ±1, however fast its publisher is. Requires a finite `events`.
    pub(crate) evenly: bool,
}

impl Pace {
    pub(crate) fn new(arguments: &PaceArgs) -> Self {
        Self {
            batch: arguments.batch,
            rate: arguments.rate,
            speed: None,
            window: arguments.window,
            duration: arguments.duration,
            events: arguments.events.unwrap_or(u64::MAX),
            evenly: false,
        }
    }

    /// Returns the pace of an activity relay scenario, which may follow a trace.
    pub(crate) fn from_load_args(load: &LoadArgs) -> Self {
        Self { speed: load.recorded_timing.then_some(load.speed), ..Self::new(&load.pace) }
    }

    /// Returns whether events are due at set times.
    pub(crate) fn is_scheduled(&self) -> bool {
        self.rate.is_some() || self.speed.is_some()
    }
}

/// The state of a publishing phase, of which each thread has a clone. Times are in nanoseconds of the run.
#[derive(Debug, Clone)]
pub(super) struct Phase {
    pub(super) start: u64,
    /// No batch is due from this time on.
    pub(super) end: u64,
    /// No batch is sent from this time on.
    pub(super) deadline: u64,
    /// Nanoseconds between two batches at a fixed rate. The publishers send round-robin.
    interval: Option<f64>,
    pub(super) is_scheduled: bool,
    publishers: u64,
    batch: u64,
    /// Maximum unanswered batches per publisher.
    pub(super) in_flight_max: usize,
    /// Maximum outstanding deliveries at which a batch may be sent.
    pub(super) ahead: u64,
    /// Events that this thread may still send.
    pub(super) left: u64,
}

impl Phase {
    pub(super) fn new(pace: &Pace, start: u64, shared: &RunState, publishers: usize, round_trip: Duration) -> Self {
        let end = start.saturating_add(u64::try_from(pace.duration.as_nanos()).unwrap_or(u64::MAX));
        let batch = u64::from(pace.batch);
        let ahead =
            |window: u64| (window.saturating_sub(batch) as f64 * shared.mean_consumers_per_session()).round() as u64;

        let interval = pace.rate.map(|rate| batch as f64 / rate * 1e9);
        let allowance = (RESPONSE_ALLOWANCE + 2 * round_trip).as_nanos() as f64;
        let in_flight_max = match interval {
            Some(interval) => ((allowance / interval) as usize / publishers).clamp(IN_FLIGHT_MIN, IN_FLIGHT_MAX),
            None if pace.is_scheduled() => IN_FLIGHT_RECORDED,
            None => 1,
        };

        Self {
            start,
            end,
            deadline: end.saturating_add(if pace.is_scheduled() { OVERDUE_GRACE.as_nanos() as u64 } else { 0 }),
            interval,
            is_scheduled: pace.is_scheduled(),
            publishers: publishers as u64,
            batch,
            in_flight_max,
            ahead: pace.window.map_or(u64::MAX, ahead),
            left: pace.events,
        }
    }

    /// Returns when a publisher's next batch is due at a fixed rate, after it has sent `batches`.
    pub(super) fn next_due_time(&self, publisher: usize, batches: u64) -> Option<u64> {
        self.due_time_of_slot(batches * self.publishers + publisher as u64)
    }

    /// Returns how many of the first `events` events a publisher sends if all publishers send round-robin.
    pub(super) fn round_robin_share(&self, publisher: usize, events: u64) -> u64 {
        let round = self.batch * self.publishers;
        let in_last_round = (events % round).saturating_sub(publisher as u64 * self.batch).min(self.batch);
        events / round * self.batch + in_last_round
    }

    /// Returns the time between two batches of one publisher, at a fixed rate.
    pub(super) fn batch_interval(&self) -> Option<Duration> {
        self.interval.map(|interval| Duration::from_nanos((interval * self.publishers as f64) as u64))
    }

    fn due_time_of_slot(&self, slot: u64) -> Option<u64> {
        self.interval.map(|interval| self.start.saturating_add((interval * slot as f64) as u64))
    }

    /// Returns how many events a publisher that has sent `batches` still had to send before the end, at a fixed rate.
    pub(super) fn overdue_event_count(&self, publisher: usize, batches: u64) -> u64 {
        let Some(interval) = self.interval else { return 0 };
        let last = ((self.end - self.start) as f64 / interval).round() as u64;
        let slots = last.saturating_add(u64::from(self.due_time_of_slot(last) < Some(self.end)));
        let own = slots.saturating_sub(publisher as u64).div_ceil(self.publishers);
        own.saturating_sub(batches).saturating_mul(self.batch)
    }

    /// Ends the phase at `now`, unless it has ended.
    pub(super) fn end_early(&mut self, now: u64) {
        self.end = self.end.min(now);
        self.deadline = self.deadline.min(now);
    }

    /// Reserves the next batch of a publisher that may send `share` more events, and returns its size.
    pub(super) fn take_batch(&mut self, share: u64) -> u64 {
        let batch = self.batch.min(self.left).min(share);
        self.left -= batch;
        batch
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fixed_rate_pace(batch: u32, rate: f64, duration: Duration) -> Pace {
        Pace { batch, rate: Some(rate), speed: None, window: None, duration, events: u64::MAX, evenly: false }
    }

    #[test]
    fn phase_staggers_publishers_and_limits_batches() {
        let shared = RunState::new(1, 1);
        shared.add_session_consumer(0, false);
        shared.add_session_consumer(0, false);
        let pace = Pace { window: Some(10), events: 6, ..fixed_rate_pace(4, 1000.0, Duration::from_secs(1)) };
        let mut phase = Phase::new(&pace, 7, &shared, 2, Duration::ZERO);
        let due_ms = [(0, 0), (1, 0), (0, 1)]
            .map(|(of, sent)| (phase.next_due_time(of, sent).unwrap() - phase.start) / 1_000_000);
        assert_eq!(due_ms, [0, 4, 8]);
        assert_eq!([0, 1].map(|publisher| phase.round_robin_share(publisher, 14)), [8, 6]);
        assert_eq!(phase.ahead, (10 - 4) * 2);
        assert_eq!([1, u64::MAX, u64::MAX, u64::MAX].map(|share| phase.take_batch(share)), [1, 4, 1, 0]);
    }

    #[test]
    fn a_publisher_may_have_more_than_a_round_trip_of_batches_in_flight() {
        let pace = fixed_rate_pace(1, 5000.0, Duration::from_secs(1));
        assert!(Phase::new(&pace, 7, &RunState::new(1, 1), 1, Duration::from_secs(1)).in_flight_max > 5000);
    }

    proptest! {
        #[test]
        fn every_batch_that_is_due_before_the_end_is_overdue_until_it_is_sent(
            batch in 1_u32..5,
            rate in 1_u32..2000,
            tenths in 0_u64..30,
            publishers in 1_usize..8,
        ) {
            let pace = fixed_rate_pace(batch, rate.into(), Duration::from_millis(100 * tenths));
            let phase = Phase::new(&pace, 7, &RunState::new(1, 1), publishers, Duration::ZERO);
            for publisher in 0..publishers {
                let due = (0..).take_while(|sent| phase.next_due_time(publisher, *sent).unwrap() < phase.end).count() as u64;
                prop_assert_eq!(phase.overdue_event_count(publisher, 0), due * u64::from(batch));
                prop_assert_eq!(phase.overdue_event_count(publisher, due), 0);
            }
        }
    }
}
