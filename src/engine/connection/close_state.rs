//! The progress of closing a connection, and the reason for it.
//!
//! Invariants:
//! - The [`ClosePhase`] only moves forward.
//! - The first reason is kept. It may be set while the connection is still open, as when a WebSocket waits for the
//!   peer's close frame.

use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::service::Ending;
use crate::limits::DISCARD_BYTES_MAX;

#[derive(Debug)]
pub(in crate::engine) struct CloseState {
    phase: ClosePhase,
    ending: Option<Ending>,
}

/// The steps of closing a connection, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum ClosePhase {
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
    timeout_ms: u32,
    /// Write progress does not extend the timeout.
    strict: bool,
    /// The queued data is a requested result, so its reader gets as long as it would for any other response.
    is_response: bool,
    /// The input bytes that may still be discarded.
    discard_bytes: u32,
}

impl CloseState {
    pub(in crate::engine) const fn new() -> Self {
        Self { phase: ClosePhase::Open, ending: None }
    }

    pub(in crate::engine) const fn phase(&self) -> ClosePhase {
        self.phase
    }

    /// Returns the reason for closing, once there is one.
    pub(in crate::engine) const fn reason(&self) -> Option<Ending> {
        self.ending
    }

    #[inline]
    pub(in crate::engine) const fn is_open(&self) -> bool {
        matches!(self.phase, ClosePhase::Open)
    }

    /// Records the reason for closing. Returns false if there already is one.
    pub(in crate::engine) const fn set_reason(&mut self, ending: Ending) -> bool {
        let is_first = self.ending.is_none();
        if is_first {
            self.ending = Some(ending);
        }
        is_first
    }

    /// Enters [`ClosePhase::Finishing`]. Returns false if the connection was not open.
    pub(in crate::engine) const fn enter_finishing_phase(&mut self, linger: Linger) -> bool {
        let was_open = self.is_open();
        if was_open {
            self.phase = ClosePhase::Finishing(linger);
        }
        was_open
    }

    /// Handles an emptied write queue. Returns whether the connection entered [`ClosePhase::Lingering`].
    pub(in crate::engine) const fn on_queue_emptied(&mut self) -> bool {
        let ClosePhase::Finishing(linger) = self.phase else { return false };
        self.phase = ClosePhase::Lingering(linger);
        true
    }

    /// Enters [`ClosePhase::Over`]. Returns false if the connection was already in that phase.
    pub(in crate::engine) const fn mark_ended(&mut self) -> bool {
        let was_over = matches!(self.phase, ClosePhase::Over);
        self.phase = ClosePhase::Over;
        !was_over
    }

    pub(in crate::engine) const fn linger_mut(&mut self) -> Option<&mut Linger> {
        match &mut self.phase {
            ClosePhase::Finishing(linger) | ClosePhase::Lingering(linger) => Some(linger),
            ClosePhase::Open | ClosePhase::Over => None,
        }
    }
}

impl Linger {
    /// Creates limits with a timeout that write progress extends. Up to [`DISCARD_BYTES_MAX`] of input are discarded.
    pub(in crate::engine) fn new(timeout: Duration) -> Self {
        Self {
            timeout_ms: timeout_millis(timeout),
            strict: false,
            is_response: false,
            discard_bytes: DISCARD_BYTES_MAX as u32,
        }
    }

    /// Creates limits with a timeout that write progress does not extend.
    pub(in crate::engine) fn with_fixed_timeout(timeout: Duration) -> Self {
        Self { strict: true, ..Self::new(timeout) }
    }

    /// Creates limits like [`Linger::new`], whose timeout starts only when the whole response has been written.
    pub(in crate::engine) fn with_timeout_after_response(timeout: Duration) -> Self {
        Self { is_response: true, ..Self::new(timeout) }
    }

    pub(in crate::engine) const fn timeout_starts_after_response(self) -> bool {
        self.is_response
    }

    pub(in crate::engine) fn shorten_timeout(&mut self, timeout: Duration) {
        self.timeout_ms = self.timeout_ms.min(timeout_millis(timeout));
    }

    pub(in crate::engine) fn deadline(self, progress_at: Now) -> Deadline {
        progress_at.after(Duration::from_millis(u64::from(self.timeout_ms)))
    }

    pub(in crate::engine) const fn is_timeout_extensible(self) -> bool {
        !self.strict
    }

    /// Counts discarded input. Returns whether it is within the limit.
    pub(in crate::engine) fn count_discarded_input(&mut self, bytes: usize) -> bool {
        let left = u32::try_from(bytes).ok().and_then(|bytes| self.discard_bytes.checked_sub(bytes));
        self.discard_bytes = left.unwrap_or(0);
        left.is_some()
    }
}

fn timeout_millis(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_phase_only_advances_and_keeps_the_first_reason() {
        let linger = Linger::new(Duration::from_secs(1));
        let mut close_state = CloseState::new();
        assert!(!close_state.on_queue_emptied(), "a write must not finish a connection that is not closing");
        assert!(close_state.set_reason(Ending::Timeout) && close_state.is_open());
        assert!(
            close_state.enter_finishing_phase(linger)
                && !close_state.enter_finishing_phase(Linger::with_fixed_timeout(Duration::ZERO))
        );
        assert!(close_state.on_queue_emptied() && !close_state.on_queue_emptied());
        assert_eq!(close_state.phase(), ClosePhase::Lingering(linger));
        assert!(!close_state.set_reason(Ending::Peer));
        assert!(close_state.mark_ended() && !close_state.mark_ended() && !close_state.enter_finishing_phase(linger));
        assert_eq!((close_state.phase(), close_state.reason()), (ClosePhase::Over, Some(Ending::Timeout)));
    }

    #[test]
    fn lingering_close_ends_at_its_byte_limit_or_timeout() {
        let mut linger = Linger::new(Duration::from_secs(5));
        assert_eq!(linger.deadline(Now(1000)), Deadline(6000));
        linger.shorten_timeout(Duration::from_secs(1));
        assert_eq!(linger.deadline(Now(1000)), Deadline(2000));
        linger.shorten_timeout(Duration::from_secs(3));
        assert_eq!(linger.deadline(Now(1000)), Deadline(2000));
        assert!(linger.count_discarded_input(DISCARD_BYTES_MAX));
        assert!(!linger.count_discarded_input(1));
    }
}
