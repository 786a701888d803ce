//! Wakes the cores that wait for a count to fall below its limit, so that they need not poll.
//!
//! A core that finds a count at its limit calls [`Inbox::register_for_wakeup`] and then checks again. A core that lowers the count
//! then calls [`wake_waiting_cores`]. With a fence on both sides, at least one sees the other. A woken core must register again.

use std::sync::atomic::{AtomicUsize, Ordering, fence};

use crate::engine::mailbox::Inbox;
use crate::engine::service::{GROUPS, Group};

/// A condition that a core can wait for, as one bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct WakeCondition(u8);

impl WakeCondition {
    /// Capacity in the receive budget.
    pub(in crate::engine) const RECEIVING: Self = Self(1 << GROUPS);
    /// The end of a round; see `connections/publish_ordering/mod.rs`.
    pub(in crate::engine) const ROUND: Self = Self(2 << GROUPS);

    /// Returns the condition that the backpressure of `group` eases.
    pub(in crate::engine) fn backpressure_eased(group: Group) -> Self {
        Self(1 << group.index())
    }
}

impl Inbox {
    /// Registers the core for a wakeup. The core must then check the condition once more.
    pub(in crate::engine) fn register_for_wakeup(&self, awaited: WakeCondition) {
        if self.awaited.load(Ordering::Relaxed) & awaited.0 == 0 {
            self.awaited.fetch_or(awaited.0, Ordering::Relaxed);
        }
        fence(Ordering::SeqCst);
    }

    /// Returns whether an awaited condition has occurred.
    pub(in crate::engine) fn is_notified(&self) -> bool {
        self.notified.load(Ordering::Relaxed)
    }

    /// Clears the notification at the start of an iteration, which checks all conditions again.
    pub(in crate::engine) fn clear_notification(&self) {
        if self.is_notified() {
            self.notified.store(false, Ordering::Relaxed);
            fence(Ordering::SeqCst);
        }
    }
}

/// Wakes all cores that wait for `awaited`. The caller must first store the change.
pub(in crate::engine) fn wake_waiting_cores(inboxes: &[Inbox], awaited: WakeCondition) {
    fence(Ordering::SeqCst);
    for inbox in inboxes {
        let waits = |bits: u8| bits & awaited.0 != 0;
        // A core that clears the notification must then see its bit cleared, or `register_for_wakeup` would not set it again.
        // `Release` is not enough, because the core may overwrite this store without having read it.
        if waits(inbox.awaited.load(Ordering::Relaxed)) && waits(inbox.awaited.fetch_and(!awaited.0, Ordering::SeqCst))
        {
            inbox.notified.store(true, Ordering::SeqCst);
            inbox.wake_if_sleeping();
        }
    }
}

/// Changes a share of `total` from `before` to `now`. Returns whether the level that `allows` computes has risen, in
/// which case waiting cores must be woken.
pub(in crate::engine) fn adjust_total_and_check_eased<L: PartialOrd>(
    total: &AtomicUsize,
    before: usize,
    now: usize,
    allows: impl Fn(usize) -> L,
) -> bool {
    if now >= before {
        if now > before {
            total.fetch_add(now - before, Ordering::Relaxed);
        }
        return false;
    }
    let counted = total.fetch_sub(before - now, Ordering::Relaxed);
    allows(counted.saturating_sub(before - now)) > allows(counted)
}

#[cfg(test)]
mod tests {
    use mio::{Poll, Token, Waker};

    use super::*;
    use crate::engine::service::Admits;

    const BACKPRESSURE_EASED: WakeCondition = WakeCondition(1);

    #[test]
    fn only_waiting_cores_are_notified_and_only_once() {
        let inbox = || Inbox::new(Waker::new(Poll::new().unwrap().registry(), Token(0)).unwrap());
        let inboxes = [inbox(), inbox(), inbox()];
        inboxes[0].register_for_wakeup(BACKPRESSURE_EASED);
        inboxes[1].register_for_wakeup(WakeCondition::RECEIVING);
        let notified = || inboxes.each_ref().map(Inbox::is_notified);
        wake_waiting_cores(&inboxes, BACKPRESSURE_EASED);
        assert_eq!(notified(), [true, false, false]);
        inboxes[0].clear_notification();
        wake_waiting_cores(&inboxes, BACKPRESSURE_EASED);
        assert_eq!(notified(), [false; 3], "a core that was woken must ask again");
        wake_waiting_cores(&inboxes, WakeCondition::RECEIVING);
        assert_eq!(notified(), [false, true, false]);
    }

    #[test]
    fn adjusting_a_total_reports_eased_backpressure_only_when_it_falls_below_a_threshold() {
        let total = AtomicUsize::new(0);
        let recount =
            |before, now| adjust_total_and_check_eased(&total, before, now, |bytes| Admits::for_queue_size(bytes, 100));
        assert!(!recount(0, 120) && !recount(20, 10) && !recount(10, 10));
        assert!(recount(20, 0), "the total fell from 110 to below the limit");
        assert!(!recount(40, 0), "the admission level did not change");
        assert!(recount(10, 0));
        assert!(!recount(40, 0) && total.into_inner() == 0);
    }
}
