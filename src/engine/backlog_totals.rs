//! Counts the backlogs of all cores, and decides which kind of client is disconnected when they are too large.
//!
//! | Condition | The costliest backlog is chosen among |
//! |---|---|
//! | Anonymous clients hold over half of the limit | anonymous clients |
//! | The total is over the limit, and anonymous clients hold anything | anonymous clients |
//! | The total is over the limit, and limited clients hold over a quarter of it | limited clients |
//! | The total is over the limit otherwise | all clients |
//!
//! Backpressure keeps a group's trusted consumers near three quarters of the limit, which the third rule leaves to them.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::engine::mailbox::wakeup::adjust_total_and_check_eased;
use crate::engine::service::ClientPolicy;

#[derive(Debug)]
pub(super) struct BacklogTotals {
    limit: usize,
    all: AtomicUsize,
    limited: AtomicUsize,
    anonymous: AtomicUsize,
}

/// An exceeded limit on backlogs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BacklogExcess {
    AnonymousShare,
    /// The total is over the limit. A client with this policy must be disconnected, or any client if there is none.
    Total(Option<ClientPolicy>),
}

impl BacklogExcess {
    /// Returns the policy of the client that must be disconnected, or `None` if it may have any.
    pub(super) const fn policy_to_disconnect(self) -> Option<ClientPolicy> {
        match self {
            Self::AnonymousShare => Some(ClientPolicy::Anonymous),
            Self::Total(policy) => policy,
        }
    }
}

impl BacklogTotals {
    pub(super) const fn new(limit: usize) -> Self {
        Self { limit, all: AtomicUsize::new(0), limited: AtomicUsize::new(0), anonymous: AtomicUsize::new(0) }
    }

    /// Changes one connection's part of the totals from `before` to `now` bytes.
    pub(super) fn update(&self, policy: ClientPolicy, before: usize, now: usize) {
        let of_policy = match policy {
            ClientPolicy::Trusted => None,
            ClientPolicy::Limited => Some(&self.limited),
            ClientPolicy::Anonymous => Some(&self.anonymous),
        };
        for total in of_policy.into_iter().chain([&self.all]) {
            adjust_total_and_check_eased(total, before, now, |_| ());
        }
    }

    /// Returns the limit that the backlogs exceed, if any.
    #[inline]
    pub(super) fn excess(&self) -> Option<BacklogExcess> {
        let anonymous = self.anonymous.load(Ordering::Relaxed);
        if anonymous > self.limit / 2 {
            Some(BacklogExcess::AnonymousShare)
        } else if self.all.load(Ordering::Relaxed) <= self.limit {
            None
        } else if anonymous > 0 {
            Some(BacklogExcess::Total(Some(ClientPolicy::Anonymous)))
        } else {
            let holds_quarter = self.limited.load(Ordering::Relaxed) > self.limit / 4;
            Some(BacklogExcess::Total(holds_quarter.then_some(ClientPolicy::Limited)))
        }
    }

    /// Returns whether a backlog with `policy` may grow. It may not while a limit that applies to it is exceeded
    /// by an eighth.
    pub(super) fn may_grow(&self, policy: ClientPolicy) -> bool {
        let is_near =
            |total: &AtomicUsize, limit: usize| total.load(Ordering::Relaxed) <= limit.saturating_add(limit / 8);
        is_near(&self.all, self.limit)
            && (policy != ClientPolicy::Anonymous || is_near(&self.anonymous, self.limit / 2))
    }

    /// Returns the part of the limit that no backlog uses.
    pub(super) fn unused_bytes(&self) -> usize {
        self.limit.saturating_sub(self.all.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::BacklogExcess::{AnonymousShare, Total};
    use super::ClientPolicy::{Anonymous, Limited, Trusted};
    use super::*;

    fn totals(trusted: usize, limited: usize, anonymous: usize) -> BacklogTotals {
        let totals = BacklogTotals::new(160);
        for (policy, bytes) in [(Trusted, trusted), (Limited, limited), (Anonymous, anonymous)] {
            totals.update(policy, 0, bytes + 7);
            totals.update(policy, bytes + 7, bytes);
        }
        totals
    }

    #[test]
    fn viewers_are_disconnected_before_trusted_clients() {
        assert_eq!(totals(40, 40, 80).excess(), None);
        assert_eq!(totals(0, 160, 0).excess(), None);
        assert_eq!(totals(0, 0, 81).excess(), Some(AnonymousShare));
        assert_eq!(totals(100, 60, 1).excess(), Some(Total(Some(Anonymous))));
        assert_eq!(totals(120, 41, 0).excess(), Some(Total(Some(Limited))));
        assert_eq!(totals(121, 40, 0).excess(), Some(Total(None)));
    }

    #[test]
    fn anonymous_backlogs_stop_growing_before_the_others() {
        let may_grow = |totals: BacklogTotals| [Trusted, Limited, Anonymous].map(|policy| totals.may_grow(policy));
        assert_eq!(may_grow(totals(90, 0, 90)), [true; 3]);
        assert_eq!(may_grow(totals(0, 0, 91)), [true, true, false]);
        assert_eq!(may_grow(totals(181, 0, 0)), [false; 3]);
    }
}
