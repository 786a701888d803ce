//! Ends subscriptions, a limited amount per event loop iteration.
//!
//! Removing a subscription takes a step for each value of its filter, and one connection can have tens of thousands.
//! What exceeds an iteration's budget waits in a queue, where it still counts as a subscription and as memory in use.
//!
//! Invariants:
//! - A waiting subscription of a closed connection has no consumer and is no class member, so nothing reaches it or a
//!   later connection in the same slot.
//! - `unsubscribed` is sent after the last of its subscriptions is removed. Until then, the WebSocket is not read.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::engine::service::{ConnId, Flow, Outbox};
use crate::relay::fanout::Fanout;
use crate::relay::mail::{OwnerInput, RelayMail, RelayMailQueue, SubRef};
use crate::relay::viewer_counts::ViewerCounts;

/// The least that a subscription counts towards the budget, although it frees fewer bytes if it shares its class.
const SUBSCRIPTION_BYTES_MIN: usize = 2 << 10;
/// The capacity that an empty queue keeps.
const QUEUE_CAPACITY: usize = 64;

/// The remaining subscriptions of one `unsubscribe` request or closed connection.
#[derive(Debug)]
struct EndingGroup {
    subscriptions: std::vec::IntoIter<SubRef>,
    /// The WebSocket that waits for them, and its `unsubscribed` frame.
    reply: Option<(ConnId, Vec<u8>)>,
}

#[derive(Debug, Default)]
pub(super) struct EndingQueue {
    groups: VecDeque<EndingGroup>,
    /// The work of this iteration, in bytes of subscriptions removed.
    spent_bytes: usize,
}

impl Fanout {
    /// Ends a WebSocket's subscriptions, and then sends it `reply`. After [`Flow::Park`], that also resumes reading.
    pub(crate) fn unsubscribe(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut RelayMailQueue,
        conn: ConnId,
        subscriptions: Vec<SubRef>,
        reply: Vec<u8>,
    ) -> Flow {
        self.end_subscriptions(out, sent, subscriptions);

        if let Some(unfinished) = self.ending.groups.back_mut() {
            unfinished.reply = Some((conn, reply));
            return Flow::Park;
        }
        self.push_frame(out, conn, &reply);
        Flow::Continue
    }

    /// Stops all delivery to a connection, and ends its subscriptions.
    pub(crate) fn remove_consumer(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue, conn: ConnId) {
        // Remove the consumer first, so that removing its subscriptions does not carry over positions that can no
        // longer be reported.
        let Some(consumer) = self.consumers.subscriptions_mut().remove_consumer(conn) else { return };
        self.consumers.forget_paused_connection(conn);
        if let Some(positions) = consumer.position_log() {
            self.shared.update_reserved_bytes(&self.metrics, positions.charged_bytes(), 0);
        }
        if consumer.delivered_commands().is_some() {
            self.shared.update_reserved_bytes(&self.metrics, consumer.delivered_command_bytes(), 0);
        }

        // Only the first subscription can be a member, whose frames are queued without a look at its consumer.
        if let Some(&first) = consumer.subscriptions().first() {
            self.consumers.flush_and_remove_from_class(out, first);
            self.end_subscriptions(out, sent, consumer.subscriptions().to_vec());
        }
    }

    pub(crate) fn has_ending_subscriptions(&self) -> bool {
        !self.ending.groups.is_empty()
    }

    pub(crate) fn renew_ending_budget(&mut self) {
        self.ending.spent_bytes = 0;
    }

    /// Removes waiting subscriptions until this iteration's budget is spent.
    pub(crate) fn continue_ending(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue) {
        while let Some(group) = self.ending.groups.front_mut() {
            if group.subscriptions.len() > 0 && self.ending.spent_bytes >= self.shared.budgets.ended_bytes {
                return;
            }

            if let Some(sub) = group.subscriptions.next() {
                // Each named session's count of viewers is lowered, even if the subscription's class remains.
                let least =
                    self.consumers.filter_of(sub).map_or(0, ViewerCounts::footprint).max(SUBSCRIPTION_BYTES_MIN);
                self.ending.spent_bytes += self.remove_subscription(out, sent, sub).max(least);
            } else if let Some(EndingGroup { reply: Some((conn, reply)), .. }) = self.ending.groups.pop_front() {
                self.push_frame(out, conn, &reply);
                out.resume(conn);
            }
        }
        self.ending.groups.shrink_to(QUEUE_CAPACITY);
    }

    fn end_subscriptions(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue, subscriptions: Vec<SubRef>) {
        self.ending.groups.push_back(EndingGroup { subscriptions: subscriptions.into_iter(), reply: None });
        self.continue_ending(out, sent);
    }

    /// Removes a subscription, withdraws its filter from the owners if no other uses it, and starts the connection's
    /// next replay if one was waiting. Returns the bytes that it has freed.
    fn remove_subscription(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue, sub: SubRef) -> usize {
        let class_bytes = self.consumers.delivery_classes().bytes();
        let Some((subscription, interest)) = self.consumers.remove_subscription(out, sub) else { return 0 };
        let freed_class_bytes = class_bytes.saturating_sub(self.consumers.delivery_classes().bytes());

        if let Some(interest) = interest {
            for owner in subscription.watched_owners().iter() {
                sent.push_back((owner, RelayMail::Owner(OwnerInput::Withdraw { interest: Arc::clone(&interest) })));
            }
        }
        self.consumers.update_first_subscription_class_membership(out, subscription.conn());
        self.continue_replay(out, sent, subscription.conn());

        let footprint = subscription.footprint();
        footprint.own + footprint.resume.bytes() + freed_class_bytes
    }
}
