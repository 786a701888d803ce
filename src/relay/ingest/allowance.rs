//! Lets low-volume publishers continue during backpressure (protocol §9).
//!
//! Each connection has an *allowance*: a token bucket whose rate per second and burst are both [`ALLOWANCE_BYTES`], or
//! `Limits::stage_bytes` if that is lower. The bucket is charged only during backpressure. Under [`Admits::Little`],
//! input that the allowance covers continues, and other input waits.
//!
//! A connection that is not in the table has a full bucket, so full buckets are removed whenever the table has doubled.
//! One item is charged at most one full allowance.
//!
//! [`ALLOWANCE_BYTES`]: crate::limits::ALLOWANCE_BYTES

use std::collections::HashMap;

use crate::base::time::{Deadline, Now};
use crate::base::token_bucket::{TokenBucket, TokenRate};
use crate::engine::service::{Admits, ConnId};

/// The smallest table from which full buckets are removed.
const SWEEP_MIN: usize = 64;

#[derive(Debug)]
pub(crate) struct PublishAllowances {
    /// The rate in bytes per second, and the burst size.
    bytes: u32,
    buckets: HashMap<ConnId, TokenBucket>,
    /// The table size at which full buckets are next removed.
    sweep_at: usize,
    next_at: Option<Deadline>,
}

impl PublishAllowances {
    #[must_use]
    pub(crate) fn new(bytes: usize) -> Self {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).max(1);
        Self { bytes, buckets: HashMap::new(), sweep_at: SWEEP_MIN, next_at: None }
    }

    /// Clears the retry deadline. Publishers that are still blocked set it again in this iteration.
    pub(crate) fn begin_iteration(&mut self) {
        self.next_at = None;
    }

    /// Returns the earliest time at which a publisher blocked in this iteration has some allowance again.
    #[must_use]
    pub(crate) const fn retry_deadline(&self) -> Option<Deadline> {
        self.next_at
    }

    /// Returns whether a connection may send an item of `bytes` bytes now, and charges its allowance if needed.
    pub(crate) fn try_admit(&mut self, admits: Admits, conn: ConnId, bytes: usize, now: Now) -> bool {
        match admits {
            Admits::Everything => true,
            Admits::Nothing => false,
            Admits::Little => {
                let covered = bytes <= self.bytes as usize && self.has_allowance(conn, now);
                if covered {
                    self.charge(conn, bytes, now);
                }
                covered
            }
        }
    }

    /// Charges for an item that has already been accepted. Returns whether the connection may keep publishing.
    pub(crate) fn charge_for_accepted_item(&mut self, admits: Admits, conn: ConnId, bytes: usize, now: Now) -> bool {
        if admits != Admits::Everything {
            self.charge(conn, bytes, now);
        }
        self.may_publish(admits, conn, now)
    }

    /// Returns whether the connection may publish another item, of any size.
    pub(crate) fn may_publish(&mut self, admits: Admits, conn: ConnId, now: Now) -> bool {
        match admits {
            Admits::Everything => true,
            Admits::Little => self.has_allowance(conn, now),
            Admits::Nothing => false,
        }
    }

    /// Returns whether the connection has some allowance left. If not, updates the retry deadline.
    fn has_allowance(&mut self, conn: ConnId, now: Now) -> bool {
        let Some(bucket) = self.buckets.get(&conn) else { return true };
        let is_empty = bucket.is_empty(self.refill_rate(), now);
        if is_empty {
            let at = bucket.next_token_at(self.refill_rate());
            self.next_at = Some(self.next_at.map_or(at, |next| next.min(at)));
        }
        !is_empty
    }

    fn charge(&mut self, conn: ConnId, bytes: usize, now: Now) {
        let rate = self.refill_rate();
        if self.buckets.len() >= self.sweep_at {
            self.buckets.retain(|_, bucket| !bucket.is_full(rate, now));
            self.sweep_at = SWEEP_MIN.max(2 * self.buckets.len());
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.bytes);
        self.buckets.entry(conn).or_default().take(bytes, rate, now);
    }

    const fn refill_rate(&self) -> TokenRate {
        TokenRate { per_second: self.bytes, burst: self.bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 1000;
    const NOW: Now = Now(50_000);

    fn conn_id(slot: u32) -> ConnId {
        ConnId { slot, generation: 0 }
    }

    #[test]
    fn an_allowance_is_charged_only_during_backpressure() {
        let mut allowances = PublishAllowances::new(BYTES);
        for _ in 0..10 {
            assert!(allowances.try_admit(Admits::Everything, conn_id(1), BYTES, NOW));
            assert!(!allowances.try_admit(Admits::Nothing, conn_id(1), 1, NOW));
        }
        assert!(allowances.buckets.is_empty());

        assert!(
            !allowances.try_admit(Admits::Little, conn_id(1), BYTES + 1, NOW),
            "the request exceeds the full allowance"
        );
        assert!(allowances.try_admit(Admits::Little, conn_id(1), BYTES, NOW));
        assert!(!allowances.try_admit(Admits::Little, conn_id(1), 1, NOW));

        assert!(
            allowances.try_admit(Admits::Little, conn_id(2), 1, NOW),
            "each connection should have its own allowance"
        );
        assert!(
            allowances.try_admit(Admits::Little, conn_id(1), 1, Now(NOW.0 + 1)),
            "the allowance should recover with time"
        );
        assert_eq!(
            allowances.retry_deadline(),
            Some(Deadline(NOW.0 + 1)),
            "the time of recovery should be known in advance"
        );
    }

    #[test]
    fn an_oversized_item_empties_the_allowance_but_leaves_no_debt() {
        let mut allowances = PublishAllowances::new(BYTES);
        assert!(allowances.charge_for_accepted_item(Admits::Little, conn_id(1), 1, NOW));
        assert!(!allowances.charge_for_accepted_item(Admits::Little, conn_id(1), 100 * BYTES, NOW));
        assert!(!allowances.has_allowance(conn_id(1), NOW));
        assert!(allowances.has_allowance(conn_id(1), Now(NOW.0 + 2)));
        assert!(!allowances.charge_for_accepted_item(Admits::Nothing, conn_id(2), 1, NOW));
        assert!(allowances.charge_for_accepted_item(Admits::Everything, conn_id(2), 100 * BYTES, NOW));
    }

    #[test]
    fn refilled_token_buckets_are_removed_from_the_table() {
        let mut allowances = PublishAllowances::new(BYTES);
        for slot in 0..10_000 {
            let now = Now(NOW.0 + u64::from(slot));
            assert!(allowances.try_admit(Admits::Little, conn_id(slot), 100, now));
            assert!(allowances.buckets.len() <= 2 * SWEEP_MIN + 400, "{}", allowances.buckets.len());
        }
    }
}
