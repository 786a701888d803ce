//! Monotonic time as plain values, in milliseconds since the engine started.
//!
//! `engine/clock.rs` reads the clock, and other modules receive a [`Now`]. Changes of the wall clock have no effect.

use std::time::Duration;

/// The current monotonic time, in milliseconds since the engine started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Now(pub u64);

/// A point in time on the scale of [`Now`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(pub u64);

impl Now {
    /// Returns the deadline `after` from now, saturating on overflow.
    #[must_use]
    pub(crate) fn after(self, after: Duration) -> Deadline {
        Deadline(self.0.saturating_add(whole_ms(after)))
    }
}

/// Converts a duration to whole milliseconds, saturating on overflow.
#[must_use]
pub(crate) fn whole_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Deadline {
    /// Returns whether the deadline has been reached.
    #[must_use]
    pub(crate) fn is_due(self, now: Now) -> bool {
        self.0 <= now.0
    }

    /// Returns the earliest of the deadlines that are set. A core asks before every sleep, and `flatten().min()` can
    /// compile to more than a thousand instructions.
    #[must_use]
    pub(crate) fn earliest<const N: usize>(deadlines: [Option<Self>; N]) -> Option<Self> {
        deadlines.into_iter().fold(None, |earliest, next| match (earliest, next) {
            (Some(earliest), Some(next)) => Some(earliest.min(next)),
            _ => earliest.or(next),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_deadline_ignores_those_that_are_not_set() {
        let at = |ms| Some(Deadline(ms));

        assert_eq!(Deadline::earliest([None, at(7), None, at(0), at(3), None]), at(0));
        assert_eq!(Deadline::earliest([None, at(u64::MAX)]), at(u64::MAX));
        assert_eq!(Deadline::earliest([None, None]), None);
    }
}
