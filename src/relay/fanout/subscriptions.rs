//! The tables of this core's consumers and subscriptions.
//!
//! Invariants:
//! - A subscription is in its consumer's list from [`Subscriptions::insert`] until it or the consumer is removed.
//! - If `named` has an entry for a connection, the entry indexes all of its subscriptions by id.
//! - A connection's replays run one at a time, in the order of their `ReplayPriority` and then of their subscriptions.

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::slab::Slab;
use crate::engine::service::ConnId;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::transport_binding::Binding;

use crate::relay::fanout::consumer::Consumer;
use crate::relay::fanout::subscription::Subscription;
use crate::relay::mail::SubRef;

/// A connection with more subscriptions than this gets an index by id instead of a linear search.
const LINEAR_SEARCH_SUBSCRIPTIONS_MAX: usize = 8;

#[derive(Debug, Default)]
pub struct Subscriptions {
    consumers: ConnMap<Consumer>,
    slab: Slab<SubRef, Subscription>,
    named: HashMap<ConnId, HashMap<Arc<str>, Vec<SubRef>>>,
}

impl Subscriptions {
    pub fn add_consumer(&mut self, conn: ConnId, binding: Binding) {
        self.consumers.insert(conn, Consumer::new(conn, binding));
    }

    /// Removes a consumer. The caller must then remove its subscriptions.
    pub fn remove_consumer(&mut self, conn: ConnId) -> Option<Consumer> {
        self.named.remove(&conn);
        self.consumers.remove(conn)
    }

    #[must_use]
    pub fn consumer(&self, conn: ConnId) -> Option<&Consumer> {
        self.consumers.get(conn)
    }

    pub fn consumer_mut(&mut self, conn: ConnId) -> Option<&mut Consumer> {
        self.consumers.get_mut(conn)
    }

    pub fn consumers(&self) -> impl Iterator<Item = (ConnId, &Consumer)> {
        self.consumers.iter()
    }

    #[must_use]
    pub fn get(&self, sub: SubRef) -> Option<&Subscription> {
        self.slab.get(sub)
    }

    pub fn get_mut(&mut self, sub: SubRef) -> Option<&mut Subscription> {
        self.slab.get_mut(sub)
    }

    pub fn insert(&mut self, subscription: Subscription) -> SubRef {
        let conn = subscription.conn();
        let weight = subscription.footprint();
        let sub = self.slab.insert(subscription);
        let Some(consumer) = self.consumers.get_mut(conn) else { return sub };
        consumer.add_subscription(sub, weight.whole);
        let unindexed = match consumer.subscriptions() {
            _ if self.named.contains_key(&conn) => std::slice::from_ref(&sub),
            all if all.len() > LINEAR_SEARCH_SUBSCRIPTIONS_MAX => all,
            _ => &[],
        };
        for &sub in unindexed {
            if let Some(id) = self.slab.get(sub).and_then(Subscription::id) {
                self.named.entry(conn).or_default().entry(Arc::clone(id)).or_default().push(sub);
            }
        }
        sub
    }

    /// Removes a subscription, also from its consumer if that still exists.
    pub fn remove(&mut self, sub: SubRef) -> Option<Subscription> {
        let subscription = self.slab.remove(sub)?;
        let conn = subscription.conn();
        if let Some(consumer) = self.consumers.get_mut(conn) {
            consumer.remove_subscription(sub, subscription.footprint().whole);
            if let (Some(named), Some(id)) = (self.named.get_mut(&conn), subscription.id())
                && let Some(subs) = named.get_mut(id)
            {
                subs.retain(|other| *other != sub);
                if subs.is_empty() {
                    named.remove(id);
                }
            }
        }
        Some(subscription)
    }

    /// Returns the connection's subscriptions with that id. A client may use one id several times.
    #[must_use]
    pub fn find_by_id(&self, conn: ConnId, id: &str) -> Vec<SubRef> {
        if let Some(named) = self.named.get(&conn) {
            return named.get(id).cloned().unwrap_or_default();
        }
        let is_named =
            |sub: &SubRef| self.get(*sub).is_some_and(|known| known.id().is_some_and(|known| **known == *id));
        self.for_connection(conn).iter().copied().filter(is_named).collect()
    }

    #[must_use]
    pub fn for_connection(&self, conn: ConnId) -> &[SubRef] {
        self.consumers.get(conn).map(Consumer::subscriptions).unwrap_or_default()
    }

    /// Returns whether a subscription can receive its class's shared frames without a check per event.
    #[must_use]
    pub fn can_receive_shared_class_frames(&self, subscription: &Subscription) -> bool {
        subscription.is_live()
            && subscription.pending_gap_checks() == 0
            && self
                .consumers
                .get(subscription.conn())
                .is_some_and(|consumer| consumer.subscriptions().len() == 1 && !consumer.has_unreported_drops())
    }

    /// Returns the connection's subscription whose replay is running or is next. Only that one may request pages.
    #[must_use]
    pub fn current_replay(&self, conn: ConnId) -> Option<SubRef> {
        let unfinished =
            self.for_connection(conn).iter().filter_map(|sub| Some((self.get(*sub)?.replay_priority()?, *sub)));
        unfinished.min_by_key(|(turn, _)| *turn).map(|(_, sub)| sub)
    }

    /// Handles an empty write queue. Returns whether the connection has a replay, which may have been waiting for it.
    pub fn on_write_queue_drained(&mut self, conn: ConnId) -> bool {
        let replay = self.current_replay(conn).and_then(|sub| self.slab.get_mut(sub)?.replay_mut());
        replay.map(|replay| replay.paging.on_queue_drained()).is_some()
    }

    #[cfg(test)]
    pub(in crate::relay) fn iter(&self) -> impl Iterator<Item = (SubRef, &Subscription)> {
        self.slab.iter()
    }
}
