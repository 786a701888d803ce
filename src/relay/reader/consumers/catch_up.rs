//! Keeps slow cursor subscriptions from losing events (protocol §9, §10).
//!
//! If a session event does not fit in the write queue, the subscription stops live delivery from that event's owner.
//! Once the queue has drained, a replay reads the owner's events from there on (`cursor_replay.rs`). The events wait in
//! the owner's buffers, so a subscription that is behind holds only its progress.

use std::sync::Arc;

use crate::engine::service::{ConnId, Outbox, Run};
use crate::limits::Room;
use crate::protocol::run_group::GroupMember;
use crate::relay::event::{Event, Position};
use crate::relay::frames::Arrived;
use crate::relay::mail::SubRef;
use crate::relay::mail::progress::{ReadProgress, ReplayPhase};
use crate::relay::reader::class::{ClassId, EventOrigin};
use crate::relay::reader::consumer::{Consumer, ConsumerPush};
use crate::relay::reader::consumers::Consumers;
use crate::relay::reader::subscription::Subscription;

/// How many sessions a replay merges at a time while `AEP_SUBSCRIPTION_BYTES` is exceeded.
const MERGED_SESSIONS_MIN: usize = 8;

impl Consumers {
    /// Adds a pending frame for the members of a class with cursors.
    pub(crate) fn add_with_origin(
        &mut self,
        class: ClassId,
        run: Run,
        room: Room,
        at: Option<(Arc<str>, Position)>,
        origin: EventOrigin,
    ) {
        self.classes.add(class, run, room, at);
        self.classes.add_origin(class, origin);
    }

    /// Handles the frames of a class, from the index `first` on, that did not fit in a former member's queue. None of
    /// them can be sent later, because on SSE each carries a cursor that covers the ones before it.
    pub(super) fn postpone_frames(
        &mut self,
        out: &mut dyn Outbox,
        id: ClassId,
        member: GroupMember<SubRef>,
        first: usize,
    ) {
        let mut index = first;
        while let Some(&origin) = self.classes.class(id).and_then(|class| class.origins().get(index)) {
            index += 1;
            if let Some(arrived) = origin {
                self.postpone(out, member.key, arrived);
            } else if let Some(consumer) = self.subscriptions.consumer_mut(member.conn) {
                consumer.shed(out);
                self.metrics.dropped.increment();
            }
        }
    }

    /// Queues a session event that matches the subscriptions `subs`, of which at least one has a cursor. If it does not
    /// fit, those with a cursor replay it later, and the slow-consumer policy applies to the others. Returns whether it
    /// was queued.
    pub(crate) fn deliver_or_postpone(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        (run, room): (Run, Room),
        arrived: Arrived,
        subs: impl Iterator<Item = SubRef> + Clone,
        at: Option<&(Arc<str>, Position)>,
    ) -> bool {
        let is_due = |sub| self.subscriptions.get(sub).is_some_and(|sub| sub.is_live_with(arrived.0));
        if !subs.clone().any(is_due) {
            return false;
        }
        let all_have_cursors = subs.clone().all(|sub| self.uses_cursors(sub));
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return false };
        let pushed = if all_have_cursors {
            // Events that can be replayed leave the queue's reserve to replies and commands.
            consumer.offer_event(out, run, Room::Unreserved)
        } else {
            consumer.push_event(out, run, room)
        };
        if matches!(pushed, ConsumerPush::NoRoom | ConsumerPush::Shed) {
            subs.clone().for_each(|sub| self.postpone(out, sub, arrived));
            if all_have_cursors {
                return false;
            }
        }
        self.finish_delivery(out, conn, pushed, run, subs, at)
    }

    /// Makes a subscription with a cursor replay an event, and the later ones of its owner, once its queue has drained.
    fn postpone(&mut self, out: &mut dyn Outbox, sub: SubRef, (owner, arrival): Arrived) {
        let uses_cursors = self.uses_cursors(sub);
        let Some(subscription) = self.subscriptions.get_mut(sub) else { return };
        if uses_cursors && subscription.is_live_with(owner) {
            self.metrics.replays.add(u64::from(subscription.is_live()));
            subscription.fall_behind(owner, arrival - 1);
            out.notify_drained(subscription.conn());
            self.charge_growth(sub);
        }
    }

    /// Records the size of a replay's `next` page request. If memory is short, the request is made smaller.
    pub(crate) fn fit_walk(&mut self, sub: SubRef, next: Option<&mut ReadProgress>) {
        let Some(replay) = self.subscriptions.get_mut(sub).and_then(Subscription::replay_mut) else { return };
        replay.progress_bytes = next.map_or(0, |next| {
            if self.shared.replays_too_much(next.grown_bytes().saturating_sub(replay.progress_bytes))
                && let ReplayPhase::Arrivals(round) = &mut next.phase
            {
                round.merge.pending.shorten(MERGED_SESSIONS_MIN);
            }
            next.grown_bytes()
        });
    }

    /// Records that a connection has been sent a command as its target, so that a replay does not repeat the command.
    pub(crate) fn note_command(&mut self, conn: ConnId, command: &Event<'_>) {
        if self.subscriptions.replaying(conn).is_some()
            && let Some(consumer) = self.subscriptions.consumer_mut(conn)
        {
            let before = consumer.command_bytes();
            // A replay parses the command again, so a fingerprint changed by the history thread would not match.
            consumer.add_command(self.shared.fingerprinter.fingerprint(command.source(), command.id()));
            self.shared.remember(&self.metrics, before, consumer.command_bytes());
        }
    }

    /// Returns whether no memory is left to record another command for a connection. Only a connection with cursors is
    /// limited, because it can stay behind indefinitely.
    pub(crate) fn has_too_many_commands(&self, conn: ConnId) -> bool {
        let consumer = self.subscriptions.consumer(conn).filter(|consumer| consumer.uses_cursors());
        let bytes = consumer.map_or(0, Consumer::command_bytes);
        bytes > self.shared.limits.connection_remembered_bytes_max() || (bytes > 0 && self.shared.remembers_too_much(0))
    }
}
