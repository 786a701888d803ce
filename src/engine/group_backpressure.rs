//! The backpressure state of one group, shared by all cores.
//!
//! Each core publishes the state of its own consumers (`connections/backpressure.rs`), and publishers read the combined
//! state.
//!
//! Invariant: only a core itself writes its bits, and only on a change, because all cores read the cache line.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::base::shared_token_bucket::SharedTokenBucket;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{Admits, CoreId};
use crate::limits::Limits;

#[derive(Debug)]
pub(super) struct GroupBackpressure {
    /// One bit per core that is behind with its writes, so that only light publishers may continue.
    behind: AtomicU64,
    /// One bit per core that is so far behind that all publishers must wait.
    far_behind: AtomicU64,
    /// One bit per core with a slow consumer.
    slows: AtomicU64,
    /// Limits the publishing rate while a consumer is slow.
    throttle: SharedTokenBucket,
    /// The total of the group's backlogs, except those of clients that may not slow publishers.
    backlog_bytes: AtomicUsize,
}

/// The backpressure from one core's consumers in one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CoreBackpressure {
    /// The level caused by bytes that the core has yet to write to writable sockets.
    pub(super) admits: Admits,
    /// A consumer is slow but still reading.
    pub(super) slow: bool,
}

impl GroupBackpressure {
    pub(super) fn new(limits: &Limits) -> Self {
        let throttle = SharedTokenBucket::new(limits.slowed_bytes_per_second() as u64, limits.stage_bytes());
        Self {
            behind: AtomicU64::new(0),
            far_behind: AtomicU64::new(0),
            slows: AtomicU64::new(0),
            throttle,
            backlog_bytes: AtomicUsize::new(0),
        }
    }

    /// Publishes a core's backpressure. Returns whether it has eased, in which case waiting cores must be woken.
    pub(super) fn set_backpressure(&self, core: CoreId, backpressure: CoreBackpressure) -> bool {
        let less = set_bit(&self.behind, core, backpressure.admits <= Admits::Little);
        let far_less = set_bit(&self.far_behind, core, backpressure.admits == Admits::Nothing);
        set_bit(&self.slows, core, backpressure.slow) || less || far_less
    }

    /// Returns the combined backpressure level. While a consumer is slow, the rate limit and the backlog limit apply
    /// too.
    pub(super) fn combined_level(&self, limits: &Limits, now: Now) -> Admits {
        let own = if self.far_behind.load(Ordering::Relaxed) != 0 {
            Admits::Nothing
        } else if self.behind.load(Ordering::Relaxed) != 0 {
            Admits::Little
        } else {
            Admits::Everything
        };
        if !self.has_slow_consumer() {
            return own;
        }
        self.throttle.refill(now);
        let rate_limit = if self.throttle.debt() > limits.overdraft_bytes() as u64 {
            Admits::Nothing
        } else if self.throttle.is_empty() {
            Admits::Little
        } else {
            Admits::Everything
        };
        own.min(rate_limit).min(self.level_from_backlogs(limits))
    }

    /// Returns the backpressure level that the group's backlogs cause while a consumer is slow.
    pub(super) fn level_from_backlogs(&self, limits: &Limits) -> Admits {
        Admits::for_queue_size(self.backlog_bytes.load(Ordering::Relaxed), limits.group_backlog_bytes_max())
    }

    /// Returns when the rate limit will ease, if it is restricting publishers now.
    pub(super) fn rate_limit_eases_at(&self, limits: &Limits) -> Option<Deadline> {
        let overdraft = limits.overdraft_bytes();
        let owed_max = if self.throttle.debt() > overdraft as u64 { overdraft as u64 } else { 0 };
        (self.has_slow_consumer() && self.throttle.is_empty()).then(|| self.throttle.time_when_debt_falls_to(owed_max))
    }

    fn has_slow_consumer(&self) -> bool {
        self.slows.load(Ordering::Relaxed) != 0
    }

    /// Charges accepted events to the rate limit, while it applies.
    pub(super) fn charge_rate_limit(&self, bytes: usize, now: Now) {
        if self.has_slow_consumer() {
            self.throttle.refill(now);
            self.throttle.take(bytes);
        }
    }

    pub(super) const fn backlog_bytes_counter(&self) -> &AtomicUsize {
        &self.backlog_bytes
    }
}

/// Returns whether the bit was cleared.
fn set_bit(mask: &AtomicU64, core: CoreId, on: bool) -> bool {
    let bit = 1 << core.0;
    if (mask.load(Ordering::Relaxed) & bit != 0) == on {
        return false;
    }
    if on {
        mask.fetch_or(bit, Ordering::Relaxed);
    } else {
        mask.fetch_and(!bit, Ordering::Relaxed);
    }
    !on
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn light_publishers_are_paused_later_than_heavy_ones() {
        let limits = Limits::default();
        let overdraft = limits.overdraft_bytes();
        let now = Now(1000);
        let pace = GroupBackpressure::new(&limits);
        let set = |core, admits, slow| pace.set_backpressure(CoreId(core), CoreBackpressure { admits, slow });
        assert_eq!(pace.combined_level(&limits, now), Admits::Everything);

        assert!(!set(1, Admits::Little, false));
        assert_eq!(pace.combined_level(&limits, now), Admits::Little);
        assert!(!set(0, Admits::Nothing, false));
        assert_eq!(pace.combined_level(&limits, now), Admits::Nothing, "the strictest core should decide");
        assert!(set(0, Admits::Everything, true) && set(1, Admits::Everything, false));
        assert_eq!(pace.combined_level(&limits, now), Admits::Everything);

        pace.charge_rate_limit(limits.stage_bytes(), now);
        assert_eq!(pace.combined_level(&limits, now), Admits::Little, "the allowance should be used up");
        pace.charge_rate_limit(overdraft + 1, now);
        assert_eq!(pace.combined_level(&limits, now), Admits::Nothing);

        let eases_at = pace.rate_limit_eases_at(&limits).unwrap();
        assert_eq!(
            pace.combined_level(&limits, Now(eases_at.0)),
            Admits::Little,
            "the allowance should recover with time"
        );
        let eases_at = pace.rate_limit_eases_at(&limits).unwrap();
        assert_eq!(pace.combined_level(&limits, Now(eases_at.0 - 1)), Admits::Little);
        assert_eq!(pace.combined_level(&limits, Now(eases_at.0)), Admits::Everything);
        assert_eq!(pace.rate_limit_eases_at(&limits), None);

        pace.charge_rate_limit(limits.stage_bytes(), Now(eases_at.0));
        assert!(set(0, Admits::Everything, false), "waiting publishers should be woken");
        assert_eq!(
            pace.combined_level(&limits, now),
            Admits::Everything,
            "the rate limit should end when no core needs it"
        );
    }
}
