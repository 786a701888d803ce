//! Keeps slow cursor subscriptions from losing events (protocol §9, §10).
//!
//! If a session event does not fit in the write queue, the subscription stops live delivery from that event's owner.
//! Once the queue has drained, a replay reads the owner's events from there on (`cursor_replay.rs`). The events wait in
//! the owner's buffers, so a subscription that is behind holds only its progress.
//!
//! While a subscription catches up:
//!
//! - An event that is published twice arrives once.
//! - A command reaches its agent at once, ahead of the missing events. To avoid repeating it, the relay remembers it
//!   until the agent has caught up. If those commands exceed `AEP_SUBSCRIPTION_BYTES` or the connection's share of it,
//!   the next gets `no-route` and the agent is disconnected.

use std::sync::Arc;

use crate::engine::service::{ConnId, Outbox, Run};
use crate::limits::QueueShare;
use crate::protocol::broadcast_group::GroupMember;
use crate::relay::event::{Event, Position};
use crate::relay::fanout::consumer::{Consumer, PushOutcome};
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::{ClassId, EventOrigin};
use crate::relay::fanout::subscription::Subscription;
use crate::relay::frames::EventArrival;
use crate::relay::mail::SubRef;
use crate::relay::mail::read_progress::{ReadProgress, ReplayPhase};

/// How many sessions a replay merges at a time while `AEP_SUBSCRIPTION_BYTES` is exceeded.
const MERGED_SESSIONS_MIN: usize = if cfg!(test) { 1 } else { 8 };

impl Consumers {
    /// Adds a pending frame for the members of a class with cursors.
    pub(crate) fn add_pending_frame_for_cursor_class(
        &mut self,
        class: ClassId,
        run: Run,
        share: QueueShare,
        at: Option<(Arc<str>, Position)>,
        origin: EventOrigin,
    ) {
        self.classes.add_pending_frame(class, run, share, at);
        self.classes.record_pending_event_origin(class, origin);
    }

    /// Handles the frames of a class, from the index `first` on, that did not fit in a former member's queue. None of
    /// them can be sent later, because on SSE each carries a cursor that covers the ones before it.
    pub(super) fn postpone_overflowing_frames(
        &mut self,
        out: &mut dyn Outbox,
        id: ClassId,
        member: GroupMember<SubRef>,
        first: usize,
    ) {
        let mut index = first;
        while let Some(&origin) = self.classes.class(id).and_then(|class| class.pending_event_origins().get(index)) {
            index += 1;
            if let Some(arrived) = origin {
                self.postpone_event_to_replay(out, member.key, arrived);
            } else if let Some(consumer) = self.subscriptions.consumer_mut(member.conn) {
                consumer.count_dropped_event(out);
                self.metrics.dropped.increment();
            }
        }
    }

    /// Queues a session event that matches the subscriptions `subs`, of which at least one has a cursor. If it does not
    /// fit, those with a cursor replay it later, and the slow-consumer policy applies to the others. Returns whether it
    /// was queued.
    pub(crate) fn deliver_or_postpone_event(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        (run, share): (Run, QueueShare),
        arrived: EventArrival,
        subs: impl Iterator<Item = SubRef> + Clone,
        at: Option<&(Arc<str>, Position)>,
    ) -> bool {
        let is_due = |sub| self.subscriptions.get(sub).is_some_and(|sub| sub.is_live_for_owner(arrived.0));
        if !subs.clone().any(is_due) {
            return false;
        }

        let all_have_cursors = subs.clone().all(|sub| self.uses_cursors(sub));
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return false };
        let pushed = if all_have_cursors {
            // Events that can be replayed leave the queue's reserve to replies and commands.
            consumer.try_push_event(out, run, QueueShare::Unreserved)
        } else {
            consumer.push_event(out, run, share)
        };

        if matches!(pushed, PushOutcome::Full | PushOutcome::Shed) {
            subs.clone().for_each(|sub| self.postpone_event_to_replay(out, sub, arrived));
            if all_have_cursors {
                return false;
            }
        }

        self.apply_push_outcome(out, conn, pushed, run, subs, at)
    }

    /// Makes a subscription with a cursor replay an event, and the later ones of its owner, once its queue has drained.
    fn postpone_event_to_replay(&mut self, out: &mut dyn Outbox, sub: SubRef, (owner, arrival): EventArrival) {
        let Some(subscription) = self.subscriptions.get(sub) else { return };
        if subscription.uses_cursors() && subscription.is_live_for_owner(owner) {
            self.metrics.replays.add(u64::from(subscription.is_live()));
            out.notify_drained(subscription.conn());
            self.subscriptions.update(sub, |subscription| subscription.start_catch_up(owner, arrival - 1));
            self.update_replay_memory_charge(sub);
        }
    }

    /// Records the size of a replay's `next` page request. If memory is short, the request is made smaller.
    pub(crate) fn fit_page_request_to_memory(&mut self, sub: SubRef, next: Option<&mut ReadProgress>) {
        let Some(replay) = self.subscriptions.get_mut(sub).and_then(Subscription::replay_mut) else { return };
        replay.progress_bytes = next.map_or(0, |next| {
            if self.shared.would_exceed_replay_limit(next.extra_heap_bytes().saturating_sub(replay.progress_bytes))
                && let ReplayPhase::Arrivals(round) = &mut next.phase
            {
                round.merge.pending.limit_sessions(MERGED_SESSIONS_MIN);
            }
            next.extra_heap_bytes()
        });
    }

    /// Records that a connection has been sent a command as its target, so that a replay does not repeat the command.
    pub(crate) fn record_delivered_command(&mut self, conn: ConnId, command: &Event<'_>) {
        if self.subscriptions.current_replay(conn).is_some()
            && let Some(consumer) = self.subscriptions.consumer_mut(conn)
        {
            let before = consumer.delivered_command_bytes();
            // A replay parses the command again, so a fingerprint changed by the history thread would not match.
            consumer.record_delivered_command(self.shared.fingerprinter.fingerprint(command.source(), command.id()));
            self.shared.update_reserved_bytes(&self.metrics, before, consumer.delivered_command_bytes());
        }
    }

    /// Returns whether no memory is left to record another command for a connection. Only a connection with cursors is
    /// limited, because it can stay behind indefinitely.
    pub(crate) fn is_delivered_command_memory_full(&self, conn: ConnId) -> bool {
        let consumer = self.subscriptions.consumer(conn).filter(|consumer| consumer.uses_cursors());
        let bytes = consumer.map_or(0, Consumer::delivered_command_bytes);
        bytes > self.shared.limits.connection_subscription_bytes_max()
            || (bytes > 0 && self.shared.would_exceed_subscription_limit(0))
    }
}
