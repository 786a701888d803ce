//! The monotonic clock for deadlines, and the wall clock for timestamps.
//!
//! Each core has a copy, which it reads before and after polling. Other modules receive the time as [`Now`]. All copies
//! count from the same instant. No deadline depends on the wall clock, which can jump.

use std::time::{Duration, Instant, SystemTime};

use tracing::info;

use crate::base::time::{Now, whole_ms};
use crate::engine::service::CoreId;
use crate::limits::STANDSTILL_MIN;
use crate::wire::http1::Date;

/// A core's cached clock readings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    started: Instant,
    precise: Duration,
    now: Now,
    awake_since: Now,
    time_of_day: SystemTime,
    date: Date,
}

/// Lets a background thread read the clock that the cores use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EngineClock(Instant);

impl EngineClock {
    pub(crate) fn now(self) -> Now {
        Now(whole_ms(self.0.elapsed()))
    }
}

impl Clock {
    pub(super) fn start() -> Self {
        let time_of_day = SystemTime::now();
        let date = Date::at(time_of_day);
        Self { started: Instant::now(), precise: Duration::ZERO, now: Now(0), awake_since: Now(0), time_of_day, date }
    }

    pub(super) const fn engine_clock(&self) -> EngineClock {
        EngineClock(self.started)
    }

    /// Returns the last reading.
    #[inline]
    pub(super) const fn now(&self) -> Now {
        self.now
    }

    /// Returns the last reading at full resolution, for metrics.
    pub(super) const fn precise_now(&self) -> Duration {
        self.precise
    }

    /// Reads the system clock and returns the time elapsed since the reading `then`.
    pub(super) fn elapsed_since(&self, then: Duration) -> Duration {
        self.started.elapsed().saturating_sub(then)
    }

    /// Returns when the core last resumed after a stall, so that a pause does not disconnect healthy clients.
    pub(super) const fn last_stall_end(&self) -> Now {
        self.awake_since
    }

    /// Returns the wall-clock time at which this iteration began.
    pub(super) const fn time_of_day(&self) -> SystemTime {
        self.time_of_day
    }

    /// Returns the value of the HTTP `Date` header.
    pub(super) const fn http_date(&self) -> Date {
        self.date
    }

    /// Updates the reading and returns it at full resolution. `asleep` is the poll timeout since the last reading, if
    /// there was one. A much longer gap counts as a stall, such as a stopped or swapped-out process.
    pub(super) fn refresh(&mut self, core: CoreId, asleep: Option<Duration>) -> Duration {
        let before = self.now;
        let precise = self.started.elapsed();
        self.precise = precise;
        self.now = Now(whole_ms(precise));
        if asleep.is_some_and(|asleep| before.after(asleep.saturating_add(STANDSTILL_MIN)).is_due(self.now)) {
            info!(core = core.0, "this thread has not run for {} ms; was the process paused?", self.now.0 - before.0);
            self.awake_since = self.now;
        }
        precise
    }

    pub(super) fn refresh_time_of_day(&mut self) {
        let time = SystemTime::now();
        if unix_seconds(self.time_of_day) != unix_seconds(time) {
            self.date = Date::at(time);
        }
        self.time_of_day = time;
    }
}

/// Returns the Unix time in seconds, or 0 before 1970.
fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
