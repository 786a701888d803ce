//! Admits subscriptions under `AEP_SUBSCRIPTION_BYTES`, and charges the memory that their replays need.
//!
//! A consumer that was admitted must be able to come back after a restart, although it then also needs a replay. An
//! ordinary resume therefore does not count when a subscription is admitted. It is *exempt*, and limited per connection
//! instead. A WebSocket with more replays than that limit allows is not read until they have ended. Only a resume with
//! many positions must fit in the budget.
//!
//! Anonymous clients are admitted only while less than half of the budget is in use, by any client. The other half is
//! therefore always left to clients with tokens.

use crate::base::time::Now;
use crate::engine::service::{ConnId, Outbox};
use crate::relay::fanout::consumers::{Consumers, SubscriptionSpec};
use crate::relay::fanout::subscription::{Subscription, SubscriptionFootprint};
use crate::relay::mail::SubRef;
use crate::relay::shared::MemoryAdmission;

/// The exempt bytes of each connection. A cursor of 64 cores fits, or about twenty positions.
const EXEMPT_BYTES: usize = 12 << 10;

impl Consumers {
    /// Returns the memory that a new subscription of `conn` would use.
    pub(crate) fn subscription_footprint(&self, conn: ConnId, spec: &SubscriptionSpec) -> SubscriptionFootprint {
        let mut weight = spec.footprint(self.shared.owners.cores());
        let resume = &mut weight.resume;
        resume.is_exempt = (1..=EXEMPT_BYTES).contains(&resume.bytes()) && {
            let used = self.subscriptions.totals(conn);
            used.exempt_kept_bytes + resume.kept <= EXEMPT_BYTES + used.exempt_share_bytes
        };
        weight
    }

    /// Returns whether `AEP_SUBSCRIPTION_BYTES` has no capacity for a subscription, and logs a warning if so.
    pub(crate) fn exceeds_memory_budget(
        &self,
        spec: &SubscriptionSpec,
        weight: SubscriptionFootprint,
        now: Now,
    ) -> bool {
        let SubscriptionFootprint { whole, resume, .. } = weight;
        let more = if resume.is_exempt { whole - resume.kept } else { whole + resume.bytes_freed_after_replay() };
        let admission = MemoryAdmission {
            is_anonymous: spec.is_anonymous,
            may_use_headroom: resume.is_exempt && spec.from.is_resume(),
        };
        self.shared.should_reject_memory_reservation(admission, more, now)
    }

    /// Changes the charge for a subscription's resume from `before` to `after` bytes.
    pub(super) fn charge_resume_memory(&self, is_exempt: bool, before: usize, after: usize) {
        if is_exempt {
            self.shared.update_replay_bytes(&self.metrics, before, after);
        } else {
            self.shared.update_reserved_bytes(&self.metrics, before, after);
        }
    }

    /// Charges what a running replay has grown by, or releases what it no longer needs.
    pub(crate) fn update_replay_memory_charge(&mut self, sub: SubRef) {
        if let Some(subscription) = self.subscriptions.get_mut(sub) {
            let before = subscription.extra_replay_memory_bytes();
            self.shared.update_replay_bytes(&self.metrics, before, subscription.recount_extra_replay_memory());
        }
    }

    /// Makes a subscription live once every owner has been read, and releases the memory of its replay.
    pub(crate) fn end_replay(&mut self, out: &mut dyn Outbox, sub: SubRef) {
        let Some(subscription) = self.subscriptions.get(sub) else { return };
        self.shared.update_replay_bytes(&self.metrics, subscription.extra_replay_memory_bytes(), 0);
        let conn = subscription.conn();
        self.subscriptions.update(sub, Subscription::end_replay);
        self.release_resume_memory(sub);
        if self.paused.contains(&conn) && self.subscriptions.totals(conn).exempt_replay_bytes == 0 {
            self.paused.remove(&conn);
            out.resume(conn);
        }
    }

    /// Releases the part of a resume's memory that a subscription no longer needs.
    pub(super) fn release_resume_memory(&mut self, sub: SubRef) {
        let Some(released) = self.subscriptions.update(sub, Subscription::release_resume_memory) else { return };
        let is_exempt =
            self.subscriptions.get(sub).is_some_and(|subscription| subscription.footprint().resume.is_exempt);
        self.charge_resume_memory(is_exempt, released, 0);
    }

    /// Decides whether a WebSocket stays unread until its replays have ended. If so, it is resumed then.
    pub(crate) fn pause_if_replay_memory_high(&mut self, conn: ConnId) -> bool {
        let must_wait = !self.is_draining
            && self.shared.is_replay_memory_high()
            && self.subscriptions.totals(conn).exempt_replay_bytes > EXEMPT_BYTES;
        if must_wait {
            self.paused.insert(conn);
        }
        must_wait
    }

    pub(crate) fn forget_paused_connection(&mut self, conn: ConnId) {
        self.paused.remove(&conn);
    }

    /// Resumes all paused WebSockets for good, because a shutdown reads their remaining messages.
    pub(crate) fn on_drain(&mut self, out: &mut dyn Outbox) {
        self.is_draining = true;
        std::mem::take(&mut self.paused).into_iter().for_each(|conn| out.resume(conn));
    }
}
