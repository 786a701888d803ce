//! Decides whether a subscription is a member of its delivery class or an individual, and moves it between the two.

use crate::engine::service::{ConnId, Outbox};
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::ClassMembership;
use crate::relay::fanout::positions::SentOffsets;
use crate::relay::mail::SubRef;

impl Consumers {
    /// Updates the membership of a connection's first subscription. Only the first can be a member, since a member is
    /// alone on its connection.
    pub(crate) fn update_first_subscription_class_membership(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        if let Some(sub) = self.subscriptions.for_connection(conn).first().copied() {
            self.update_class_membership(out, sub);
        }
    }

    /// Makes a registered subscription a member of its class if it can be one, and an individual otherwise.
    pub(crate) fn update_class_membership(&mut self, out: &mut dyn Outbox, sub: SubRef) {
        let Some(subscription) = self.subscriptions.get(sub) else { return };
        if !subscription.is_registered() {
            return;
        }
        let member = self.subscriptions.can_receive_shared_class_frames(subscription);
        let conn = subscription.conn();
        let class = subscription.delivery_class_id();
        match (subscription.class_membership(), member) {
            (ClassMembership::Member { .. }, true) | (ClassMembership::Individual(_), false) => return,
            // Wait until its individually queued frames are sent, so that they do not mix with the class's stream in
            // its position log.
            (ClassMembership::Individual(_), true)
                if out.queued_bytes(conn) > 0
                    && self.subscriptions.consumer(conn).is_some_and(|consumer| consumer.position_log().is_some()) =>
            {
                out.notify_drained(conn);
                return;
            }
            _ => self.flush_and_remove_from_class(out, sub),
        }
        self.flush_delivery_class(out, class);
        self.add_to_delivery_class(sub, member);
    }

    pub(super) fn add_to_delivery_class(&mut self, sub: SubRef, member: bool) {
        let Some(subscription) = self.subscriptions.get_mut(sub) else { return };
        let conn = subscription.conn();
        subscription.replace_class_membership(self.classes.add_subscription_to_class(
            subscription.delivery_class_id(),
            conn,
            sub,
            member,
        ));
        if !member && let Some(consumer) = self.subscriptions.consumer_mut(conn) {
            consumer.ensure_position_log(self.shared.limits.closing_sessions_max);
        }
    }

    /// Pushes the class's pending frames, then removes a subscription from the class's lists.
    pub(in crate::relay::fanout) fn flush_and_remove_from_class(&mut self, out: &mut dyn Outbox, sub: SubRef) {
        let Some(subscription) = self.subscriptions.get(sub) else { return };
        if subscription.class_membership() != ClassMembership::Unlisted {
            self.flush_delivery_class(out, subscription.delivery_class_id());
        }
        // The push may have changed this subscription's membership.
        self.remove_from_class_at_offset(out, sub, u64::MAX);
    }

    /// Removes a subscription from its class's lists. A member copies its positions from the class's log, up to the
    /// stream offset `before`.
    pub(super) fn remove_from_class_at_offset(&mut self, out: &mut dyn Outbox, sub: SubRef, before: u64) {
        let Some(subscription) = self.subscriptions.get_mut(sub) else { return };
        let conn = subscription.conn();
        let class = subscription.delivery_class_id();
        let membership = subscription.replace_class_membership(ClassMembership::Unlisted);
        if let ClassMembership::Member { joined, .. } = membership
            && let Some(log) = self.classes.class(class).and_then(|class| class.position_log())
            && let Some(consumer) = self.subscriptions.consumer_mut(conn)
            && let Some(positions) = consumer.ensure_position_log(self.shared.limits.closing_sessions_max)
        {
            positions.copy_from_class_log(sub, log, joined, before, SentOffsets::for_connection(out, conn));
        }
        if let Some((moved, at)) = self.classes.remove_subscription_from_class(class, membership)
            && let Some(moved) = self.subscriptions.get_mut(moved)
        {
            moved.set_index_within_class(at);
        }
    }
}
