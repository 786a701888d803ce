//! A connection with subscriptions, and the slow-consumer policy for its write queue (protocol §9).
//!
//! When the queue is nearly full, `debug` and `info` events are dropped and counted in a `dropped` notice. They may
//! fill only [`QueueShare::Unreserved`], because the end of the queue is reserved for other frames. If one of those
//! does not fit, the consumer is disconnected, so that it resumes without loss.
//!
//! Once dropping has begun, it continues until the queue is empty or a more severe event arrives. Otherwise every bit
//! of free space would be filled with a notice and no event.
//!
//! A cursor subscription's session events are neither dropped nor a reason to disconnect. If one does not fit, the
//! subscription catches up from the buffers later (`consumers/catch_up.rs`).
//!
//! Invariants:
//! - No event is queued for a consumer that has ended.
//! - If the consumer has its own position log, each of its pushes except a command is marked with its offset in that
//!   log.
//! - While `dropped` is above 0, the engine has been asked to report the next drain.

use std::collections::HashSet;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::memory_footprint;
use crate::engine::service::{ConnId, Outbox, Pushed, Run};
use crate::limits::QueueShare;
use crate::protocol::transport_binding::Binding;

use crate::relay::event::{Event, Position, Severity};
use crate::relay::fanout::positions::ConsumerPositionLog;
use crate::relay::fanout::positions::OWN_MARK;
use crate::relay::frames::{cursor, message};
use crate::relay::mail::SubRef;

/// The number of subscriptions per connection for which the position log can hold every session.
const SUBSCRIPTIONS_LOGGED: usize = 16;

/// Returns the part of a write queue that an event may fill. `debug` and `info` events may not use the reserve.
pub(crate) fn queue_limit_for(event: &Event<'_>) -> QueueShare {
    if event.severity() <= Severity::Info { QueueShare::Unreserved } else { QueueShare::Whole }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PushOutcome {
    Queued,
    /// The event was dropped, and will be counted in a `dropped` notice.
    Shed,
    /// The frame did not fit, and was not counted as dropped.
    Full,
    /// The connection is closed or closing.
    Gone,
}

/// An SSE stream, or a WebSocket that has sent its hello.
#[derive(Debug)]
pub(crate) struct Consumer {
    conn: ConnId,
    binding: Binding,
    subs: SmallVec<[SubRef; 1]>,
    weight: usize,
    dropped: u64,
    /// Whether a subscription without a cursor has ever lost an event to the slow-consumer policy.
    has_dropped_events: bool,
    ended: bool,
    /// Whether it has had a cursor subscription. On SSE, its notices are then named events instead of comments.
    uses_cursors: bool,
    /// Whether a cursor was held back because the consumer was too slow.
    missed_cursor: bool,
    /// Whether its `closing` frame lists the positions that it was sent.
    logs_positions: bool,
    /// Created when a WebSocket first gets per-event delivery.
    positions: Option<Box<ConsumerPositionLog>>,
    /// Fingerprints of the commands routed to it during a replay, which the catch-up must not repeat.
    #[expect(clippy::box_collection, reason = "rarely set, so the box keeps the struct small")]
    commands: Option<Box<HashSet<u128>>>,
}

impl Consumer {
    #[must_use]
    pub(crate) fn new(conn: ConnId, binding: Binding) -> Self {
        let subs = SmallVec::new();
        let weight = 0;
        let dropped = 0;
        let ended = false;
        Self {
            conn,
            binding,
            subs,
            weight,
            dropped,
            has_dropped_events: false,
            ended,
            uses_cursors: false,
            missed_cursor: false,
            logs_positions: binding == Binding::WebSocket,
            positions: None,
            commands: None,
        }
    }

    #[must_use]
    pub(crate) fn transport_binding(&self) -> Binding {
        self.binding
    }

    pub(crate) fn logs_positions(&self) -> bool {
        self.logs_positions
    }

    /// Keeps a WebSocket from logging positions. Call this before its first subscription is added.
    pub(crate) fn disable_position_log(&mut self) {
        self.logs_positions = false;
    }

    pub(crate) fn uses_cursors(&self) -> bool {
        self.uses_cursors
    }

    pub(crate) fn enable_cursors(&mut self) {
        self.uses_cursors = true;
    }

    /// Queues a cursor message. A cursor must not overtake a `dropped` notice and must not cause a disconnection, so a
    /// slow consumer gets one only after its queue has drained.
    pub(crate) fn push_or_defer_cursor(&mut self, out: &mut dyn Outbox, frame: &[u8]) {
        if !self.ended && (self.dropped > 0 || self.push_frame(out, frame) == PushOutcome::Full) {
            self.defer_cursor_until_drained(out);
        }
    }

    /// Records that the consumer must get a cursor once its queue has drained.
    pub(crate) fn defer_cursor_until_drained(&mut self, out: &mut dyn Outbox) {
        self.missed_cursor = true;
        out.notify_drained(self.conn);
    }

    /// Returns whether a cursor was held back since the last call.
    pub(crate) fn take_deferred_cursor(&mut self) -> bool {
        std::mem::take(&mut self.missed_cursor)
    }

    /// Returns the subscriptions in order of creation.
    #[must_use]
    pub(crate) fn subscriptions(&self) -> &[SubRef] {
        &self.subs
    }

    #[must_use]
    pub(crate) fn subscription_bytes(&self) -> usize {
        self.weight
    }

    pub(crate) fn add_subscription(&mut self, sub: SubRef, weight: usize) {
        self.subs.push(sub);
        self.weight += weight;
    }

    /// Removes the subscription at `position` in [`Consumer::subscriptions`].
    pub(crate) fn remove_subscription(&mut self, position: usize, weight: usize) {
        self.subs.remove(position);
        self.weight -= weight;
    }

    /// Returns whether delivery has ended, because the connection is being closed.
    #[must_use]
    pub(crate) fn has_ended(&self) -> bool {
        self.ended
    }

    /// Ends delivery. Returns false if it had already ended.
    pub(crate) fn end_delivery(&mut self) -> bool {
        !std::mem::replace(&mut self.ended, true)
    }

    #[must_use]
    pub(crate) fn has_unreported_drops(&self) -> bool {
        self.dropped > 0
    }

    pub(crate) fn has_dropped_events(&self) -> bool {
        self.has_dropped_events
    }

    /// Queues an event after any pending `dropped` notice, or drops it if `share` allows that.
    pub(crate) fn push_event(&mut self, out: &mut dyn Outbox, run: Run, share: QueueShare) -> PushOutcome {
        match self.try_push_event(out, run, share) {
            PushOutcome::Full if share == QueueShare::Unreserved => {
                self.has_dropped_events = true;
                self.count_dropped_event(out);
                PushOutcome::Shed
            }
            pushed => pushed,
        }
    }

    /// Queues an event after any pending `dropped` notice, if both fit.
    pub(crate) fn try_push_event(&mut self, out: &mut dyn Outbox, run: Run, share: QueueShare) -> PushOutcome {
        if self.ended {
            return PushOutcome::Gone;
        }
        if self.dropped > 0
            && (share == QueueShare::Unreserved
                || !self.push_dropped_notice(|conn, bytes, mark| out.push(conn, bytes, mark)))
        {
            return PushOutcome::Full;
        }
        let mark = self.advance_offset_for_push(run.len);
        match out.push_run(self.conn, run, share, mark) {
            Pushed::Queued => PushOutcome::Queued,
            Pushed::Full => {
                self.undo_offset_for_failed_push(run.len);
                PushOutcome::Full
            }
            Pushed::Gone | Pushed::NotOpen | Pushed::Stale => PushOutcome::Gone,
        }
    }

    /// Counts an event for the next `dropped` notice.
    pub(crate) fn count_dropped_event(&mut self, out: &mut dyn Outbox) {
        if self.dropped == 0 {
            out.notify_drained(self.conn);
        }
        self.dropped += 1;
        out.record_dropped_events(self.conn, 1);
        self.missed_cursor = self.uses_cursors;
    }

    /// Queues a frame that must not be dropped, such as a reply or a comment.
    pub(crate) fn push_frame(&mut self, out: &mut dyn Outbox, bytes: &[u8]) -> PushOutcome {
        let mark = self.advance_offset_for_push(message::length_as_u32(bytes));
        match out.push(self.conn, bytes, mark) {
            Pushed::Queued => PushOutcome::Queued,
            Pushed::Gone | Pushed::NotOpen | Pushed::Stale => PushOutcome::Gone,
            Pushed::Full => {
                self.undo_offset_for_failed_push(message::length_as_u32(bytes));
                PushOutcome::Full
            }
        }
    }

    /// Queues a command for its target, ahead of a long queue. The position log does not count it, because it leaves
    /// the queue out of order.
    pub(crate) fn push_command(&mut self, out: &mut dyn Outbox, bytes: &[u8]) -> PushOutcome {
        match out.push_ahead(self.conn, bytes) {
            Pushed::Queued => PushOutcome::Queued,
            Pushed::Gone | Pushed::NotOpen | Pushed::Stale => PushOutcome::Gone,
            Pushed::Full => PushOutcome::Full,
        }
    }

    /// Queues replay frames that were counted with [`Consumer::advance_position_log_offset`]. They may exceed the
    /// queue's limit, since an owner's next page is requested only after the previous one has drained.
    pub(crate) fn push_replay_frames(&mut self, out: &mut dyn Outbox, frames: &[u8]) {
        let mark = self.advance_offset_for_push(0);
        out.push_always(self.conn, frames, mark);
    }

    /// Advances the position log's offset by `len` bytes that will be pushed later.
    pub(crate) fn advance_position_log_offset(&mut self, len: u32) {
        self.advance_offset_for_push(len);
    }

    /// Queues the `dropped` notice with `push`, which decides whether the queue's limit applies. Returns whether it was
    /// queued.
    pub(crate) fn push_dropped_notice(&mut self, push: impl FnOnce(ConnId, &[u8], u64) -> Pushed) -> bool {
        let announcement = match self.binding {
            Binding::Stream(framing) if self.uses_cursors => cursor::encode_dropped(framing, self.dropped),
            binding => message::encode_dropped(binding, self.dropped),
        };
        let len = message::length_as_u32(&announcement);
        let mark = self.advance_offset_for_push(len);
        let queued = push(self.conn, &announcement, mark) == Pushed::Queued;
        if queued {
            self.dropped = 0;
        } else {
            self.undo_offset_for_failed_push(len);
        }
        queued
    }

    fn advance_offset_for_push(&mut self, len: u32) -> u64 {
        self.positions.as_mut().map_or(OWN_MARK, |positions| positions.advance_offset_for_push(len))
    }

    fn undo_offset_for_failed_push(&mut self, len: u32) {
        if let Some(positions) = &mut self.positions {
            positions.undo_offset_for_failed_push(len);
        }
    }

    #[must_use]
    pub(crate) fn position_log(&self) -> Option<&ConsumerPositionLog> {
        self.positions.as_deref()
    }

    /// Returns a WebSocket's own position log, creating it if needed. Returns `None` for SSE.
    pub(crate) fn ensure_position_log(&mut self, sessions_max: usize) -> Option<&mut ConsumerPositionLog> {
        if self.logs_positions {
            let new = || Box::new(ConsumerPositionLog::new(sessions_max.saturating_mul(SUBSCRIPTIONS_LOGGED)));
            self.positions.get_or_insert_with(new);
        }
        self.positions.as_deref_mut()
    }

    /// Records that the last `len` bytes counted are the frame of an event for each of `subs`.
    pub(crate) fn record_position(
        &mut self,
        subs: impl Iterator<Item = SubRef>,
        len: u32,
        name: &Arc<str>,
        position: Position,
    ) {
        if let Some(positions) = &mut self.positions {
            positions.record_position(subs, len, name, position);
        }
    }

    /// Compacts the position log, all of whose frames must have been pushed. Returns its size in bytes before and
    /// after.
    pub(crate) fn compact_positions(&mut self, out: &dyn Outbox) -> (usize, usize) {
        let conn = self.conn;
        self.positions.as_mut().map_or((0, 0), |positions| positions.compact(|| out.queued_bytes(conn)))
    }

    pub(crate) fn record_delivered_command(&mut self, fingerprint: u128) {
        self.commands.get_or_insert_default().insert(fingerprint);
    }

    #[must_use]
    pub(crate) fn delivered_commands(&self) -> Option<&HashSet<u128>> {
        self.commands.as_deref()
    }

    /// Returns the memory of the recorded commands, in bytes.
    pub(crate) fn delivered_command_bytes(&self) -> usize {
        self.delivered_commands().map_or(0, HashSet::len) * memory_footprint::table_entry_bytes::<u128>()
    }

    pub(crate) fn clear_delivered_commands(&mut self) {
        self.commands = None;
    }
}
