//! The clock: time since the process began, which deadlines are measured by, and the time of day, which people are
//! told.
//!
//! Each core has a copy and reads it at both ends of a turn; everybody else is handed [`Now`]. All copies count from
//! the same moment. No deadline depends on the time of day, which may jump.

use std::time::{Duration, Instant, SystemTime};

use tracing::info;

use crate::base::time::{Now, whole_ms};
use crate::engine::service::CoreId;
use crate::limits::STANDSTILL_MIN;
use crate::wire::http1::Date;

/// See the module.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    started: Instant,
    exactly: Duration,
    now: Now,
    awake_since: Now,
    time_of_day: SystemTime,
    date: Date,
}

impl Clock {
    /// Time begins.
    pub(super) fn start() -> Self {
        let time_of_day = SystemTime::now();
        let date = Date::at(time_of_day);
        Self { started: Instant::now(), exactly: Duration::ZERO, now: Now(0), awake_since: Now(0), time_of_day, date }
    }

    /// When it was last read.
    #[inline]
    pub(super) const fn now(&self) -> Now {
        self.now
    }

    /// The same exactly, for what is measured and not judged by.
    pub(super) const fn exactly(&self) -> Duration {
        self.exactly
    }

    /// How long it is since then, exactly: another look at the clock.
    pub(super) fn since(&self, then: Duration) -> Duration {
        self.started.elapsed().saturating_sub(then)
    }

    /// When the core last began to run again after it had stood still.
    pub(super) const fn awake_since(&self) -> Now {
        self.awake_since
    }

    /// When this turn began, by the wall clock.
    pub(super) const fn time_of_day(&self) -> SystemTime {
        self.time_of_day
    }

    /// The same to the second, for responses.
    pub(super) const fn date(&self) -> Date {
        self.date
    }

    /// Reads the time for that core. Since the last reading it was to sleep for `asleep` at the most; none: until an
    /// event. Where far more time has gone by, it stood still: its process was stopped, or waited for memory to come
    /// back from disk. Returns the time exactly.
    pub(super) fn read(&mut self, core: CoreId, asleep: Option<Duration>) -> Duration {
        let before = self.now;
        let exactly = self.started.elapsed();
        self.exactly = exactly;
        self.now = Now(whole_ms(exactly));
        if asleep.is_some_and(|asleep| before.after(asleep.saturating_add(STANDSTILL_MIN)).is_due(self.now)) {
            info!(core = core.0, "this thread has not run for {} ms; was the process paused?", self.now.0 - before.0);
            self.awake_since = self.now;
        }
        exactly
    }

    /// Reads the time of day.
    pub(super) fn read_time_of_day(&mut self) {
        let time = SystemTime::now();
        if second(self.time_of_day) != second(time) {
            self.date = Date::at(time);
        }
        self.time_of_day = time;
    }
}

/// The second of the Unix epoch; 0 before it, which only a clock set wrong shows.
fn second(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
