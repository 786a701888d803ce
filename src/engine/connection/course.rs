//! The progress of closing a connection, and the reason for it.
//!
//! Invariants:
//! - The [`Phase`] only moves forward.
//! - The first reason is kept. It may be set while the connection is still open, as when a WebSocket waits for the
//!   peer's close frame.

use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::service::Ending;
use crate::limits::DISCARD_BYTES_MAX;

#[derive(Debug)]
pub(in crate::engine) struct Course {
    phase: Phase,
    ending: Option<Ending>,
}

/// The steps of closing a connection, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Phase {
    Open,
    /// The remaining queue is being written. Input is discarded.
    Finishing(Linger),
    /// Our sending side is shut down. Input is discarded until EOF, so that no TCP reset destroys our last bytes.
    Lingering(Linger),
    /// There is no more I/O. The core is about to drop the connection.
    Over,
}

/// The limits of a lingering close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct Linger {
    /// The timeout, counted from the last write progress.
    patience_ms: u32,
    /// Write progress does not extend the timeout.
    strict: bool,
    /// The input bytes that may still be discarded.
    discard_bytes: u32,
}

impl Course {
    pub(in crate::engine) const fn new() -> Self {
        Self { phase: Phase::Open, ending: None }
    }

    pub(in crate::engine) const fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the reason for closing, once there is one.
    pub(in crate::engine) const fn ending(&self) -> Option<Ending> {
        self.ending
    }

    #[inline]
    pub(in crate::engine) const fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    /// Records the reason for closing. Returns false if there already is one.
    pub(in crate::engine) const fn decide(&mut self, ending: Ending) -> bool {
        let is_first = self.ending.is_none();
        if is_first {
            self.ending = Some(ending);
        }
        is_first
    }

    /// Enters [`Phase::Finishing`]. Returns false if the connection was not open.
    pub(in crate::engine) const fn finish(&mut self, linger: Linger) -> bool {
        let was_open = self.is_open();
        if was_open {
            self.phase = Phase::Finishing(linger);
        }
        was_open
    }

    /// Handles an emptied write queue. Returns whether the connection entered [`Phase::Lingering`].
    pub(in crate::engine) const fn on_written(&mut self) -> bool {
        let Phase::Finishing(linger) = self.phase else { return false };
        self.phase = Phase::Lingering(linger);
        true
    }

    /// Enters [`Phase::Over`]. Returns false if the connection was already in that phase.
    pub(in crate::engine) const fn end(&mut self) -> bool {
        let was_over = matches!(self.phase, Phase::Over);
        self.phase = Phase::Over;
        !was_over
    }

    pub(in crate::engine) const fn linger_mut(&mut self) -> Option<&mut Linger> {
        match &mut self.phase {
            Phase::Finishing(linger) | Phase::Lingering(linger) => Some(linger),
            Phase::Open | Phase::Over => None,
        }
    }
}

impl Linger {
    /// Creates limits with a timeout that write progress extends. Up to [`DISCARD_BYTES_MAX`] of input are discarded.
    pub(in crate::engine) fn new(patience: Duration) -> Self {
        Self { patience_ms: milliseconds(patience), strict: false, discard_bytes: DISCARD_BYTES_MAX as u32 }
    }

    /// Creates limits with a timeout that write progress does not extend.
    pub(in crate::engine) fn strict(patience: Duration) -> Self {
        Self { strict: true, ..Self::new(patience) }
    }

    pub(in crate::engine) fn shorten(&mut self, patience: Duration) {
        self.patience_ms = self.patience_ms.min(milliseconds(patience));
    }

    pub(in crate::engine) fn deadline(self, progress_at: Now) -> Deadline {
        progress_at.after(Duration::from_millis(u64::from(self.patience_ms)))
    }

    pub(in crate::engine) const fn is_extensible(self) -> bool {
        !self.strict
    }

    /// Counts discarded input. Returns whether it is within the limit.
    pub(in crate::engine) fn discard(&mut self, bytes: usize) -> bool {
        let left = u32::try_from(bytes).ok().and_then(|bytes| self.discard_bytes.checked_sub(bytes));
        self.discard_bytes = left.unwrap_or(0);
        left.is_some()
    }
}

fn milliseconds(patience: Duration) -> u32 {
    u32::try_from(patience.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_only_moves_on_and_keeps_its_first_reason() {
        let linger = Linger::new(Duration::from_secs(1));
        let mut course = Course::new();
        assert!(!course.on_written(), "nothing written is the last");
        assert!(course.decide(Ending::Timeout) && course.is_open());
        assert!(course.finish(linger) && !course.finish(Linger::strict(Duration::ZERO)));
        assert!(course.on_written() && !course.on_written());
        assert_eq!(course.phase(), Phase::Lingering(linger));
        assert!(!course.decide(Ending::Peer));
        assert!(course.end() && !course.end() && !course.finish(linger));
        assert_eq!((course.phase(), course.ending()), (Phase::Over, Some(Ending::Timeout)));
    }

    #[test]
    fn a_lingering_close_ends_by_bytes_and_by_time() {
        let mut linger = Linger::new(Duration::from_secs(5));
        assert_eq!(linger.deadline(Now(1000)), Deadline(6000));
        linger.shorten(Duration::from_secs(1));
        assert_eq!(linger.deadline(Now(1000)), Deadline(2000));
        linger.shorten(Duration::from_secs(3));
        assert_eq!(linger.deadline(Now(1000)), Deadline(2000));
        assert!(linger.discard(DISCARD_BYTES_MAX));
        assert!(!linger.discard(1));
    }
}
