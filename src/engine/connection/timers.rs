//! A connection's two timers: the engine's timeout and the service's alarm.
//!
//! Invariant: the timer wheel has an entry for the connection at `armed`, unless that is [`NEVER`]. It may also have
//! stale entries. Entries are never removed, because most deadlines are postponed before they expire.

use std::time::Duration;

use crate::base::time::{Deadline, Now};

pub(in crate::engine) const NEVER: Deadline = Deadline(u64::MAX);

#[derive(Debug)]
pub(in crate::engine) struct Timers {
    /// The engine's timeout.
    deadline: Deadline,
    /// The service's timer.
    alarm: Deadline,
    armed: Deadline,
}

/// A fixed per-connection jitter for heartbeats and pings, so that connections that opened or were active together do
/// not all send at once.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::engine) struct Jitter(u16);

impl Jitter {
    /// Returns the stagger of the connection in `slot`. Fibonacci hashing puts neighbouring slots far apart.
    pub(in crate::engine) const fn for_slot(slot: u32) -> Self {
        Self((slot.wrapping_mul(2_654_435_769) >> 16) as u16)
    }

    /// Shortens `interval` by less than half.
    pub(in crate::engine) fn shorten_interval(self, interval: Duration) -> Duration {
        interval - interval / (1 << 17) * u32::from(self.0)
    }
}

/// Which timers have expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct ExpiredTimers {
    pub(in crate::engine) deadline: bool,
    pub(in crate::engine) alarm: bool,
}

impl Timers {
    pub(in crate::engine) const fn new() -> Self {
        Self { deadline: NEVER, alarm: NEVER, armed: NEVER }
    }

    pub(in crate::engine) const fn deadline(&self) -> Deadline {
        self.deadline
    }

    /// Must be followed by [`Self::arm_wheel_entry_if_earlier`].
    pub(in crate::engine) const fn set_deadline(&mut self, deadline: Deadline) {
        self.deadline = deadline;
    }

    /// Must be followed by [`Self::arm_wheel_entry_if_earlier`], unless `alarm` is [`NEVER`].
    pub(in crate::engine) const fn set_service_alarm(&mut self, alarm: Deadline) {
        self.alarm = alarm;
    }

    /// Returns the time for a new wheel entry, or `None` if the existing entry is early enough.
    pub(in crate::engine) fn arm_wheel_entry_if_earlier(&mut self) -> Option<Deadline> {
        let next = self.deadline.min(self.alarm);
        let is_earlier = next < self.armed;
        if is_earlier {
            self.armed = next;
        }
        is_earlier.then_some(next)
    }

    /// Records that the connection has no wheel entry, as on a new core. Must be followed by [`Self::arm_wheel_entry_if_earlier`].
    pub(in crate::engine) const fn clear_wheel_entry(&mut self) {
        self.armed = NEVER;
    }

    /// Handles an expired wheel entry. Returns false if it is stale.
    pub(in crate::engine) fn on_wheel_entry_expired(&mut self, now: Now) -> bool {
        let is_due = self.armed.is_due(now);
        if is_due {
            self.armed = NEVER;
        }
        is_due
    }

    /// Clears and returns the expired timers. Must be followed by [`Self::arm_wheel_entry_if_earlier`].
    pub(in crate::engine) fn take_expired(&mut self, now: Now) -> ExpiredTimers {
        let take = |at: &mut Deadline| {
            let is_due = at.is_due(now);
            if is_due {
                *at = NEVER;
            }
            is_due
        };
        ExpiredTimers { deadline: take(&mut self.deadline), alarm: take(&mut self.alarm) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_deadline_adds_a_wheel_entry() {
        let mut timers = Timers::new();
        assert_eq!(timers.arm_wheel_entry_if_earlier(), None);
        timers.set_deadline(Deadline(20));
        assert_eq!(timers.arm_wheel_entry_if_earlier(), Some(Deadline(20)));
        timers.set_deadline(Deadline(50));
        timers.set_service_alarm(Deadline(30));
        assert_eq!(timers.arm_wheel_entry_if_earlier(), None, "the timer that is set for 20 fires first");
        assert!(
            !timers.on_wheel_entry_expired(Now(19))
                && timers.on_wheel_entry_expired(Now(20))
                && !timers.on_wheel_entry_expired(Now(20))
        );
        assert_eq!(timers.take_expired(Now(20)), ExpiredTimers { deadline: false, alarm: false });
        assert_eq!(timers.arm_wheel_entry_if_earlier(), Some(Deadline(30)));
        assert_eq!(timers.take_expired(Now(50)), ExpiredTimers { deadline: true, alarm: true });
        assert_eq!(timers.deadline(), NEVER);
    }
}
