//! Turns a page of a replay into frames in its consumer's write queue.
//!
//! Invariant: a notice follows the events before it, so a page's pending frames are queued first.

use std::collections::BTreeMap;
use std::sync::Arc;

use smallvec::{SmallVec, smallvec};

use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::ops::metrics::CoreMetrics;
use crate::protocol::core_ownership::Owners;
use crate::protocol::transport_binding::Binding;
use crate::relay::capture::Ceiling;
use crate::relay::cursor::{CursorScope, GapReason, LiveCursor};
use crate::relay::event::{Capture, Event, Outline, Parser, Position, Scope};
use crate::relay::fanout::consumer::Consumer;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::ClassId;
use crate::relay::fanout::replay_dedup::{EventOrder, ReplayDedup};
use crate::relay::fanout::replayed_events::ReplayedEventCache;
use crate::relay::fanout::subscription::{PendingGap, Replay, Subscription};
use crate::relay::filter::Filter;
use crate::relay::frames::{FrameEncoder, append_frame, cursor, message};
use crate::relay::mail::SubRef;
use crate::relay::mail::replay_page::{Page, PageItem, SessionGapState};
use crate::relay::replay::visibility;
use crate::relay::withheld_keys::UnownedKey;
use crate::wire::http1::chunk::StreamFraming;

/// A page's frames are queued in pieces of about this size, which fit in shared delivery blocks. A longer piece would
/// need a dedicated block.
const RUN_BYTES: usize = 32 << 10;
/// A cursor subscription's replay sends a cursor after this many bytes of events that carry none.
const UNCOVERED_BYTES_MAX: usize = if cfg!(test) { 400 } else { 8 << 10 };

pub(super) struct PageDelivery<'a> {
    out: &'a mut dyn Outbox,
    consumers: &'a mut Consumers,
    /// Frames that are counted in the position log but not yet queued.
    pending: &'a mut Vec<u8>,
    page: &'a Page,
    owners: &'a Owners,
    /// The owners whose events the page has, each with the highest arrival number that it can cover.
    scope: SmallVec<[(CoreId, u64); 1]>,
    /// The current session's owner. It is kept up to date only if events must be checked for duplicates.
    owner: CoreId,
    sub: SubRef,
    conn: ConnId,
    binding: Binding,
    logs_positions: bool,
    ceiling: Capture,
    cursors: bool,
    /// The consumer's cursor, if this page can advance it.
    cursor: Option<LiveCursor>,
    cursor_scope: CursorScope,
    /// The arrival number up to which the items so far cover the owner's events, or 0.
    covered: u64,
    /// Bytes of events queued since the last cursor.
    uncovered_bytes: usize,
    /// The filter has the subscriber's read grants, which may lower the ceiling of each event.
    filter: Arc<Filter>,
    /// The events that the connection's other subscriptions deliver, by owner. `None` if it has no other.
    coverage: Option<BTreeMap<CoreId, ReplayDedup>>,
    /// Whether events need no check for duplicates or grants, and so may be framed without parsing.
    plain: bool,
    /// The subscription's class, if it has other subscriptions and alone decides what this one gets of an event.
    shared_class: Option<ClassId>,
    /// Whether the subscription has named its keys, so that no event is withheld from it.
    names_its_keys: bool,
    session: &'a str,
    /// Why the session's events are withheld, if they are.
    unowned: Option<UnownedKey>,
    /// Whether the connection's other subscriptions may have missed the session's events.
    was_withheld: bool,
    note: SessionGapState,
    /// The session's interned name, if its positions are logged.
    interned_name: Option<Arc<str>>,
}

#[derive(Debug, Clone, Copy)]
struct PageEvent<'a> {
    raw: &'a [u8],
    position: Option<Position>,
    outline: Outline,
    stored: EventOrder,
    /// Whether the event's arrival number covers exactly the events so far.
    is_covered: bool,
}

impl<'a> PageDelivery<'a> {
    pub(super) fn new(
        out: &'a mut dyn Outbox,
        consumers: &'a mut Consumers,
        pending: &'a mut Vec<u8>,
        page: &'a Page,
        (owner, owners): (CoreId, &'a Owners),
        sub: SubRef,
    ) -> Option<Self> {
        let joint = consumers.subscriptions_mut().get_mut(sub)?.replay_mut().filter(|replay| replay.is_joint);
        let scope = joint.map_or_else(|| smallvec![(owner, u64::MAX)], |replay| replay.snapshots.iter().collect());

        let subscription = consumers.subscriptions().get(sub)?;
        let conn = subscription.conn();
        let class = subscription.delivery_class_id();
        let (cursor, uncovered_bytes) = subscription.replay_cursor(consumers.cursor());

        let has_peers = consumers.delivery_classes().class(class)?.subscription_count() > 1;
        let key = consumers.delivery_classes().class(class)?.key();
        let ceiling = key.ceiling;
        let cursors = key.cursors.is_some();
        let filter = Arc::clone(&key.filter);
        let names_its_keys = key.names_its_keys;
        let cursor_scope = consumers.cursor_scope(conn);

        let consumer = consumers.subscriptions_mut().consumer_mut(conn)?;
        let binding = consumer.transport_binding();
        let logs_positions = consumer.logs_positions();
        let alone = consumer.subscriptions().len() == 1;
        if consumer.has_unreported_drops() {
            // Live events of other subscriptions were dropped since the page was requested.
            consumer.push_dropped_notice(|conn, bytes, mark| out.push_always(conn, bytes, mark));
        }

        let has_no_duplicates = alone && consumer.delivered_commands().is_none();
        let plain = has_no_duplicates && !filter.is_limited_by_grants();
        let shared_class = (has_no_duplicates && has_peers).then_some(class);
        let coverage = (!alone).then(BTreeMap::new);
        let session = "";
        let note = SessionGapState::default();
        let interned_name = None;

        Some(Self {
            out,
            consumers,
            pending,
            page,
            owners,
            scope,
            owner,
            sub,
            conn,
            binding,
            logs_positions,
            ceiling,
            cursors,
            cursor,
            cursor_scope,
            covered: 0,
            uncovered_bytes,
            filter,
            coverage,
            plain,
            shared_class,
            names_its_keys,
            session,
            unowned: None,
            was_withheld: false,
            note,
            interned_name,
        })
    }

    /// Queues the page. Returns how many deferred gap checks it has added to the subscription.
    pub(super) fn queue_page_frames(
        &mut self,
        frames: &mut FrameEncoder,
        cache: &mut ReplayedEventCache,
        parser: &mut Parser,
        metrics: &CoreMetrics,
    ) -> usize {
        let page = self.page;
        let mut gap_checks = 0;
        let mut gap = None;

        for (index, item) in page.items.iter().enumerate() {
            match *item {
                PageItem::Session { name, note } => self.switch_to_session(session_name(page, name), note),
                PageItem::Covered(arrival) => self.advance_cursor(arrival),
                PageItem::Exhausted { .. } if self.unowned.is_some() && self.replay_by_position().is_none() => {}
                PageItem::Exhausted { earliest } => {
                    self.push_pending_frames();
                    self.report_gap_once(earliest);
                }
                PageItem::Gap(reason) => {
                    self.push_pending_frames();
                    self.consumers.send_gap_notice(self.out, self.sub, reason);
                    gap = Some(reason);
                }
                PageItem::Unknown { asked } => {
                    if let Some(subscription) = self.consumers.subscriptions_mut().get_mut(self.sub) {
                        gap_checks += usize::from(subscription.defer_gap_check(self.session, PendingGap::After(asked)));
                    }
                }
                PageItem::Uncached => {}
                PageItem::Event { raw, arrival, position, placement, outline } => {
                    if let Some(unowned) = self.unowned {
                        self.withhold_event(unowned, position.or(placement));
                        continue;
                    }
                    let stored = EventOrder { arrival, placement };
                    let is_covered =
                        matches!(page.items.get(index + 1), Some(PageItem::Covered(until)) if *until == arrival);
                    let event = PageEvent { raw: page.item_bytes(raw), position, outline, stored, is_covered };
                    if self.write_event(frames, cache, parser, event) {
                        metrics.deliveries.increment();
                    }
                }
            }
        }
        self.push_pending_frames();

        if let Some(subscription) = self.consumers.subscriptions_mut().get_mut(self.sub)
            && let Some(replay) = subscription.replay_mut()
            && let Some(cursors) = &mut replay.cursors
        {
            for (owner, until) in &self.scope {
                cursors.on_page(*owner, self.covered.min(*until), self.uncovered_bytes);
            }
            if let Some(reason) = gap
                && replay.is_joint
            {
                cursors.record_gap(reason);
                if reason == GapReason::UnknownCursor {
                    cursors.restart_from_oldest(&replay.snapshots, &mut replay.unread);
                    subscription.mark_full_replay();
                }
            }
        }

        gap_checks
    }

    /// Returns the work spent on finding duplicates. See [`ReplayDedup::work`].
    pub(super) fn dedup_work(&self) -> usize {
        self.coverage.iter().flat_map(BTreeMap::values).map(ReplayDedup::work).sum()
    }

    /// Advances the consumer's cursor to `arrival`, and sends it if many events have come without one.
    fn advance_cursor(&mut self, arrival: u64) {
        self.covered = arrival;
        if self.uncovered_bytes < UNCOVERED_BYTES_MAX {
            return;
        }
        self.push_pending_frames();
        let Some(cursor) = &mut self.cursor else { return };
        advance_owner_cursors(cursor, &self.scope, arrival);
        self.consumers.send_subscription_cursor(self.out, self.sub, cursor.text(self.cursor_scope));
        self.uncovered_bytes = 0;
    }

    fn switch_to_session(&mut self, session: &'a str, note: SessionGapState) {
        self.session = session;
        self.note = note;
        self.unowned = self.consumers.classify_unowned_session(Some(session)).filter(|_| !self.names_its_keys);
        self.interned_name = self.logs_positions.then(|| self.consumers.interned_session_name(session));
        if !self.plain {
            self.owner = self.owners.owner_of(session);
        }
        if let Some(others) = &mut self.coverage {
            let collect = || ReplayDedup::new(self.consumers, self.conn, self.sub, self.owner);
            others.entry(self.owner).or_insert_with(collect).begin_next_session();
            self.was_withheld = self.consumers.has_withheld_key_of(self.conn, session);
        }
    }

    /// Skips an event of a key that the cell does not own. A resume gets the notice that an erasure would cause.
    #[cold]
    fn withhold_event(&mut self, unowned: UnownedKey, position: Option<Position>) {
        self.push_pending_frames();
        self.consumers.record_withheld_event(self.out, self.sub, self.session, unowned);

        let session = self.session;
        if let (UnownedKey::Elsewhere, Some(position)) = (unowned, position)
            && self.replay_by_position().is_some_and(|replay| !replay.announced.contains_key(session))
        {
            self.report_gap_once(position);
        }
    }

    fn replay_by_position(&mut self) -> Option<&mut Replay> {
        self.consumers.subscriptions_mut().get_mut(self.sub)?.replay_mut().filter(|own| own.resumes_from_positions())
    }

    /// Appends an event's frame to `pending`, unless it is a duplicate or not permitted. Returns whether it did.
    fn write_event(
        &mut self,
        frames: &mut FrameEncoder,
        cache: &mut ReplayedEventCache,
        parser: &mut Parser,
        event: PageEvent<'_>,
    ) -> bool {
        let PageEvent { raw, position, outline, stored, is_covered } = event;
        if self.consumers.subscriptions().get(self.sub).is_some_and(|sub| sub.pending_gap_checks() > 0) {
            self.push_pending_frames();
            self.consumers.resolve_pending_gap_check(self.out, self.sub, Some(self.session), position, self.note);
        }

        let begun = self.pending.len();
        let carries_cursor = is_covered && self.cursor_framing().is_some() && self.cursor.is_some();
        let id = if carries_cursor { Some(stored.arrival) } else { None };

        let known_text = if self.plain && outline.capture <= self.ceiling {
            Some(raw)
        } else {
            self.shared_class.and_then(|class| cache.get(class, stored.arrival, raw))
        };
        if let Some((kind, text)) = outline.kind(raw).zip(known_text) {
            self.append_event(id, position.map(|at| (self.session, at)), kind, text);
        } else {
            let Ok(event) = parser.parse(raw) else { return false };
            let others =
                self.coverage.as_mut().filter(|_| !self.was_withheld).and_then(|others| others.get_mut(&self.owner));
            if others.is_some_and(|others| others.is_duplicate(self.consumers, &event, stored))
                || self.is_command_routed_to_this_consumer(&event, stored.arrival)
            {
                return false;
            }

            let Some(granted) = self.filter.granted_level(&event) else { return false };
            frames.reset_for_new_event(None);
            let text = frames.event_json(&event, Ceiling::new(self.ceiling, granted));
            if let Some(class) = self.shared_class {
                cache.insert(class, stored.arrival, raw, text);
            }
            self.append_event(id, event.session().zip(event.position()), event.kind(), text);
        }

        let len = message::length_as_u32(self.pending.get(begun..).unwrap_or_default());
        self.uncovered_bytes = if id.is_some() { 0 } else { self.uncovered_bytes + len as usize };
        if let Some(consumer) = self.consumers.subscriptions_mut().consumer_mut(self.conn) {
            consumer.advance_position_log_offset(len);
            if let (Some(name), Some(position)) = (&self.interned_name, position) {
                consumer.record_position(std::iter::once(self.sub), len, name, position);
            }
        }

        if self.pending.len() >= RUN_BYTES {
            self.push_pending_frames();
        }
        true
    }

    /// Returns the framing of an SSE stream with cursors.
    fn cursor_framing(&self) -> Option<StreamFraming> {
        match self.binding {
            Binding::Stream(framing) if self.cursors => Some(framing),
            _ => None,
        }
    }

    /// Appends an event's frame. On an SSE stream with cursors, its id is the cursor that covers `arrival`, if given.
    fn append_event(&mut self, arrival: Option<u64>, at: Option<(&str, Position)>, kind: &str, data: &[u8]) {
        let Some(framing) = self.cursor_framing() else {
            return append_frame(self.pending, self.binding, at, kind, data);
        };
        let id = self.cursor.as_mut().zip(arrival).map(|(cursor, arrival)| {
            advance_owner_cursors(cursor, &self.scope, arrival);
            cursor.text(self.cursor_scope)
        });
        cursor::append_sse_event(self.pending, framing, id, data);
    }

    fn push_pending_frames(&mut self) {
        if !self.pending.is_empty()
            && let Some(consumer) = self.consumers.subscriptions_mut().consumer_mut(self.conn)
            && !consumer.has_ended()
        {
            consumer.push_replay_frames(self.out, self.pending);
            self.consumers.compact_positions(self.out, self.conn);
        }
        self.pending.clear();
        // Release the memory of a very large event.
        self.pending.shrink_to(2 * RUN_BYTES);
    }

    /// Reports a gap, unless it was already reported. `earliest` rises with every further loss, so it identifies the
    /// gap.
    fn report_gap_once(&mut self, earliest: Position) {
        let sub = self.sub;
        let session = self.session;
        let replay = self.consumers.subscriptions_mut().get_mut(sub).and_then(Subscription::replay_mut);
        let known = replay.and_then(|replay| replay.announced.insert(session.into(), earliest));
        if known == Some(earliest) {
            return;
        }
        if visibility::filter_reveals_session(&self.filter, session, self.note.agent) {
            self.consumers.send_replay_exhausted(self.out, sub, session, earliest);
        } else {
            self.consumers.defer_gap_notice(self.out, sub, session, earliest);
        }
    }

    /// Returns whether the event is a command that was routed to this connection after the subscription began (§7).
    fn is_command_routed_to_this_consumer(&self, event: &Event<'_>, arrival: u64) -> bool {
        let subscriptions = self.consumers.subscriptions();
        let commands = subscriptions.consumer(self.conn).and_then(Consumer::delivered_commands);
        let covered = subscriptions.get(self.sub).and_then(Subscription::covered_events_for_dedup);
        event.scope() == Scope::Command
            && commands.is_some_and(|commands| commands.contains(&event.fingerprint()))
            && covered.and_then(|covered| covered.since.get(self.owner)).is_some_and(|since| arrival > since)
    }
}

fn advance_owner_cursors(cursor: &mut LiveCursor, scope: &[(CoreId, u64)], arrival: u64) {
    scope.iter().for_each(|(owner, until)| cursor.advance_owner_to(*owner, arrival.min(*until)));
}

fn session_name(page: &Page, name: (u32, u32)) -> &str {
    std::str::from_utf8(page.item_bytes(name)).unwrap_or_default()
}
