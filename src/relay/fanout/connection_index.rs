//! Indexes the subscriptions of one WebSocket, so that no request, page or event has to visit all of them.
//!
//! Each key ends with the subscription's serial number, so subscriptions that are otherwise equal are in order of
//! creation.
//!
//! A WebSocket's replays run one at a time, and skip the events that its other subscriptions deliver. With the index, a
//! page is checked only against the subscriptions whose filters match its events. Those checks count against the
//! iteration's budget.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};
use std::sync::Arc;

use crate::relay::fanout::delivery_class::ClassId;
use crate::relay::fanout::subscription::{ReplayPriority, Subscription};
use crate::relay::mail::SubRef;

/// Sums over a connection's subscriptions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SubscriptionTotals {
    /// The bytes that they add to the connection's limit for exempt resumes (`consumers/memory_budget.rs`).
    pub(super) exempt_share_bytes: usize,
    /// The exempt bytes that are held until replays end.
    pub(super) exempt_replay_bytes: usize,
    /// The exempt bytes that are held after that.
    pub(super) exempt_kept_bytes: usize,
    pub(super) live_with_cursor: usize,
    pub(super) catching_up: usize,
}

impl SubscriptionTotals {
    /// Returns these totals with a subscription added.
    pub(super) fn with(self, subscription: &Subscription) -> Self {
        self.combine(subscription, usize::add)
    }

    fn combine(self, subscription: &Subscription, apply: impl Fn(usize, usize) -> usize) -> Self {
        let footprint = subscription.footprint();
        let exempt = Some(footprint.resume).filter(|resume| resume.is_exempt).unwrap_or_default();
        let is_live_with_cursor = subscription.is_live() && subscription.uses_cursors();

        Self {
            exempt_share_bytes: apply(self.exempt_share_bytes, footprint.exempt_share_bytes()),
            exempt_replay_bytes: apply(self.exempt_replay_bytes, exempt.bytes_freed_after_replay()),
            exempt_kept_bytes: apply(self.exempt_kept_bytes, exempt.kept),
            live_with_cursor: apply(self.live_with_cursor, usize::from(is_live_with_cursor)),
            catching_up: apply(self.catching_up, usize::from(subscription.is_catching_up())),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ConnectionIndex {
    by_id: BTreeMap<(Arc<str>, u64), SubRef>,
    by_class: BTreeMap<(ClassId, u64), SubRef>,
    replays: BTreeMap<(ReplayPriority, u64), SubRef>,
    totals: SubscriptionTotals,
}

impl ConnectionIndex {
    pub(super) fn insert(&mut self, sub: SubRef, subscription: &Subscription) {
        if let Some(id) = subscription.id() {
            self.by_id.insert((Arc::clone(id), subscription.serial()), sub);
        }
        self.by_class.insert((subscription.delivery_class_id(), subscription.serial()), sub);
        self.insert_progress(sub, subscription);
    }

    pub(super) fn remove(&mut self, subscription: &Subscription) {
        if let Some(id) = subscription.id() {
            self.by_id.remove(&(Arc::clone(id), subscription.serial()));
        }
        self.by_class.remove(&(subscription.delivery_class_id(), subscription.serial()));
        self.remove_progress(subscription);
    }

    /// Adds the entries that can change during a subscription's life.
    pub(super) fn insert_progress(&mut self, sub: SubRef, subscription: &Subscription) {
        if let Some(priority) = subscription.replay_priority() {
            self.replays.insert((priority, subscription.serial()), sub);
        }
        self.totals = self.totals.with(subscription);
    }

    /// Removes the entries that can change during a subscription's life.
    pub(super) fn remove_progress(&mut self, subscription: &Subscription) {
        if let Some(priority) = subscription.replay_priority() {
            self.replays.remove(&(priority, subscription.serial()));
        }
        self.totals = self.totals.combine(subscription, usize::sub);
    }

    pub(super) fn with_id(&self, id: &str) -> impl Iterator<Item = SubRef> {
        let id: Arc<str> = id.into();
        self.by_id.range((Arc::clone(&id), 0)..=(id, u64::MAX)).map(|(_, sub)| *sub)
    }

    pub(super) fn in_class(&self, class: ClassId) -> impl Iterator<Item = SubRef> {
        self.by_class.range((class, 0)..=(class, u64::MAX)).map(|(_, sub)| *sub)
    }

    /// Returns each class once.
    pub(super) fn classes(&self) -> impl Iterator<Item = ClassId> {
        let first = self.by_class.keys().next().map(|(class, _)| *class);
        let next = |class: &ClassId| self.by_class.range((*class, u64::MAX)..).next().map(|((next, _), _)| *next);
        std::iter::successors(first, next)
    }

    pub(super) fn current_replay(&self) -> Option<SubRef> {
        self.replays.values().next().copied()
    }

    pub(super) fn totals(&self) -> SubscriptionTotals {
        self.totals
    }
}
