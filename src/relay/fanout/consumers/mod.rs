//! Holds this core's subscriptions and their delivery classes (`delivery_class.rs`).
//!
//! This file adds and removes subscriptions. `membership.rs` places them in their classes, `write_queues.rs` delivers to
//! them, and `closing.rs` ends their connections.
//!
//! Invariants:
//! - An open connection's subscription whose delivery has started is listed in its class. It is a member only if
//!   [`Subscriptions::can_receive_shared_class_frames`] held at the last check.
//! - The memory of subscriptions, classes and position logs is charged ([`Shared::update_reserved_bytes`]) until they
//!   are removed.

mod catch_up;
mod closing;
mod cursors;
mod gap_notices;
mod membership;
mod memory_budget;
mod session_names;
mod spec;
mod withheld_events;
mod write_queues;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::engine::service::{ConnId, Outbox};
use crate::ops::metrics::CoreMetrics;
use crate::protocol::core_ownership::{CoreMask, PerCoreNumbers};
use crate::protocol::transport_binding::Binding;
use crate::relay::cursor::{CursorScope, LiveCursor};
use crate::relay::fanout::delivery_class::{ClassId, ClassKey, DeliveryClasses};
use crate::relay::fanout::subscription::{CoveredEvents, Replay, ReplayedEvents, Subscription, SubscriptionFootprint};
use crate::relay::fanout::subscriptions::Subscriptions;
use crate::relay::filter::Filter;
use crate::relay::mail::SubRef;
use crate::relay::shared::Shared;

pub(crate) use closing::{REASON_SHUTDOWN, random_retry_ms};
use session_names::SessionNames;
pub(crate) use spec::SubscriptionSpec;
use withheld_events::WithheldEvents;

#[derive(Debug)]
pub(crate) struct Consumers {
    shared: Arc<Shared>,
    metrics: Arc<CoreMetrics>,
    subscriptions: Subscriptions,
    classes: DeliveryClasses,
    names: SessionNames,
    /// Disconnected consumers whose claims have yet to be ended.
    disconnected: Vec<ConnId>,
    /// The cursor of all live subscriptions.
    cursor: LiveCursor,
    cursor_subscriptions: usize,
    /// WebSocket classes that need a cursor frame in this iteration, possibly repeated.
    owed_cursors: Vec<ClassId>,
    /// The connections of those classes' individual subscriptions. Empty between uses.
    owed_connections: Vec<ConnId>,
    /// The reused buffer for a live cursor's message.
    cursor_frame: Vec<u8>,
    /// WebSockets that are not read until their replays have ended.
    paused: BTreeSet<ConnId>,
    withheld: WithheldEvents,
    is_draining: bool,
}

impl Consumers {
    #[must_use]
    pub(crate) fn new(shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        let subscriptions = Subscriptions::default();
        let classes = DeliveryClasses::default();
        let names = SessionNames::default();
        let cursor = LiveCursor::new(shared.owners.cores());
        let disconnected = Vec::new();
        let owed_cursors = Vec::new();
        Self {
            shared,
            metrics,
            subscriptions,
            classes,
            names,
            disconnected,
            cursor,
            cursor_subscriptions: 0,
            owed_cursors,
            owed_connections: Vec::new(),
            cursor_frame: Vec::new(),
            paused: BTreeSet::new(),
            withheld: WithheldEvents::default(),
            is_draining: false,
        }
    }

    pub(crate) fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
    }

    #[must_use]
    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    /// Returns the subscriptions mutably. Class membership changes only in [`Consumers::update_class_membership`], when
    /// a member falls behind, or when a subscription is removed.
    pub(crate) fn subscriptions_mut(&mut self) -> &mut Subscriptions {
        &mut self.subscriptions
    }

    #[must_use]
    pub(crate) fn delivery_classes(&self) -> &DeliveryClasses {
        &self.classes
    }

    /// Returns a subscription's filter, including its grants.
    pub(super) fn filter_of(&self, sub: SubRef) -> Option<&Filter> {
        Some(&self.classes.class(self.subscriptions.get(sub)?.delivery_class_id())?.key().filter)
    }

    pub(crate) fn pop_disconnected_consumer(&mut self) -> Option<ConnId> {
        self.disconnected.pop()
    }

    /// Adds a subscription that waits for the owners in `confirming`. Also returns its filter if that is new on this
    /// core, so that the `watched` owners must be sent it.
    pub(crate) fn add_subscription(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        spec: SubscriptionSpec,
        replay: Option<Box<Replay>>,
        watched: CoreMask,
        confirming: CoreMask,
    ) -> Option<(SubRef, Option<Arc<Filter>>)> {
        let binding = self.subscriptions.consumer(conn)?.transport_binding();
        let cores = self.shared.owners.cores();
        let weight = self.subscription_footprint(conn, &spec);

        let cursors = spec.uses_cursors().then(|| CursorScope::for_owners(watched, cores));
        if cursors.is_some() {
            self.subscriptions.consumer_mut(conn)?.enable_cursors();
            self.cursor_subscriptions += 1;
        }

        // A position log grows after its subscription was admitted, which would take anonymous clients over their share.
        let consumer = self.subscriptions.consumer_mut(conn)?;
        if spec.is_anonymous {
            consumer.disable_position_log();
        }
        let logs_positions = consumer.logs_positions();

        let SubscriptionSpec { filter, ceiling, from, id, ignores_last_event_id, warnings, names_its_keys, .. } = spec;
        let key = ClassKey { filter: Arc::new(filter), ceiling, binding, cursors, logs_positions, names_its_keys };
        let before = self.classes.bytes();
        let (class, interest) = self.classes.join(key, self.shared.limits.closing_sessions_max, cores);
        self.shared.update_reserved_bytes(&self.metrics, before, self.classes.bytes());

        let covered = (binding == Binding::WebSocket).then(|| {
            let since = PerCoreNumbers::new(watched, 0);
            Box::new(CoveredEvents { since, past: ReplayedEvents::from_start(from, replay.as_deref()) })
        });
        let mut subscription = Subscription::new(conn, class, id, weight, (watched, confirming), replay, covered);
        subscription.set_uses_cursors(cursors.is_some());
        subscription.set_warnings(warnings);
        if ignores_last_event_id {
            subscription.ignore_last_event_id();
        }

        let sub = self.subscriptions.insert(subscription);
        self.shared.update_reserved_bytes(&self.metrics, 0, weight.own);
        self.charge_resume_memory(weight.resume.is_exempt, 0, weight.resume.bytes());
        self.update_first_subscription_class_membership(out, conn);
        Some((sub, interest))
    }

    /// Records that a subscription's client has been sent its confirmation. Returns the subscription.
    pub(super) fn mark_subscription_confirmed(&mut self, sub: SubRef) -> Option<&Subscription> {
        let subscription = self.subscriptions.get_mut(sub)?;
        subscription.record_live_start_arrivals(&self.cursor);
        Some(subscription)
    }

    /// Removes a subscription. Returns it, and its filter if no class uses that any more.
    pub(crate) fn remove_subscription(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
    ) -> Option<(Subscription, Option<Arc<Filter>>)> {
        self.flush_and_remove_from_class(out, sub);
        self.cursor_subscriptions -= usize::from(self.uses_cursors(sub));
        let subscription = self.subscriptions.remove(sub)?;
        self.withheld.remove_subscription(subscription.conn(), sub);
        let SubscriptionFootprint { own, resume, .. } = subscription.footprint();
        self.shared.update_reserved_bytes(&self.metrics, own, 0);
        self.charge_resume_memory(resume.is_exempt, resume.bytes(), 0);
        self.shared.update_replay_bytes(&self.metrics, subscription.extra_replay_memory_bytes(), 0);
        if subscription.is_registered() {
            self.shared.counts.streams.fetch_sub(usize::from(subscription.id().is_none()), Ordering::Relaxed);
            self.shared.counts.subscribers.fetch_sub(1, Ordering::Relaxed);
            self.metrics.subscriptions.lower(1);
            if let Some(class) = self.classes.class(subscription.delivery_class_id()) {
                self.shared.counts.viewers.remove_subscription(&class.key().filter);
            }
        }
        self.shared.counts.gap_checks.fetch_sub(subscription.pending_gap_checks(), Ordering::Relaxed);
        let before = self.classes.bytes();
        let interest = self.classes.leave(subscription.delivery_class_id());
        self.shared.update_reserved_bytes(&self.metrics, before, self.classes.bytes());
        Some((subscription, interest))
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_invariants(&self) {
        use crate::relay::fanout::delivery_class::ClassMembership;

        for (sub, subscription) in self.subscriptions.iter() {
            let Some(consumer) = self.subscriptions.consumer(subscription.conn()) else {
                let is_member = matches!(subscription.class_membership(), ClassMembership::Member { .. });
                assert!(!is_member, "a closed connection is a class member");
                continue;
            };
            assert!(consumer.subscriptions().contains(&sub));
            let class = self.classes.class(subscription.delivery_class_id()).unwrap();
            match subscription.class_membership() {
                ClassMembership::Unlisted => assert!(!subscription.is_registered()),
                ClassMembership::Individual(at) => assert_eq!(class.individual_subscriptions()[at as usize], sub),
                ClassMembership::Member { at, .. } => {
                    assert_eq!(class.members()[at as usize].key, sub);
                    let can_be = self.subscriptions.can_receive_shared_class_frames(subscription);
                    assert!(consumer.has_ended() || can_be, "a class member needs per-event delivery");
                }
            }
        }
        self.subscriptions.check_indexes();
        self.classes.assert_all_flushed();
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_empty(&self) {
        assert_eq!((self.subscriptions.consumers().count(), self.subscriptions.iter().count()), (0, 0));
        self.classes.check_empty();
    }
}
