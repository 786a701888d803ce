//! The budget of one flush, and how the flush lists share it (rules 1 and 3 of `flush/mod.rs`).
//!
//! Every list with waiting connections may use an equal share, plus what the others do not need. A quiet session is
//! therefore written in the next flush, however many responses or however large a crowd waits, and no list starves.

use super::FlushBudget;

/// Write calls per flush. A small write takes 4 to 10 µs, so this is one to three milliseconds without reading input.
/// A larger flush showed no steady gain in CPU time. The budget counts work rather than time, to avoid reading the
/// clock.
pub(super) const CALLS_MAX: usize = 256;

/// Bytes per flush: about as long as [`CALLS_MAX`], at the few gigabytes per second at which the kernel copies. It ends
/// the flush first if the writes average more than 32 KiB.
pub(super) const BYTES_MAX: usize = 8 << 20;

/// Once a connection has written this many bytes, it waits for the next flush. It is an eighth of [`BYTES_MAX`], so
/// that one large replay leaves most of a flush to the rest of its list.
pub(super) const CONNECTION_BYTES_MAX: usize = 1 << 20;

impl FlushBudget {
    pub(super) const fn has_calls_and_bytes_left(&self) -> bool {
        self.calls > 0 && self.bytes > 0
    }

    /// Lets `write` spend one list's share. `later` counts the waiting consumers of each audience after it.
    #[inline]
    pub(super) fn spend_one_share<R>(&mut self, later: &[usize], write: impl FnOnce(&mut Self) -> R) -> R {
        let rivals = later.iter().filter(|waiting| **waiting > 0).count();
        let reserve =
            if rivals == 0 { Self { calls: 0, bytes: 0 } } else { self.budget_for_later_audiences(later, rivals) };

        // `write` cannot see the reserve. The later lists get it back, with whatever `write` has left.
        self.calls -= reserve.calls;
        self.bytes -= reserve.bytes;
        let result = write(self);
        self.calls += reserve.calls;
        self.bytes += reserve.bytes;
        result
    }

    /// Returns the shares of the `later` audiences, of which `rivals` have waiting consumers.
    fn budget_for_later_audiences(&self, later: &[usize], rivals: usize) -> Self {
        let calls_each = self.calls / (rivals + 1);
        let bytes_each = self.bytes / (rivals + 1);

        // A consumer usually takes one call, so a short list needs less than its share. Its bytes are unknown.
        Self { calls: later.iter().map(|waiting| calls_each.min(*waiting)).sum(), bytes: bytes_each * rivals }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many consumers of each audience one flush writes, if each write has `bytes` bytes.
    fn writes_per_audience(waiting: [usize; 3], bytes: usize) -> [usize; 3] {
        let mut budget = FlushBudget { calls: CALLS_MAX, bytes: BYTES_MAX };
        let mut written = [0; 3];
        for index in 0..3 {
            budget.spend_one_share(&waiting[index + 1..], |budget| {
                while written[index] < waiting[index] && budget.has_calls_and_bytes_left() {
                    budget.calls -= 1;
                    budget.bytes = budget.bytes.saturating_sub(bytes);
                    written[index] += 1;
                }
            });
        }
        written
    }

    #[test]
    fn an_audience_gets_the_write_calls_that_the_others_do_not_need() {
        assert_eq!(writes_per_audience([10_000, 0, 0], 500), [256, 0, 0]);
        assert_eq!(writes_per_audience([0, 0, 10_000], 500), [0, 0, 256]);
        assert_eq!(writes_per_audience([1, 20, 10_000], 500), [1, 20, 235]);
        assert_eq!(writes_per_audience([10_000, 20, 1], 500), [235, 20, 1]);
    }

    #[test]
    fn busy_audiences_share_write_calls_and_bytes_equally() {
        assert_eq!(writes_per_audience([10_000, 0, 300], 500), [128, 0, 128]);
        assert_eq!(writes_per_audience([10_000; 3], 500), [86, 85, 85]);
        assert_eq!(writes_per_audience([10_000, 0, 300], 1 << 20), [4, 0, 4]);
        assert_eq!(writes_per_audience([10_000; 3], 2 * BYTES_MAX), [1, 1, 1]);
    }
}
