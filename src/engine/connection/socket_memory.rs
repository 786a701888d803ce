//! What a core knows about the kernel memory of one socket's output. `connections/socket_budget.rs` limits the total.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::base::time::Now;

#[derive(Debug, Clone, Copy, Default)]
pub(in crate::engine) struct SocketMemory {
    /// The last measurement, plus the bytes written since.
    bytes: u32,
    /// The low bits of the time of the first measurement that found no output delivered. `None` after one that did.
    stalled_since: Option<NonZeroU32>,
}

impl SocketMemory {
    pub(in crate::engine) const fn bytes(self) -> usize {
        self.bytes as usize
    }

    /// Adds bytes that the socket has accepted. Returns by how much [`Self::bytes`] grew.
    #[inline]
    pub(in crate::engine) fn add_sent_bytes(&mut self, sent: usize) -> usize {
        let before = self.bytes;
        self.bytes = before.saturating_add(sent as u32);
        (self.bytes - before) as usize
    }

    /// Replaces the estimate with a measurement.
    pub(in crate::engine) fn set_measured_bytes(&mut self, bytes: u32, now: Now) {
        let has_delivered = bytes < self.bytes;
        self.bytes = bytes;
        self.stalled_since = if has_delivered { None } else { self.stalled_since.or(NonZeroU32::new(now.0 as u32)) };
    }

    /// Returns whether the last measurement found that the peer had received something.
    pub(in crate::engine) const fn had_progress_at_last_measurement(self) -> bool {
        self.stalled_since.is_none()
    }

    /// Returns whether the measurements of the last `time` have found no output delivered.
    pub(in crate::engine) fn is_stalled_for(self, time: Duration, now: Now) -> bool {
        let elapsed = |since: NonZeroU32| Duration::from_millis((now.0 as u32).wrapping_sub(since.get()).into());
        self.stalled_since.is_some_and(|since| elapsed(since) >= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_stalled_only_while_measurements_find_nothing_delivered() {
        let second = Duration::from_secs(1);
        for start in [5_000, u64::from(u32::MAX) - 500] {
            let mut socket = SocketMemory::default();
            socket.add_sent_bytes(20_000);
            assert!(!socket.is_stalled_for(second, Now(start)), "the time before the first measurement does not count");
            socket.set_measured_bytes(21_000, Now(start));
            socket.add_sent_bytes(1_000);
            socket.set_measured_bytes(22_000, Now(start + 999));
            assert!(!socket.is_stalled_for(second, Now(start + 999)));
            assert!(socket.is_stalled_for(second, Now(start + 1_000)));
            socket.add_sent_bytes(5_000);
            socket.set_measured_bytes(26_000, Now(start + 1_000));
            assert!(!socket.is_stalled_for(second, Now(start + 9_000)));
        }
    }
}
