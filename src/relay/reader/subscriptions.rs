//! The consuming connections of this core and their subscriptions, as tables: who has which, by reference and by name,
//! and which of a connection's replays is under way.
//!
//! Invariants: a subscription stands in the list of its consumer from [`Subscriptions::insert`] until
//! [`Subscriptions::remove`] or the end of the consumer; `named` has a consumer's subscriptions by the client's name
//! once there are too many to search, and then all of them; replays of one connection run one after the other, in the
//! order in which the subscriptions were made.

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::slab::Slab;
use crate::engine::service::ConnId;
use crate::protocol::binding::Binding;
use crate::protocol::by_conn::ByConn;

use crate::relay::mail::SubRef;
use crate::relay::reader::consumer::Consumer;
use crate::relay::reader::subscription::Subscription;

/// Subscriptions of one connection that are searched for a name; more of them are kept by name.
const SUBSCRIPTIONS_SEARCHED: usize = 8;

/// Peers and their subscriptions.
#[derive(Debug, Default)]
pub struct Subscriptions {
    consumers: ByConn<Consumer>,
    slab: Slab<SubRef, Subscription>,
    named: HashMap<ConnId, HashMap<Arc<str>, Vec<SubRef>>>,
}

impl Subscriptions {
    /// Enters a consuming connection.
    pub fn add_consumer(&mut self, conn: ConnId, binding: Binding) {
        self.consumers.insert(conn, Consumer::new(conn, binding));
    }

    /// Takes a connection out; its subscriptions are still to be removed.
    pub fn remove_consumer(&mut self, conn: ConnId) -> Option<Consumer> {
        self.named.remove(&conn);
        self.consumers.remove(conn)
    }

    /// The consumer of a connection, if it consumes.
    #[must_use]
    pub fn consumer(&self, conn: ConnId) -> Option<&Consumer> {
        self.consumers.get(conn)
    }

    /// The consumer of a connection, to be changed.
    pub fn consumer_mut(&mut self, conn: ConnId) -> Option<&mut Consumer> {
        self.consumers.get_mut(conn)
    }

    /// Every consuming connection.
    pub fn consumers(&self) -> impl Iterator<Item = (ConnId, &Consumer)> {
        self.consumers.iter()
    }

    /// A subscription.
    #[must_use]
    pub fn get(&self, sub: SubRef) -> Option<&Subscription> {
        self.slab.get(sub)
    }

    /// A subscription, to be changed.
    pub fn get_mut(&mut self, sub: SubRef) -> Option<&mut Subscription> {
        self.slab.get_mut(sub)
    }

    /// Takes a subscription of a consumer in.
    pub fn insert(&mut self, subscription: Subscription) -> SubRef {
        let (conn, weight) = (subscription.conn(), subscription.weight());
        let sub = self.slab.insert(subscription);
        let Some(consumer) = self.consumers.get_mut(conn) else { return sub };
        consumer.enter(sub, weight.whole);
        let unindexed = match consumer.subs() {
            _ if self.named.contains_key(&conn) => std::slice::from_ref(&sub),
            all if all.len() > SUBSCRIPTIONS_SEARCHED => all,
            _ => &[],
        };
        for &sub in unindexed {
            if let Some(id) = self.slab.get(sub).and_then(Subscription::id) {
                self.named.entry(conn).or_default().entry(Arc::clone(id)).or_default().push(sub);
            }
        }
        sub
    }

    /// Takes a subscription out, of its consumer too if that is still there.
    pub fn remove(&mut self, sub: SubRef) -> Option<Subscription> {
        let subscription = self.slab.remove(sub)?;
        let conn = subscription.conn();
        if let Some(consumer) = self.consumers.get_mut(conn) {
            consumer.leave(sub, subscription.weight().whole);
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
    pub fn by_id(&self, conn: ConnId, id: &str) -> Vec<SubRef> {
        if let Some(named) = self.named.get(&conn) {
            return named.get(id).cloned().unwrap_or_default();
        }
        let is_named =
            |sub: &SubRef| self.get(*sub).is_some_and(|known| known.id().is_some_and(|known| **known == *id));
        self.of(conn).iter().copied().filter(is_named).collect()
    }

    /// The subscriptions of a connection, in the order they were made.
    #[must_use]
    pub fn of(&self, conn: ConnId) -> &[SubRef] {
        self.consumers.get(conn).map(Consumer::subs).unwrap_or_default()
    }

    /// Whether a subscription can take its class's runs blindly.
    #[must_use]
    pub fn can_be_member(&self, subscription: &Subscription) -> bool {
        subscription.is_live()
            && subscription.judgements() == 0
            && self
                .consumers
                .get(subscription.conn())
                .is_some_and(|consumer| consumer.subs().len() == 1 && !consumer.owes_announcement())
    }

    /// The oldest of a connection's subscriptions that has not replayed to the end: the one that may read on.
    #[must_use]
    pub fn replaying(&self, conn: ConnId) -> Option<SubRef> {
        self.of(conn).iter().copied().find(|sub| self.get(*sub).is_some_and(Subscription::has_replay))
    }

    /// The queue of a consumer has run empty. Returns the replay that waited for it.
    pub fn on_drained(&mut self, conn: ConnId) -> Option<SubRef> {
        let (consumers, slab) = (&self.consumers, &mut self.slab);
        consumers.get(conn)?.subs().iter().copied().find(|sub| {
            let subscription = slab.get_mut(*sub);
            subscription.and_then(Subscription::replay_mut).is_some_and(|replay| replay.paging.drained())
        })
    }

    #[cfg(test)]
    pub(in crate::relay) fn iter(&self) -> impl Iterator<Item = (SubRef, &Subscription)> {
        self.slab.iter()
    }
}
