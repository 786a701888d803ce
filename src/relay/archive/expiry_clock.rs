//! The time of day by which stored events expire.
//!
//! Deletion cannot be undone, so a wall clock that jumps ahead counts only once the new time has lasted an hour.
//! Meanwhile the earlier time continues at the pace of the monotonic clock. A suspended machine and a long stop look
//! like such a jump.
//!
//! An event's age counts from its arrival, by the system clock. The hour lets an operator correct a wrong clock. The
//! log warns if the wait delays a removal.
//!
//! - A restart begins the wait again, unless the relay stored an event with the new time at least an hour before.
//! - Events that were stored while the clock was behind look older than they are, so they expire early.
//! - After the clock is set back, events that seem to be from the future age only while the relay runs, and later
//!   events expire after them.

use std::time::Duration;

/// How long a new time must last.
pub(crate) const CONFIRMATION_TIME: Duration = Duration::from_secs(3600);
/// A wall clock that gains more than this between two readings has jumped.
const DRIFT_MS_MAX: u64 = 5000;

/// The values of both clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockReading {
    pub(crate) wall_ms: u64,
    pub(crate) monotonic_ms: u64,
}

impl ClockReading {
    /// Returns what the wall clock would show at `later` if it had not jumped since this reading.
    fn wall_ms_at(self, later: Self) -> u64 {
        self.wall_ms.saturating_add(later.monotonic_ms - self.monotonic_ms)
    }
}

#[derive(Debug)]
pub(super) struct ExpiryClock {
    confirmation_ms: u64,
    previous: ClockReading,
    /// The time from which the clock jumped, for each jump within `confirmation_ms`.
    before_jumps: Vec<ClockReading>,
}

impl ExpiryClock {
    pub(super) const fn new(confirmed: ClockReading, confirmation_ms: u64) -> Self {
        Self { confirmation_ms, previous: confirmed, before_jumps: Vec::new() }
    }

    /// Records a reading, and returns its time of day without the unconfirmed jumps.
    pub(super) fn confirmed_ms(&mut self, now: ClockReading) -> u64 {
        let expected_ms = std::mem::replace(&mut self.previous, now).wall_ms_at(now);
        if now.wall_ms.saturating_sub(expected_ms) > DRIFT_MS_MAX {
            self.before_jumps.push(ClockReading { wall_ms: expected_ms, ..now });
        }

        self.before_jumps.retain(|before| now.monotonic_ms - before.monotonic_ms < self.confirmation_ms);
        self.before_jumps.iter().map(|before| before.wall_ms_at(now)).fold(now.wall_ms, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::whole_ms;

    const YEAR: u64 = 365 * 24 * 60;

    /// Checks rows of the monotonic time, the wall clock and the expected result, all in minutes.
    #[track_caller]
    fn assert_confirmed_times(rows: &[[u64; 3]]) {
        let mut clock = ExpiryClock::new(ClockReading { wall_ms: 0, monotonic_ms: 0 }, whole_ms(CONFIRMATION_TIME));

        for row in rows {
            let [monotonic_ms, wall_ms, expected_ms] = row.map(|minutes| minutes * 60_000);
            assert_eq!(clock.confirmed_ms(ClockReading { wall_ms, monotonic_ms }), expected_ms, "{row:?}");
        }
    }

    #[test]
    fn a_jump_counts_once_it_has_lasted_an_hour() {
        assert_confirmed_times(&[[1, YEAR + 1, 1], [60, YEAR + 60, 60], [61, YEAR + 61, YEAR + 61]]);
    }

    #[test]
    fn a_corrected_jump_does_not_shorten_the_wait_for_the_next() {
        assert_confirmed_times(&[[1, YEAR, 1], [2, 2, 2], [60, YEAR + 60, 60], [119, YEAR + 119, 119]]);
    }

    #[test]
    fn a_machine_that_is_never_awake_for_an_hour_still_advances() {
        assert_confirmed_times(&[[0, 1000, 0], [40, 2040, 40], [80, 3080, 1080], [120, 4120, 2120]]);
    }

    #[test]
    fn a_clock_that_is_set_back_counts_at_once() {
        assert_confirmed_times(&[[500, 500, 500], [501, 7, 7], [502, 8, 8]]);
    }
}
