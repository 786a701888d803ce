//! The fan-out: registers this core's subscriptions with the owners and delivers events to them.
//!
//! This file starts delivery, once [`registration`] has registered a subscription. [`consumers`] groups subscriptions
//! into classes and fills their write queues, [`live_delivery`] delivers live events, [`replay`] delivers buffered
//! events, and [`ending`] removes subscriptions. Requests to owners are appended to [`RelayMailQueue`].

mod connection_index;
pub(crate) mod consumer;
pub(crate) mod consumers;
mod cursor_replay;
pub(crate) mod delivery_class;
pub(crate) mod describe;
mod ending;
mod heartbeat;
pub(crate) mod live_delivery;
mod page_delivery;
mod page_limiter;
pub(crate) mod positions;
pub(crate) mod registration;
pub(crate) mod replay;
pub(crate) mod replay_dedup;
mod replayed_events;
pub(crate) mod subscription;
pub(crate) mod subscriptions;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::time::{Deadline, Now, whole_ms};
use crate::engine::service::{ConnId, CoreId, Outbox, WebSocketClose, Work};
use crate::ops::metrics::CoreMetrics;
use crate::protocol::inbound_queue::IterationBudget;
use crate::protocol::principal::TokenLapse;
use crate::protocol::transport_binding::Binding;
use crate::relay::query_warnings::ReadRoute;
use crate::wire::websocket::close::CloseCode;
use crate::wire::{sse, websocket};

use crate::relay::event::{Event, Parser};
use crate::relay::frames::FrameEncoder;
use crate::relay::frames::message::{self, ClosingNotice};
use crate::relay::mail::replay_page::{Page, PageItem};
use crate::relay::mail::{FanoutBatch, RelayMailQueue, SubRef};
use crate::relay::shared::Shared;
use consumer::Consumer;
use consumers::{Consumers, REASON_SHUTDOWN, random_retry_ms};
use ending::EndingQueue;
use heartbeat::CursorHeartbeat;
use live_delivery::{FanoutProgress, LiveDelivery};
use replay::ReplayDelivery;
use subscription::Subscription;
use subscriptions::Subscriptions;

#[derive(Debug)]
pub(crate) struct Fanout {
    core: CoreId,
    shared: Arc<Shared>,
    metrics: Arc<CoreMetrics>,
    consumers: Consumers,
    live: LiveDelivery,
    replays: ReplayDelivery,
    frames: FrameEncoder,
    heartbeat: CursorHeartbeat,
    /// Subscriptions that their owners have registered, and that are not yet confirmed to their clients.
    registered: VecDeque<SubRef>,
    ending: EndingQueue,
}

impl Fanout {
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        Self {
            consumers: Consumers::new(Arc::clone(&shared), Arc::clone(&metrics)),
            live: LiveDelivery::new(core),
            replays: ReplayDelivery::new(Arc::clone(&shared), Arc::clone(&metrics)),
            frames: FrameEncoder::default(),
            heartbeat: CursorHeartbeat::default(),
            core,
            registered: VecDeque::new(),
            ending: EndingQueue::default(),
            shared,
            metrics,
        }
    }

    pub(crate) fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
        self.consumers.reload(shared);
        self.replays.reload(shared);
    }

    /// Returns the next subscription that its owners have registered. The caller must confirm it to the client, then
    /// call [`Fanout::begin_delivery`].
    pub(crate) fn take_registered_subscription(&mut self) -> Option<SubRef> {
        self.registered.pop_front()
    }

    pub(crate) fn pop_disconnected_consumer(&mut self) -> Option<ConnId> {
        self.consumers.pop_disconnected_consumer()
    }

    pub(crate) fn add_consumer(&mut self, conn: ConnId, binding: Binding) {
        self.consumers.subscriptions_mut().add_consumer(conn, binding);
    }

    #[must_use]
    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        self.consumers.subscriptions()
    }

    #[must_use]
    pub(crate) const fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    /// Decides whether a WebSocket stays unread until its replays have ended. If so, it is resumed then.
    pub(crate) fn pause_if_replay_memory_high(&mut self, conn: ConnId) -> bool {
        self.consumers.pause_if_replay_memory_high(conn)
    }

    pub(crate) fn next_deadline(&self) -> Option<Deadline> {
        Deadline::earliest([self.heartbeat.next_deadline(), self.replays.next_deadline()])
    }

    /// Continues the replays that have waited long enough for their client's read rate.
    pub(crate) fn continue_paused_replays(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue) {
        if self.replays.next_deadline().is_some() {
            self.replays.continue_paused_replays(out, &mut self.consumers, sent);
        }
    }

    /// Returns whether no heartbeat query is in flight, and no subscription waits to be removed.
    pub(crate) fn is_idle(&self) -> bool {
        self.heartbeat.is_idle() && !self.has_ending_subscriptions()
    }

    /// Advances the cursors of quiet consumers. Call this right after [`Fanout::flush_delivery_classes`].
    #[inline]
    pub(crate) fn send_heartbeats(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue) {
        if self.heartbeat.next_deadline().is_some() {
            self.heartbeat.send_due_heartbeats(out, sent, &mut self.consumers, &self.shared);
        }
    }

    pub(crate) fn on_drain(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue) {
        self.heartbeat.on_drain(sent, &self.shared);
        self.consumers.on_drain(out);
    }

    /// Handles an owner's reply to a heartbeat query.
    pub(crate) fn on_heartbeat_response(&mut self, now: Now, owner: CoreId, arrival: u64) {
        self.advance_cursor(owner, arrival);
        self.heartbeat.on_owner_response(now, &mut self.consumers, &self.shared);
    }

    /// Records that this core has received all of an owner's events up to `arrival`.
    fn advance_cursor(&mut self, owner: CoreId, arrival: u64) {
        self.consumers.cursor_mut().advance_owner_to(owner, arrival);
    }

    /// Handles an owner's confirmation of a subscription.
    pub(crate) fn on_subscription_registered(&mut self, owner: CoreId, sub: SubRef, arrival: u64) {
        self.advance_cursor(owner, arrival);
        let subscriptions = self.consumers.subscriptions_mut();
        if subscriptions.get(sub).is_none_or(|subscription| subscriptions.consumer(subscription.conn()).is_none()) {
            return;
        }

        let is_complete = subscriptions.update(sub, |subscription| subscription.on_registered(owner, arrival));
        if is_complete == Some(true)
            && let Some(subscription) = subscriptions.get(sub)
        {
            self.shared.counts.streams.fetch_add(usize::from(subscription.id().is_none()), Ordering::Relaxed);
            // Count it only now, so that a client that sees the count can rely on the next event being delivered.
            self.shared.counts.subscribers.fetch_add(1, Ordering::Relaxed);
            self.metrics.subscriptions.raise(1);
            if let Some(filter) = self.consumers.filter_of(sub) {
                self.shared.counts.viewers.add_subscription(filter);
            }
            self.registered.push_back(sub);
        }
    }

    /// Starts delivery for a subscription that has been confirmed to its client.
    pub(crate) fn begin_delivery(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue, sub: SubRef) {
        let Some(subscription) = self.consumers.mark_subscription_confirmed(sub) else { return };
        let conn = subscription.conn();
        let has_replay = subscription.replay_priority().is_some();
        self.send_opening_comments(out, sub);
        if self.consumers.uses_cursors(sub) {
            self.consumers.start_cursor_replay(out, sub);
        }
        self.consumers.update_class_membership(out, sub);
        if has_replay {
            self.continue_replay(out, sent, conn);
        }
    }

    /// Tells an SSE client which parts of its request were ignored.
    fn send_opening_comments(&mut self, out: &mut dyn Outbox, sub: SubRef) {
        let Some(subscription) = self.subscriptions().get(sub) else { return };
        let conn = subscription.conn();
        let binding = self.subscriptions().consumer(conn).map(|consumer| consumer.transport_binding());
        let Some(Binding::Stream(framing)) = binding else { return };

        let mut comments = Vec::new();
        if subscription.ignores_last_event_id() {
            sse::encode_comment(&mut comments, framing, b"last-event-id-ignored expected SESSION:EPOCH:SEQ");
        }
        for text in subscription.warnings().texts(ReadRoute::Stream) {
            sse::encode_comment(&mut comments, framing, format!("warning {text}").as_bytes());
        }

        if !comments.is_empty() {
            self.consumers.push_frame(out, conn, &comments);
        }
    }

    fn continue_replay(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue, conn: ConnId) {
        self.replays.continue_replay(out, &mut self.consumers, sent, conn);
    }

    /// Handles an empty write queue: sends any `dropped` notice or missed cursor, lets the subscription become a class
    /// member again, and continues a replay.
    pub(crate) fn on_write_queue_drained(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue, conn: ConnId) {
        let Some(consumer) = self.consumers.subscriptions_mut().consumer_mut(conn) else { return };
        if consumer.has_ended() {
            return;
        }
        if consumer.has_unreported_drops() {
            consumer.push_dropped_notice(|conn, bytes, mark| out.push(conn, bytes, mark));
        }
        if consumer.take_deferred_cursor() {
            self.consumers.flush_delivery_classes(out);
            self.consumers.send_cursor(out, conn);
        }
        self.consumers.update_first_subscription_class_membership(out, conn);
        if self.consumers.subscriptions_mut().on_write_queue_drained(conn) {
            self.continue_replay(out, sent, conn);
        }
    }

    pub(crate) fn deliver_batch(
        &mut self,
        out: &mut dyn Outbox,
        fanout: &FanoutBatch,
        slice: &mut IterationBudget,
    ) -> FanoutProgress {
        self.replays.record_live_arrival(fanout.owner, fanout.arrival);
        self.live.fan_out(out, &mut self.consumers, &mut self.frames, fanout, slice)
    }

    /// Continues stripping sensitive content from a large event. Returns whether all needed versions are ready.
    pub(crate) fn continue_redaction(&mut self, fanout: &FanoutBatch) -> bool {
        live_delivery::continue_redaction(&self.consumers, &mut self.frames, fanout, self.shared.budgets.lowered_bytes)
    }

    pub(crate) fn flush_delivery_classes(&mut self, out: &mut dyn Outbox) {
        self.consumers.flush_delivery_classes(out);
    }

    /// Lets other replays continue after a subscription's page has failed to arrive.
    pub(crate) fn abandon_page_request(&mut self, out: &mut dyn Outbox, sent: &mut RelayMailQueue, sub: SubRef) {
        self.replays.abandon_page_request(out, &mut self.consumers, sent, sub);
    }

    /// Handles a replay page, or the result of an owner's check while it registered a cursor subscription. Returns the
    /// work spent on finding duplicates, for the iteration's budget.
    pub(crate) fn on_page(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut RelayMailQueue,
        parser: &mut Parser,
        owner: CoreId,
        sub: SubRef,
        page: Page,
    ) -> usize {
        self.advance_cursor(owner, page.arrival);
        if let Some(subscription) = self.consumers.subscriptions_mut().get_mut(sub)
            && !subscription.is_registered()
        {
            match page.items[..] {
                [PageItem::Gap(reason)] => subscription.record_gap(reason),
                [PageItem::Uncached] => subscription.mark_needs_archive(),
                _ => subscription.mark_owner_up_to_date(owner),
            }
            return 0;
        }
        self.replays.on_page(out, &mut self.consumers, &mut self.frames, sent, parser, owner, sub, page)
    }

    pub(crate) fn push_frame(&mut self, out: &mut dyn Outbox, conn: ConnId, bytes: &[u8]) -> bool {
        self.consumers.push_frame(out, conn, bytes)
    }

    /// Queues a command for its target, after the target's pending events unless it is far behind (§7). Returns whether
    /// it was queued.
    pub(crate) fn push_command(&mut self, out: &mut dyn Outbox, conn: ConnId, command: &Event<'_>) -> bool {
        if self.consumers.is_delivered_command_memory_full(conn) {
            self.consumers.disconnect_slow_consumer(out, conn);
            return false;
        }
        let first = self.consumers.subscriptions().for_connection(conn).first().copied();
        if let Some(class) =
            first.and_then(|sub| self.consumers.subscriptions().get(sub)).map(Subscription::delivery_class_id)
        {
            self.consumers.flush_delivery_class(out, class);
        }
        let mut bytes = Vec::new();
        websocket::frame::encode_text(&mut bytes, command.raw());
        let taken = self.consumers.push_command(out, conn, &bytes);
        if taken {
            self.consumers.record_delivered_command(conn, command);
        }
        taken
    }

    pub(crate) fn disconnect_slow_consumer(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        self.consumers.disconnect_slow_consumer(out, conn);
    }

    /// Closes a consumer after its queued data, telling it when to reconnect.
    pub(crate) fn close_gracefully(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        self.close_as_shutting_down(out, conn, true);
    }

    fn close_as_shutting_down(&mut self, out: &mut dyn Outbox, conn: ConnId, with_retry_delay: bool) {
        let retry_ms = with_retry_delay.then(|| random_retry_ms(whole_ms(self.shared.limits.retry_spread)));
        let notice = ClosingNotice { reason: REASON_SHUTDOWN, cell: None, retry_ms };
        self.consumers.close(out, conn, notice, CloseCode::GOING_AWAY);
    }

    /// Closes a limited number of consumers for shutdown, each after its queued data.
    pub(crate) fn close_for_shutdown(&mut self, out: &mut dyn Outbox) -> Work {
        self.consumers.flush_delivery_classes(out);
        let most = self.shared.budgets.consumers_closed;
        let open = self.consumers.subscriptions().consumers().filter(|(_, consumer)| !consumer.has_ended());
        let mut some: Vec<ConnId> = open.map(|(conn, _)| conn).take(most + 1).collect();
        let work = if some.len() > most { Work::Left } else { Work::Idle };
        some.truncate(most);
        let is_gradual = !self.shared.limits.drain_spread.is_zero();
        for conn in some {
            // Clients without a cursor get a reconnect delay only on request, because some reject the `retry` line.
            let with_retry_delay =
                is_gradual || self.subscriptions().consumer(conn).is_some_and(Consumer::uses_cursors);
            self.consumers.send_cursor(out, conn);
            self.close_as_shutting_down(out, conn, with_retry_delay);
        }
        work
    }

    pub(super) fn close_for_lapsed_token(&mut self, out: &mut dyn Outbox, conn: ConnId, lapse: TokenLapse) {
        match self.subscriptions().consumer(conn) {
            Some(_) => self.consumers.close(out, conn, ClosingNotice::new(lapse.as_str()), CloseCode::POLICY_VIOLATION),
            None => lapse.close_connection(out, conn),
        }
    }

    /// Sends the gap notices for the keys that a new map has given to this cell.
    pub(super) fn notify_of_arrived_keys(&mut self, out: &mut dyn Outbox) {
        self.consumers.notify_of_arrived_keys(out);
    }

    /// Ends a stream or a WebSocket whose key is moving, or belongs to another cell.
    pub(super) fn close_for_cell(&mut self, out: &mut dyn Outbox, conn: ConnId, notice: ClosingNotice<'_>) {
        let code = CloseCode::TRY_AGAIN_LATER;
        if self.subscriptions().consumer(conn).is_some() {
            return self.consumers.close(out, conn, notice, code);
        }
        // A WebSocket is not a consumer before its hello.
        out.push_always(conn, &message::encode_closing(notice, &[], false), 0);
        out.close_websocket(conn, WebSocketClose { code: code.value(), reason: notice.reason });
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_invariants(&self) {
        self.consumers.check_invariants();
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_empty(&self) {
        assert!(self.registered.is_empty() && self.replays.is_idle());
        self.consumers.check_empty();
    }
}
