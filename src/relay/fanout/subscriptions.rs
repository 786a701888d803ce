//! The tables of this core's consumers and subscriptions.
//!
//! Invariants:
//! - A subscription is in its consumer's list from [`Subscriptions::insert`] until it or the consumer is removed.
//! - If `indexes` has an entry for a connection, it describes all of its subscriptions as they are now. A change to a
//!   subscription's stage, replay priority or resume memory therefore goes through [`Subscriptions::update`].
//! - A connection's replays run one at a time, in the order of their `ReplayPriority` and then of their subscriptions.

use std::collections::{BTreeSet, HashMap};

use crate::base::slab::Slab;
use crate::engine::service::ConnId;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::transport_binding::Binding;

use crate::relay::fanout::connection_index::{ConnectionIndex, SubscriptionTotals};
use crate::relay::fanout::consumer::Consumer;
use crate::relay::fanout::delivery_class::ClassId;
use crate::relay::fanout::subscription::Subscription;
use crate::relay::mail::SubRef;

/// A connection with more subscriptions than this gets an index instead of a linear search. It is small in tests, so
/// that they cover both paths.
const LINEAR_SEARCH_SUBSCRIPTIONS_MAX: usize = if cfg!(test) { 2 } else { 8 };

#[cfg(test)]
thread_local! {
    /// This thread's calls of [`Subscriptions::get`], by which tests measure work.
    pub(in crate::relay) static LOOKUPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    consumers: ConnMap<Consumer>,
    slab: Slab<SubRef, Subscription>,
    indexes: HashMap<ConnId, ConnectionIndex>,
    next_serial: u64,
}

impl Subscriptions {
    pub(crate) fn add_consumer(&mut self, conn: ConnId, binding: Binding) {
        self.consumers.insert(conn, Consumer::new(conn, binding));
    }

    /// Removes a consumer. The caller must then remove its subscriptions.
    pub(crate) fn remove_consumer(&mut self, conn: ConnId) -> Option<Consumer> {
        self.indexes.remove(&conn);
        self.consumers.remove(conn)
    }

    #[must_use]
    pub(crate) fn consumer(&self, conn: ConnId) -> Option<&Consumer> {
        self.consumers.get(conn)
    }

    pub(crate) fn consumer_mut(&mut self, conn: ConnId) -> Option<&mut Consumer> {
        self.consumers.get_mut(conn)
    }

    pub(crate) fn consumers(&self) -> impl Iterator<Item = (ConnId, &Consumer)> {
        self.consumers.iter()
    }

    #[must_use]
    pub(crate) fn get(&self, sub: SubRef) -> Option<&Subscription> {
        #[cfg(test)]
        LOOKUPS.set(LOOKUPS.get() + 1);
        self.slab.get(sub)
    }

    /// Returns a subscription for a change that does not need [`Subscriptions::update`].
    pub(crate) fn get_mut(&mut self, sub: SubRef) -> Option<&mut Subscription> {
        self.slab.get_mut(sub)
    }

    /// Applies a change that may affect a subscription's stage, replay priority or resume memory.
    pub(super) fn update<T>(&mut self, sub: SubRef, change: impl FnOnce(&mut Subscription) -> T) -> Option<T> {
        let subscription = self.slab.get_mut(sub)?;
        let Some(index) = self.indexes.get_mut(&subscription.conn()) else { return Some(change(subscription)) };

        index.remove_progress(subscription);
        let result = change(subscription);
        index.insert_progress(sub, subscription);
        Some(result)
    }

    pub(crate) fn insert(&mut self, mut subscription: Subscription) -> SubRef {
        subscription.set_serial(self.next_serial);
        self.next_serial += 1;

        let conn = subscription.conn();
        let weight = subscription.footprint();
        let sub = self.slab.insert(subscription);
        let Some(consumer) = self.consumers.get_mut(conn) else { return sub };
        consumer.add_subscription(sub, weight.whole);
        let unindexed = match consumer.subscriptions() {
            _ if self.indexes.contains_key(&conn) => std::slice::from_ref(&sub),
            all if all.len() > LINEAR_SEARCH_SUBSCRIPTIONS_MAX => all,
            _ => &[],
        };
        for &sub in unindexed {
            if let Some(subscription) = self.slab.get(sub) {
                self.indexes.entry(conn).or_default().insert(sub, subscription);
            }
        }
        sub
    }

    /// Removes a subscription, also from its consumer if that still exists.
    pub(crate) fn remove(&mut self, sub: SubRef) -> Option<Subscription> {
        let (conn, serial) = self.get(sub).map(|subscription| (subscription.conn(), subscription.serial()))?;
        let serial_of = |other: &SubRef| self.get(*other).map(Subscription::serial);
        let position = self.for_connection(conn).binary_search_by_key(&Some(serial), serial_of);

        let subscription = self.slab.remove(sub)?;
        if let (Some(consumer), Ok(position)) = (self.consumers.get_mut(conn), position) {
            consumer.remove_subscription(position, subscription.footprint().whole);
        }
        if let Some(index) = self.indexes.get_mut(&conn) {
            index.remove(&subscription);
        }
        Some(subscription)
    }

    /// Returns the connection's subscriptions with that id. A client may use one id several times.
    #[must_use]
    pub(crate) fn find_by_id(&self, conn: ConnId, id: &str) -> Vec<SubRef> {
        if let Some(index) = self.indexes.get(&conn) {
            return index.with_id(id).collect();
        }
        let is_named =
            |sub: &SubRef| self.get(*sub).is_some_and(|known| known.id().is_some_and(|known| **known == *id));
        self.for_connection(conn).iter().copied().filter(is_named).collect()
    }

    /// Returns up to `count` of the connection's subscriptions in a class, oldest first.
    pub(super) fn oldest_in_class(&self, conn: ConnId, class: ClassId, count: usize) -> Vec<SubRef> {
        if let Some(index) = self.indexes.get(&conn) {
            return index.in_class(class).take(count).collect();
        }
        let is_in_class = |sub: &SubRef| self.get(*sub).is_some_and(|known| known.delivery_class_id() == class);
        self.for_connection(conn).iter().copied().filter(is_in_class).take(count).collect()
    }

    /// Returns up to `count` of the classes of the connection's subscriptions.
    pub(super) fn classes(&self, conn: ConnId, count: usize) -> Vec<ClassId> {
        if let Some(index) = self.indexes.get(&conn) {
            return index.classes().take(count).collect();
        }
        let all: BTreeSet<_> = self.scan(conn).map(Subscription::delivery_class_id).collect();
        all.into_iter().take(count).collect()
    }

    pub(super) fn totals(&self, conn: ConnId) -> SubscriptionTotals {
        match self.indexes.get(&conn) {
            Some(index) => index.totals(),
            None => self.scan(conn).fold(SubscriptionTotals::default(), SubscriptionTotals::with),
        }
    }

    fn scan(&self, conn: ConnId) -> impl Iterator<Item = &Subscription> {
        self.for_connection(conn).iter().filter_map(|sub| self.get(*sub))
    }

    #[must_use]
    pub(crate) fn for_connection(&self, conn: ConnId) -> &[SubRef] {
        self.consumers.get(conn).map(Consumer::subscriptions).unwrap_or_default()
    }

    /// Returns whether a subscription can receive its class's shared frames without a check per event.
    #[must_use]
    pub(crate) fn can_receive_shared_class_frames(&self, subscription: &Subscription) -> bool {
        subscription.is_live()
            && subscription.pending_gap_checks() == 0
            && self
                .consumers
                .get(subscription.conn())
                .is_some_and(|consumer| consumer.subscriptions().len() == 1 && !consumer.has_unreported_drops())
    }

    /// Returns the connection's subscription whose replay is running or is next. Only that one may request pages.
    #[must_use]
    pub(crate) fn current_replay(&self, conn: ConnId) -> Option<SubRef> {
        if let Some(index) = self.indexes.get(&conn) {
            return index.current_replay();
        }
        let unfinished =
            self.for_connection(conn).iter().filter_map(|sub| Some((self.get(*sub)?.replay_priority()?, *sub)));
        unfinished.min_by_key(|(priority, _)| *priority).map(|(_, sub)| sub)
    }

    /// Handles an empty write queue. Returns whether the connection has a replay, which may have been waiting for it.
    pub(crate) fn on_write_queue_drained(&mut self, conn: ConnId) -> bool {
        let replay = self.current_replay(conn).and_then(|sub| self.slab.get_mut(sub)?.replay_mut());
        replay.map(|replay| replay.paging.on_queue_drained()).is_some()
    }

    /// Asserts that each index equals one that is built from the subscriptions as they are now.
    #[cfg(test)]
    pub(super) fn check_indexes(&self) {
        for (conn, index) in &self.indexes {
            let mut rebuilt = ConnectionIndex::default();
            for &sub in self.consumer(*conn).unwrap().subscriptions() {
                rebuilt.insert(sub, self.get(sub).unwrap());
            }
            assert_eq!(*index, rebuilt);
        }
    }

    #[cfg(test)]
    pub(in crate::relay) fn iter(&self) -> impl Iterator<Item = (SubRef, &Subscription)> {
        self.slab.iter()
    }
}
