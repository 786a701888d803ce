//! Fills the consumers' write queues.
//!
//! A class's pending frames are pushed to its members at the end of the event loop iteration, or before its membership
//! changes ([`Consumers::flush_delivery_class`]). A member whose queue cannot hold them switches to per-event delivery
//! ([`Consumers::deliver`]).

use std::sync::Arc;

use crate::engine::service::{ConnId, Outbox, Run};
use crate::limits::{CLOSING_NAME_BYTES_MAX, QueueShare};
use crate::protocol::broadcast_group::{BackloggedMember, PendingFrame};
use crate::relay::event::Position;
use crate::relay::fanout::consumer::PushOutcome;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::ClassId;
use crate::relay::mail::SubRef;

impl Consumers {
    pub(crate) fn add_pending_frame(
        &mut self,
        class: ClassId,
        run: Run,
        share: QueueShare,
        at: Option<(Arc<str>, Position)>,
    ) {
        self.classes.add_pending_frame(class, run, share, at);
    }

    /// See [`DeliveryClasses::set_consumer_count`].
    pub(in crate::relay::fanout) fn set_consumer_count(&mut self, since: usize, consumers: usize) {
        self.classes.set_consumer_count(since, consumers);
    }

    /// Queues the pending frames of all classes, and any cursor frames that are due.
    pub(crate) fn flush_delivery_classes(&mut self, out: &mut dyn Outbox) {
        if !self.owed_cursors.is_empty() {
            self.flush_cursors(out);
        }
        while let Some(id) = self.classes.pop_unflushed_class() {
            self.flush_delivery_class(out, id);
        }
    }

    /// Queues a class's pending frames for each member. A member whose write queue cannot hold them all switches to
    /// per-event delivery.
    pub(crate) fn flush_delivery_class(&mut self, out: &mut dyn Outbox, id: ClassId) {
        self.flush_class_frames(out, id, false);
    }

    /// Implements [`Consumers::flush_delivery_class`]. `ends_with_cursor` means that the last frame is a cursor, not an
    /// event.
    pub(super) fn flush_class_frames(&mut self, out: &mut dyn Outbox, id: ClassId, ends_with_cursor: bool) {
        let Some(settled) = self.classes.flush(id, out) else { return };
        // A cursor frame does not count as a delivery.
        let cursors = match self.classes.class(id) {
            Some(class) if ends_with_cursor => class.members().len().saturating_sub(settled.behind.len()),
            _ => 0,
        };
        self.metrics.deliveries.add(settled.queued.saturating_sub(cursors) as u64);
        for behind in &settled.behind {
            self.switch_to_per_event_delivery(out, id, behind, &settled.pieces, ends_with_cursor);
        }
        let (before, now) = self.classes.recycle_flushed_frames(id, settled, out);
        if now != before {
            self.shared.update_reserved_bytes(&self.metrics, before, now);
        }
    }

    /// Switches a member to per-event delivery, starting with the first frame that did not fit in its queue.
    #[cold]
    fn switch_to_per_event_delivery(
        &mut self,
        out: &mut dyn Outbox,
        id: ClassId,
        behind: &BackloggedMember<SubRef>,
        pieces: &[PendingFrame],
        ends_with_cursor: bool,
    ) {
        let member = behind.member;
        let pieces = pieces.get(behind.first..).unwrap_or_default();

        // These frames were not queued, so the member's part of the class's stream ends before them.
        let before = pieces.first().map_or(0, PendingFrame::start);
        let log = self.classes.class(id).and_then(|class| class.position_log());
        let positions: Vec<(u64, (Arc<str>, Position))> = log
            .map(|log| {
                log.unsent_records(before).map(|(frame, name, at)| (frame.end, (Arc::clone(name), at))).collect()
            })
            .unwrap_or_default();

        self.remove_from_class_at_offset(out, member.key, before);
        self.add_to_delivery_class(member.key, false);
        if ends_with_cursor && let Some(consumer) = self.subscriptions.consumer_mut(member.conn) {
            consumer.defer_cursor_until_drained(out);
        }

        if self.uses_cursors(member.key) {
            return self.postpone_overflowing_frames(out, id, member, behind.first);
        }
        for piece in pieces {
            // Both lists are sorted by offset.
            let first = positions.partition_point(|(end, ..)| *end < piece.end);
            let at = positions.get(first).filter(|(end, ..)| *end == piece.end).map(|(_, at)| at);
            self.deliver(out, member.conn, piece.run, piece.share, std::iter::once(member.key), at);
        }
    }

    /// Queues an event for one consumer under the slow-consumer policy, and logs its position `at` for each of `subs`.
    /// Returns whether it was queued.
    pub(crate) fn deliver(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        run: Run,
        share: QueueShare,
        subs: impl Iterator<Item = SubRef>,
        at: Option<&(Arc<str>, Position)>,
    ) -> bool {
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return false };
        let pushed = consumer.push_event(out, run, share);
        self.apply_push_outcome(out, conn, pushed, run, subs, at)
    }

    /// Applies the result of pushing an event to one consumer. Returns whether the event was queued.
    pub(super) fn apply_push_outcome(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        pushed: PushOutcome,
        run: Run,
        subs: impl Iterator<Item = SubRef>,
        at: Option<&(Arc<str>, Position)>,
    ) -> bool {
        match pushed {
            PushOutcome::Queued => {
                self.metrics.deliveries.increment();
                if let Some((name, position)) = at
                    && let Some(consumer) = self.subscriptions.consumer_mut(conn)
                {
                    consumer.record_position(subs, run.len, name, *position);
                    self.compact_positions(out, conn);
                }
                return true;
            }
            PushOutcome::Shed => self.metrics.dropped.increment(),
            PushOutcome::Full => self.disconnect_slow_consumer(out, conn),
            PushOutcome::Gone => {}
        }
        false
    }

    /// Queues a frame that must not be dropped, or disconnects the consumer if it does not fit. Returns whether it was
    /// queued.
    pub(crate) fn push_frame(&mut self, out: &mut dyn Outbox, conn: ConnId, bytes: &[u8]) -> bool {
        let taken = self.subscriptions.consumer_mut(conn).map(|consumer| consumer.push_frame(out, bytes));
        self.disconnect_if_frame_did_not_fit(out, conn, taken)
    }

    /// Queues a command for its target like [`Consumers::push_frame`], but ahead of a long queue.
    pub(crate) fn push_command(&mut self, out: &mut dyn Outbox, conn: ConnId, bytes: &[u8]) -> bool {
        let taken = self.subscriptions.consumer_mut(conn).map(|consumer| consumer.push_command(out, bytes));
        self.disconnect_if_frame_did_not_fit(out, conn, taken)
    }

    /// Disconnects a consumer if a frame did not fit. Returns whether the frame was queued.
    fn disconnect_if_frame_did_not_fit(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        taken: Option<PushOutcome>,
    ) -> bool {
        if taken == Some(PushOutcome::Full) {
            self.disconnect_slow_consumer(out, conn);
        }
        taken == Some(PushOutcome::Queued)
    }

    /// Returns a session's interned name for a position log. Of a name that is too long for a `closing` frame, it keeps
    /// just enough to show that.
    pub(crate) fn interned_session_name(&mut self, session: &str) -> Arc<str> {
        let kept = &session[..session.ceil_char_boundary(CLOSING_NAME_BYTES_MAX + 1)];
        self.names.intern(kept, self.shared.limits.closing_sessions_max)
    }

    pub(crate) fn compact_positions(&mut self, out: &dyn Outbox, conn: ConnId) {
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return };
        let (before, now) = consumer.compact_positions(out);
        if now != before {
            self.shared.update_reserved_bytes(&self.metrics, before, now);
        }
    }
}
