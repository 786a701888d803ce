//! Assigns this core's subscriptions to delivery classes (`delivery_class.rs`) and fills their write queues.
//!
//! A class's pending frames are pushed to its members at the end of the event loop iteration, or before its membership
//! changes ([`Consumers::flush_delivery_class`]). A member whose queue cannot hold them switches to per-event delivery
//! ([`Consumers::deliver`]).
//!
//! Invariants:
//! - An open connection's subscription whose delivery has started is listed in its class. It is a member only if
//!   [`Subscriptions::can_receive_shared_class_frames`] held at the last check.
//! - The memory of subscriptions, classes and position logs is charged ([`Shared::update_reserved_bytes`]) until they
//!   are removed.

mod catch_up;
mod cursors;
mod memory_budget;

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::engine::service::{ConnId, Ending, Outbox, Run, WebSocketClose};
use crate::limits::{CLOSING_NAME_BYTES_MAX, QueueShare};
use crate::ops::metrics::CoreMetrics;
use crate::ops::principals::ReadLimit;
use crate::protocol::broadcast_group::{BackloggedMember, PendingFrame};
use crate::protocol::core_ownership::{CoreMask, PerCoreNumbers};
use crate::protocol::principal::Principal;
use crate::protocol::transport_binding::Binding;
use crate::relay::query_warnings::QueryWarnings;
use crate::wire::websocket::close::CloseCode;

use crate::relay::cursor::{CursorScope, LiveCursor};
use crate::relay::event::{Capture, Position};
use crate::relay::fanout::consumer::PushOutcome;
use crate::relay::fanout::delivery_class::{ClassId, ClassKey, ClassMembership, DeliveryClasses};
use crate::relay::fanout::positions::{LastSentPositions, SentOffsets};
use crate::relay::fanout::subscription::{
    self, CoveredEvents, PendingGap, Replay, ReplayedEvents, Subscription, SubscriptionFootprint, SubscriptionStart,
};
use crate::relay::fanout::subscriptions::Subscriptions;
use crate::relay::filter::Filter;
use crate::relay::filter::grants::GrantList;
use crate::relay::frames::cursor;
use crate::relay::frames::message::{self, ClosingNotice};
use crate::relay::mail::SubRef;
use crate::relay::mail::replay_page::SessionGapState;
use crate::relay::shared::Shared;

pub(crate) const REASON_SLOW: &str = "slow-consumer";
/// The shortest reconnect delay. An `EventSource` keeps using the last delay that it was sent.
const RETRY_MS_MIN: u64 = 500;

pub(crate) const REASON_SHUTDOWN: &str = "shutting-down";

#[derive(Debug)]
pub(crate) struct SubscriptionSpec {
    pub(crate) filter: Filter,
    pub(crate) ceiling: Capture,
    pub(crate) from: SubscriptionStart,
    /// Whether live delivery follows the replay.
    pub(crate) live: bool,
    /// The JSON text of the client's `id`, on a WebSocket.
    pub(crate) id: Option<Arc<str>>,
    /// Whether the request had a `Last-Event-ID` header that could not be used.
    pub(crate) ignores_last_event_id: bool,
    /// Whether an SSE stream asked for `cursor` events instead of messages with only an id.
    pub(crate) cursor_events: bool,
    pub(crate) warnings: QueryWarnings,
    pub(crate) read_limit: Option<ReadLimit>,
    pub(crate) is_anonymous: bool,
}

/// Returns a reconnect delay in milliseconds: `RETRY_MS_MIN` plus a random part below `spread_ms`, so that clients do
/// not all reconnect at once.
pub(crate) fn random_retry_ms(spread_ms: u64) -> u64 {
    RETRY_MS_MIN + RandomState::new().hash_one(spread_ms) % spread_ms.max(1)
}

impl SubscriptionSpec {
    /// Applies the client's grants and limits, and the request's `prefix`.
    pub(crate) fn restricted(self, principal: Option<&Principal>, prefix: Option<&str>) -> Self {
        let Self { mut filter, mut ceiling, .. } = self;
        if let Some(readable) = GrantList::for_read_request(principal, prefix) {
            readable.restrict_filter_and_ceiling(&mut filter, &mut ceiling);
        }
        let is_anonymous = principal.is_some_and(Principal::is_anonymous);
        Self { filter, ceiling, read_limit: principal.map(Principal::read_limit), is_anonymous, ..self }
    }

    pub(crate) fn uses_cursors(&self) -> bool {
        matches!(self.from, SubscriptionStart::Cursor(_))
    }

    /// Returns the bytes that the subscription would use.
    fn footprint(&self, cores: usize) -> SubscriptionFootprint {
        let watched = self.filter.max_matching_owner_count(cores);
        let is_socket = self.id.is_some();
        let own = subscription::base_footprint(self.id.as_deref(), watched);
        let resume = subscription::resume_footprint(&self.from, self.live, is_socket, watched);
        SubscriptionFootprint {
            whole: own + resume.kept + DeliveryClasses::footprint(&self.filter, cores),
            own,
            resume,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Consumers {
    shared: Arc<Shared>,
    metrics: Arc<CoreMetrics>,
    subscriptions: Subscriptions,
    classes: DeliveryClasses,
    names: SessionNames,
    /// Disconnected consumers whose claims have yet to be ended.
    disconnected: Vec<ConnId>,
    /// The cursor of all live subscriptions.
    cursor: LiveCursor,
    cursor_subscriptions: usize,
    /// WebSocket classes that need a cursor frame in this iteration, possibly repeated.
    owed_cursors: Vec<ClassId>,
    /// The connections of those classes' individual subscriptions. Empty between uses.
    owed_connections: Vec<ConnId>,
    /// The reused buffer for a live cursor's message.
    cursor_frame: Vec<u8>,
    /// WebSockets that are not read until their replays have ended.
    paused: BTreeSet<ConnId>,
    is_draining: bool,
}

impl Consumers {
    #[must_use]
    pub(crate) fn new(shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        let subscriptions = Subscriptions::default();
        let classes = DeliveryClasses::default();
        let names = SessionNames::default();
        let cursor = LiveCursor::new(shared.owners.cores());
        let disconnected = Vec::new();
        let owed_cursors = Vec::new();
        Self {
            shared,
            metrics,
            subscriptions,
            classes,
            names,
            disconnected,
            cursor,
            cursor_subscriptions: 0,
            owed_cursors,
            owed_connections: Vec::new(),
            cursor_frame: Vec::new(),
            paused: BTreeSet::new(),
            is_draining: false,
        }
    }

    pub(crate) fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
    }

    #[must_use]
    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    /// Returns the subscriptions mutably. Class membership changes only in [`Consumers::update_class_membership`], when
    /// a member falls behind, or when a subscription is removed.
    pub(crate) fn subscriptions_mut(&mut self) -> &mut Subscriptions {
        &mut self.subscriptions
    }

    #[must_use]
    pub(crate) fn delivery_classes(&self) -> &DeliveryClasses {
        &self.classes
    }

    /// Returns a subscription's filter, including its grants.
    pub(super) fn filter_of(&self, sub: SubRef) -> Option<&Filter> {
        Some(&self.classes.class(self.subscriptions.get(sub)?.delivery_class_id())?.key().filter)
    }

    pub(crate) fn pop_disconnected_consumer(&mut self) -> Option<ConnId> {
        self.disconnected.pop()
    }

    /// Adds a subscription that waits for the owners in `confirming`. Also returns its filter if that is new on this
    /// core, so that the `watched` owners must be sent it.
    pub(crate) fn add_subscription(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        spec: SubscriptionSpec,
        replay: Option<Box<Replay>>,
        watched: CoreMask,
        confirming: CoreMask,
    ) -> Option<(SubRef, Option<Arc<Filter>>)> {
        let binding = self.subscriptions.consumer(conn)?.transport_binding();
        let cores = self.shared.owners.cores();
        let weight = self.subscription_footprint(conn, &spec);

        let cursors = spec.uses_cursors().then(|| CursorScope::for_owners(watched, cores));
        if cursors.is_some() {
            self.subscriptions.consumer_mut(conn)?.enable_cursors(spec.cursor_events);
            self.cursor_subscriptions += 1;
        }

        // A position log grows after its subscription was admitted, which would take anonymous clients over their share.
        let consumer = self.subscriptions.consumer_mut(conn)?;
        if spec.is_anonymous {
            consumer.disable_position_log();
        }
        let logs_positions = consumer.logs_positions();

        let SubscriptionSpec { filter, ceiling, from, id, ignores_last_event_id, warnings, .. } = spec;
        let key = ClassKey { filter: Arc::new(filter), ceiling, binding, cursors, logs_positions };
        let before = self.classes.bytes();
        let (class, interest) = self.classes.join(key, self.shared.limits.closing_sessions_max, cores);
        self.shared.update_reserved_bytes(&self.metrics, before, self.classes.bytes());

        let covered = (binding == Binding::WebSocket).then(|| {
            let since = PerCoreNumbers::new(watched, 0);
            Box::new(CoveredEvents { since, past: ReplayedEvents::from_start(from, replay.as_deref()) })
        });
        let mut subscription = Subscription::new(conn, class, id, weight, (watched, confirming), replay, covered);
        subscription.set_uses_cursors(cursors.is_some());
        subscription.set_warnings(warnings);
        if ignores_last_event_id {
            subscription.ignore_last_event_id();
        }

        let sub = self.subscriptions.insert(subscription);
        self.shared.update_reserved_bytes(&self.metrics, 0, weight.own);
        self.charge_resume_memory(weight.resume.is_exempt, 0, weight.resume.bytes());
        self.update_first_subscription_class_membership(out, conn);
        Some((sub, interest))
    }

    /// Records that a subscription's client has been sent its confirmation. Returns the subscription.
    pub(super) fn mark_subscription_confirmed(&mut self, sub: SubRef) -> Option<&Subscription> {
        let subscription = self.subscriptions.get_mut(sub)?;
        subscription.record_live_start_arrivals(&self.cursor);
        Some(subscription)
    }

    /// Removes a subscription. Returns it, and its filter if no class uses that any more.
    pub(crate) fn remove_subscription(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
    ) -> Option<(Subscription, Option<Arc<Filter>>)> {
        self.flush_and_remove_from_class(out, sub);
        self.cursor_subscriptions -= usize::from(self.uses_cursors(sub));
        let subscription = self.subscriptions.remove(sub)?;
        let SubscriptionFootprint { own, resume, .. } = subscription.footprint();
        self.shared.update_reserved_bytes(&self.metrics, own, 0);
        self.charge_resume_memory(resume.is_exempt, resume.bytes(), 0);
        self.shared.update_replay_bytes(&self.metrics, subscription.extra_replay_memory_bytes(), 0);
        if subscription.is_registered() {
            self.shared.counts.streams.fetch_sub(usize::from(subscription.id().is_none()), Ordering::Relaxed);
            self.shared.counts.subscribers.fetch_sub(1, Ordering::Relaxed);
            self.metrics.subscriptions.lower(1);
            if let Some(class) = self.classes.class(subscription.delivery_class_id()) {
                self.shared.counts.viewers.remove_subscription(&class.key().filter);
            }
        }
        self.shared.counts.gap_checks.fetch_sub(subscription.pending_gap_checks(), Ordering::Relaxed);
        let before = self.classes.bytes();
        let interest = self.classes.leave(subscription.delivery_class_id());
        self.shared.update_reserved_bytes(&self.metrics, before, self.classes.bytes());
        Some((subscription, interest))
    }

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

    fn add_to_delivery_class(&mut self, sub: SubRef, member: bool) {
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
    pub(super) fn flush_and_remove_from_class(&mut self, out: &mut dyn Outbox, sub: SubRef) {
        let Some(subscription) = self.subscriptions.get(sub) else { return };
        if subscription.class_membership() != ClassMembership::Unlisted {
            self.flush_delivery_class(out, subscription.delivery_class_id());
        }
        // The push may have changed this subscription's membership.
        self.remove_from_class_at_offset(out, sub, u64::MAX);
    }

    /// Removes a subscription from its class's lists. A member copies its positions from the class's log, up to the
    /// stream offset `before`.
    fn remove_from_class_at_offset(&mut self, out: &mut dyn Outbox, sub: SubRef, before: u64) {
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
    pub(super) fn set_consumer_count(&mut self, since: usize, consumers: usize) {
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
    fn flush_class_frames(&mut self, out: &mut dyn Outbox, id: ClassId, ends_with_cursor: bool) {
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
    fn apply_push_outcome(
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

    /// Disconnects a slow consumer. A WebSocket is sent the positions to resume from.
    pub(crate) fn disconnect_slow_consumer(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return };
        if !consumer.end_delivery() {
            return;
        }
        let binding = consumer.transport_binding();
        self.metrics.slow_consumers.increment();
        self.disconnected.push(conn);
        let last = match binding {
            // Unsent frames will be discarded, so their positions are not reported.
            Binding::WebSocket => {
                self.closing_frame(conn, ClosingNotice::new(REASON_SLOW), SentOffsets::for_connection(out, conn))
            }
            Binding::Stream(_) => Vec::new(),
        };
        let close = WebSocketClose { code: CloseCode::TRY_AGAIN_LATER.value(), reason: REASON_SLOW };
        out.disconnect(conn, &last, close, Ending::SlowConsumer);
    }

    /// Closes a consumer after its queued data. A WebSocket gets the positions to resume from, and then `code`.
    pub(super) fn close(&mut self, out: &mut dyn Outbox, conn: ConnId, notice: ClosingNotice<'_>, code: CloseCode) {
        self.flush_delivery_classes(out);
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return };
        if !consumer.end_delivery() {
            return;
        }

        let ClosingNotice { reason, cell, retry_ms } = notice;
        let is_shutdown = reason == REASON_SHUTDOWN;
        match consumer.transport_binding() {
            Binding::Stream(_) if consumer.uses_cursors() => {
                out.end_event_stream(conn, &cursor::encode_closing(notice))
            }
            Binding::Stream(_) => {
                // Some of these clients reject the `retry` line, so only a shutdown sends it.
                let retry = retry_ms.filter(|_| is_shutdown).map(|ms| format!("retry: {ms}\n")).unwrap_or_default();
                let owner = cell.map(|cell| format!(" {cell}")).unwrap_or_default();
                out.end_event_stream(conn, format!("{retry}: {reason}{owner}\n\n").as_bytes());
            }
            Binding::WebSocket => {
                // Its claims end now, so that they do not compete with those of its next connection.
                self.disconnected.extend((!is_shutdown).then_some(conn));
                out.push_always(conn, &self.closing_frame(conn, notice, SentOffsets::EVERYTHING), 0);
                out.close_websocket(conn, WebSocketClose { code: code.value(), reason });
            }
        }
    }

    /// Resolves a subscription's pending gap check, if any, before the delivery of a session's event (§3).
    pub(crate) fn resolve_pending_gap_check(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
        session: Option<&str>,
        position: Option<Position>,
        note: SessionGapState,
    ) {
        let (Some(session), Some(subscription)) = (session, self.subscriptions.get_mut(sub)) else { return };
        let earliest = match (subscription.pending_gap_check(session), position) {
            (None, _) | (Some(PendingGap::After(_)), None) => return,
            (Some(PendingGap::Before(earliest)), _) => Some(earliest),
            (Some(PendingGap::After(asked)), Some(position)) => {
                let first = note.lowest.unwrap_or(position);
                let skips_positions = first > asked && !first.follows(asked);
                if skips_positions { Some(note.earliest.unwrap_or(position)) } else { None }
            }
        };

        subscription.take_gap_check(session);
        if subscription.pending_gap_checks() == 0 {
            // The subscription can become a member again at the next drain.
            out.notify_drained(subscription.conn());
            self.release_resume_memory(sub);
        }
        self.shared.counts.gap_checks.fetch_sub(1, Ordering::Relaxed);

        if let Some(earliest) = earliest {
            self.send_replay_exhausted(out, sub, session, earliest);
        }
    }

    /// Sends a `replay-exhausted` notice: events of the session before `earliest` are no longer available.
    pub(crate) fn send_replay_exhausted(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
        session: &str,
        earliest: Position,
    ) {
        let Some(subscription) = self.subscriptions.get(sub) else { return };
        let conn = subscription.conn();
        let Some(consumer) = self.subscriptions.consumer(conn) else { return };
        let id = subscription.id().map(|id| &**id);
        let frame = message::encode_replay_exhausted(consumer.transport_binding(), id, session, earliest);
        self.metrics.replay_exhausted.increment();
        self.push_frame(out, conn, &frame);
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

    /// Holds back a gap notice until the subscription receives an event of the session.
    /// If the notice exceeds a memory limit, the consumer is disconnected, so that it resumes and misses no gap.
    pub(super) fn defer_gap_notice(&mut self, out: &mut dyn Outbox, sub: SubRef, session: &str, earliest: Position) {
        let Self { subscriptions, shared, metrics, .. } = self;
        let Some(conn) = subscriptions.get(sub).map(Subscription::conn) else { return };
        let is_open = subscriptions.consumer(conn).is_some_and(|consumer| !consumer.has_ended());
        if !is_open {
            return;
        }

        let Some(waiting) = subscriptions.get_mut(sub) else { return };
        if waiting.defer_gap_check(session, PendingGap::Before(earliest)) {
            shared.counts.gap_checks.fetch_add(1, Ordering::Relaxed);
            shared.update_reserved_bytes(metrics, 0, waiting.charge_deferred_gap_memory(session));
            if shared.would_exceed_subscription_limit(0)
                || waiting.footprint().own > shared.limits.connection_subscription_bytes_max()
            {
                self.disconnect_slow_consumer(out, conn);
            }
        }
    }

    /// Builds a WebSocket's `closing` frame, with the last positions that were sent up to the offsets `to` (§6.6).
    fn closing_frame(&self, conn: ConnId, notice: ClosingNotice<'_>, to: SentOffsets) -> Vec<u8> {
        if self.subscriptions.consumer(conn).is_some_and(|consumer| !consumer.logs_positions()) {
            return message::encode_closing(notice, &[], true);
        }

        let mut delivered = LastSentPositions::new(to);
        if let Some(positions) = self.subscriptions.consumer(conn).and_then(|consumer| consumer.position_log()) {
            delivered.add_from_consumer_log(positions);
        }
        for &sub in self.subscriptions.for_connection(conn) {
            let Some(subscription) = self.subscriptions.get(sub) else { continue };
            let Some(class) = self.classes.class(subscription.delivery_class_id()) else { continue };
            if let (ClassMembership::Member { joined, .. }, Some(log)) =
                (subscription.class_membership(), class.position_log())
            {
                // Pending frames have not been sent to any member.
                delivered.add_from_class_log(sub, log, joined..class.flushed_stream_offset());
            }
        }
        let id_of = |sub| self.subscriptions.get(sub).and_then(Subscription::id).map(|id| &**id);
        delivered.build_closing_frame(notice, self.shared.limits.closing_sessions_max, id_of)
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_invariants(&self) {
        for (sub, subscription) in self.subscriptions.iter() {
            let Some(consumer) = self.subscriptions.consumer(subscription.conn()) else {
                let is_member = matches!(subscription.class_membership(), ClassMembership::Member { .. });
                assert!(!is_member, "a closed connection is a class member");
                continue;
            };
            assert!(consumer.subscriptions().contains(&sub));
            let class = self.classes.class(subscription.delivery_class_id()).unwrap();
            match subscription.class_membership() {
                ClassMembership::Unlisted => assert!(!subscription.is_registered()),
                ClassMembership::Individual(at) => assert_eq!(class.individual_subscriptions()[at as usize], sub),
                ClassMembership::Member { at, .. } => {
                    assert_eq!(class.members()[at as usize].key, sub);
                    let can_be = self.subscriptions.can_receive_shared_class_frames(subscription);
                    assert!(consumer.has_ended() || can_be, "a class member needs per-event delivery");
                }
            }
        }
        self.subscriptions.check_indexes();
        self.classes.assert_all_flushed();
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_empty(&self) {
        assert_eq!((self.subscriptions.consumers().count(), self.subscriptions.iter().count()), (0, 0));
        self.classes.check_empty();
    }
}

/// Interns the session names in position logs.
#[derive(Debug, Default)]
struct SessionNames {
    names: HashSet<Arc<str>>,
    /// The size above which unused names are removed.
    kept: usize,
}

impl SessionNames {
    fn intern(&mut self, session: &str, sessions_max: usize) -> Arc<str> {
        if let Some(name) = self.names.get(session) {
            return Arc::clone(name);
        }
        if self.names.len() > self.kept {
            self.names.retain(|name| Arc::strong_count(name) > 1);
            // Doubling the threshold amortizes the cost of a sweep.
            self.kept = (2 * self.names.len()).max(2 * sessions_max);
        }
        let name: Arc<str> = session.into();
        self.names.insert(Arc::clone(&name));
        name
    }
}
