//! Sends cursors and gap notices to cursor subscriptions.
//!
//! A cursor may be queued for a consumer only after every matching event that it covers, or after the `dropped` notice
//! that stands for such events. On SSE each live event carries its cursor. On a WebSocket, one cursor frame follows all
//! events of an event loop iteration.

use crate::engine::service::{ConnId, Outbox, Run};
use crate::limits::QueueShare;
use crate::protocol::transport_binding::Binding;
use crate::relay::cursor::{CursorScope, GapReason, LiveCursor};
use crate::relay::event::Capture;
use crate::relay::fanout::consumer::Consumer;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::{ClassId, ClassKey, ClassMembership};
use crate::relay::fanout::subscription::{Replay, Subscription};
use crate::relay::frames::message::ClosingNotice;
use crate::relay::frames::{self, cursor};
use crate::relay::mail::SubRef;

impl Consumers {
    pub(crate) fn cursor(&self) -> &LiveCursor {
        &self.cursor
    }

    pub(crate) fn cursor_mut(&mut self) -> &mut LiveCursor {
        &mut self.cursor
    }

    pub(crate) fn has_cursor_subscriptions(&self) -> bool {
        self.cursor_subscriptions > 0
    }

    pub(crate) fn uses_cursors(&self, sub: SubRef) -> bool {
        self.subscriptions.get(sub).is_some_and(Subscription::uses_cursors)
    }

    fn class_cursor_scope(&self, sub: SubRef) -> Option<CursorScope> {
        self.classes.class(self.subscriptions.get(sub)?.delivery_class_id())?.key().cursors
    }

    /// Returns the scope of a connection's cursors. A client may apply a cursor to any of its subscriptions, so with
    /// several of them it gets every owner's entry.
    pub(crate) fn cursor_scope(&self, conn: ConnId) -> CursorScope {
        match self.subscriptions.for_connection(conn) {
            [only] => self.class_cursor_scope(*only).unwrap_or(CursorScope::AllOwners),
            _ => CursorScope::AllOwners,
        }
    }

    /// Returns how many bytes a consumer's class has sent to its members, or `None` if the consumer is not a member.
    pub(crate) fn class_sent_bytes(&self, conn: ConnId) -> Option<u64> {
        let subscription = self.subscriptions.get(*self.subscriptions.for_connection(conn).first()?)?;
        let class = self.classes.class(subscription.delivery_class_id())?;
        matches!(subscription.class_membership(), ClassMembership::Member { .. }).then(|| class.flushed_stream_offset())
    }

    /// Records that a WebSocket class has matched an event, so that a cursor frame follows in this iteration.
    pub(crate) fn schedule_cursor_frame(&mut self, class: ClassId) {
        if self.owed_cursors.last() != Some(&class) {
            self.owed_cursors.push(class);
        }
    }

    /// Queues the owed cursor frames, together with the pending events of their classes.
    pub(super) fn flush_cursors(&mut self, out: &mut dyn Outbox) {
        let mut owed = std::mem::take(&mut self.owed_cursors);
        owed.sort_unstable();
        owed.dedup();

        let mut connections = std::mem::take(&mut self.owed_connections);
        let mut runs_for_all_owners = [None; frames::CEILINGS];
        for id in owed.drain(..) {
            let Some(class) = self.classes.class(id) else { continue };
            let individuals = class.individual_subscriptions().iter().filter_map(|sub| self.subscriptions.get(*sub));
            connections.extend(individuals.map(Subscription::conn));

            if let ClassKey { ceiling, cursors: Some(scope), .. } = *class.key()
                && !class.members().is_empty()
            {
                let mut write = || self.write_cursor_frame(out, ceiling, scope);
                let run = match scope {
                    CursorScope::AllOwners => *runs_for_all_owners[ceiling as usize].get_or_insert_with(write),
                    CursorScope::Owner(_) => write(),
                };
                self.classes.add_pending_frame(id, run, QueueShare::Unreserved, None);
                self.flush_class_frames(out, id, true);
            }
        }

        connections.sort_unstable();
        connections.dedup();
        connections.drain(..).for_each(|conn| self.send_cursor(out, conn));

        self.owed_cursors = owed;
        self.owed_connections = connections;
    }

    /// Stores the WebSocket frame with the core's cursor in shared memory.
    fn write_cursor_frame(&mut self, out: &mut dyn Outbox, ceiling: Capture, scope: CursorScope) -> Run {
        self.cursor_frame.clear();
        cursor::append_cursor_message(&mut self.cursor_frame, Binding::WebSocket, "", self.cursor.text(scope), false);
        // In the buffer of a class's events, the frame usually joins them in one queue entry.
        out.write_run(frames::output_buffer(Binding::WebSocket, ceiling), &self.cursor_frame)
    }

    /// Queues the core's cursor for a consumer with a live cursor subscription. The consumer must have no events
    /// pending in its class. If the consumer is too slow, it gets a cursor once its queue has drained.
    pub(crate) fn send_cursor(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        let totals = self.subscriptions.totals(conn);
        // The client applies this cursor to every subscription whose first replay has ended.
        let is_due = totals.live_with_cursor > 0 && totals.catching_up == 0;
        let scope = self.cursor_scope(conn);
        if is_due && let Some(consumer) = self.subscriptions.consumer_mut(conn) {
            self.cursor_frame.clear();
            let binding = consumer.transport_binding();
            cursor::append_cursor_message(&mut self.cursor_frame, binding, "", self.cursor.text(scope), false);
            consumer.push_or_defer_cursor(out, &self.cursor_frame);
        }
    }

    /// Queues the cursor that a subscription begins with, or one of its replay.
    pub(crate) fn send_subscription_cursor(&mut self, out: &mut dyn Outbox, sub: SubRef, text: &[u8]) {
        self.send_replay_notice(out, sub, |binding, id| cursor_message(binding, id, text, false));
    }

    /// Tells a cursor subscription that live events follow.
    fn send_replay_complete_marker(&mut self, out: &mut dyn Outbox, sub: SubRef, scope: CursorScope) {
        let text = self.cursor.text(scope).to_vec();
        self.send_replay_notice(out, sub, |binding, id| cursor_message(binding, id, &text, true));
    }

    pub(crate) fn send_gap_notice(&mut self, out: &mut dyn Outbox, sub: SubRef, reason: GapReason) {
        self.metrics.replay_exhausted.increment();
        self.send_replay_notice(out, sub, |binding, id| cursor::encode_gap(binding, id, reason));
    }

    /// Starts the replay of a registered cursor subscription, with its first cursor and the gap that the owners found.
    pub(crate) fn start_cursor_replay(&mut self, out: &mut dyn Outbox, sub: SubRef) {
        let Some(scope) = self.subscriptions.get(sub).map(|own| self.cursor_scope(own.conn())) else { return };
        let replay = self.subscriptions.get_mut(sub).and_then(Subscription::replay_mut);
        let Some(Replay { unread, snapshots, cursors: Some(cursors), .. }) = replay else {
            let text = self.cursor.text(scope).to_vec();
            self.send_subscription_cursor(out, sub, &text);
            return self.send_replay_complete_marker(out, sub, scope);
        };
        let opening = cursors.start(snapshots, unread, &self.cursor, scope);
        let gap = cursors.gap_reason();
        self.release_resume_memory(sub);
        if let Some(text) = opening {
            self.send_subscription_cursor(out, sub, text.as_bytes());
        }
        if let Some(reason) = gap {
            self.send_gap_notice(out, sub, reason);
        }
    }

    /// Continues a cursor subscription's replay after every queued owner has been read.
    pub(crate) fn on_all_owners_replayed(&mut self, out: &mut dyn Outbox, sub: SubRef) {
        let Some(conn) = self.subscriptions.get(sub).map(Subscription::conn) else { return };
        let scope = self.cursor_scope(conn);
        let replay = self.subscriptions.get_mut(sub).and_then(Subscription::replay_mut);
        let Some(Replay { unread, cursors: Some(cursors), live, .. }) = replay else { return };

        if cursors.is_in_preliminary_pass() {
            if let Some(text) = cursors.finish_preliminary_pass(unread, &self.cursor, scope) {
                self.send_subscription_cursor(out, sub, text.as_bytes());
            }
        } else if *live {
            let is_catch_up = cursors.is_catch_up();
            self.end_replay(out, sub);
            if is_catch_up {
                self.send_cursor(out, conn)
            } else {
                self.send_replay_complete_marker(out, sub, scope)
            }
            self.update_class_membership(out, sub);
        } else {
            let id = format!("id: {}\n", cursors.final_cursor(&self.cursor, scope));
            if self.subscriptions.consumer_mut(conn).is_some_and(Consumer::end_delivery) {
                let closing = cursor::encode_closing(ClosingNotice::new("replay-complete"));
                out.complete_event_stream(conn, &[id.into_bytes(), closing].concat());
            }
        }
    }

    /// Queues a message of a subscription's replay. Like a page, it may exceed the queue's limit.
    fn send_replay_notice(&mut self, out: &mut dyn Outbox, sub: SubRef, encode: impl FnOnce(Binding, &str) -> Vec<u8>) {
        let Some((conn, id)) = self.subscriptions.get(sub).map(|sub| (sub.conn(), sub.id().cloned())) else { return };
        let Some(consumer) = self.subscriptions.consumer_mut(conn).filter(|consumer| !consumer.has_ended()) else {
            return;
        };
        if consumer.has_unreported_drops() {
            consumer.push_dropped_notice(|conn, bytes, mark| out.push_always(conn, bytes, mark));
        }
        let frame = encode(consumer.transport_binding(), id.as_deref().unwrap_or_default());
        consumer.advance_position_log_offset(frames::message::length_as_u32(&frame));
        consumer.push_replay_frames(out, &frame);
    }
}

fn cursor_message(binding: Binding, sub: &str, text: &[u8], ends_replay: bool) -> Vec<u8> {
    let mut message = Vec::new();
    cursor::append_cursor_message(&mut message, binding, sub, text, ends_replay);
    message
}
