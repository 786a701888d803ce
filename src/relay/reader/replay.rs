//! The reader's side of a replay: requests pages from one owner after another (protocol §3, §9; `owner/replay.rs`).
//!
//! An owner's next page is requested when the write queue has drained and the connection's turn has come
//! (`page_turns.rs`). A connection's replays run one at a time, and skip events that another of its subscriptions
//! delivers (`coverage.rs`).
//!
//! Invariant: a notice follows the events before it, so a page's pending frames are queued first.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::ops::metrics::CoreMetrics;
use crate::protocol::binding::Binding;
use crate::protocol::paging::PageStep;
use crate::wire::http1::chunk::StreamFraming;

use crate::relay::cursor::LiveCursor;
use crate::relay::event::{Capture, Event, Outline, Parser, Position, Scope};
use crate::relay::filter::grants::GrantList;
use crate::relay::frames::{Frames, append_frame, cursor, message};
use crate::relay::mail::page::{
    Cursor, Page, PageItem, PageMemory, PageRequest, PageRequester, ReplayPhase, SessionNote,
};
use crate::relay::mail::{OwnerInput, RelayMail, RelayMailQueue, SubRef};
use crate::relay::owner::visibility;
use crate::relay::reader::consumer::Consumer;
use crate::relay::reader::consumers::Consumers;
use crate::relay::reader::coverage::{Coverage, StoredAt};
use crate::relay::reader::page_turns::PageTurns;
use crate::relay::reader::subscription::{PendingGap, ReplayTurn, Subscription};
use crate::relay::shared::Shared;

/// A page's frames are queued in pieces of about this size, which fit in shared delivery blocks. A longer piece would
/// need a dedicated block.
const RUN_BYTES: usize = 32 << 10;
/// A cursor subscription's replay sends a cursor after this many bytes of events that carry none.
const UNCOVERED_BYTES_MAX: usize = if cfg!(test) { 400 } else { 8 << 10 };
const PAGE_MEMORY_KEPT: usize = 4;

/// One core's replay delivery, with buffers that are reused for each page.
#[derive(Debug)]
pub struct Replays {
    shared: Arc<Shared>,
    metrics: Arc<CoreMetrics>,
    frames: Vec<u8>,
    /// The buffers of delivered pages, for the next requests.
    memory: Vec<PageMemory>,
    /// How often a replay has let the others of its connection go first.
    yields: u64,
    turns: PageTurns,
    /// For each owner, the arrival number of the last live event that this core has received.
    newest_live: Box<[u64]>,
}

impl Replays {
    #[must_use]
    pub fn new(shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        let (turns, newest_live) =
            (PageTurns::new(shared.budgets.pages_in_flight()), vec![0; shared.owners.cores()].into());
        Self { shared, metrics, frames: Vec::new(), memory: Vec::new(), yields: 0, turns, newest_live }
    }

    /// Records that this core has begun to deliver an owner's events up to `arrival`.
    pub(super) fn note_live_events(&mut self, owner: CoreId, arrival: u64) {
        if let Some(newest) = self.newest_live.get_mut(usize::from(owner.0)) {
            *newest = arrival;
        }
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.turns.is_idle()
    }

    pub fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
    }

    /// Advances a connection's current replay, if any: requests the next page when it is due, or ends the replay.
    pub fn continue_replay(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        sent: &mut RelayMailQueue,
        conn: ConnId,
    ) {
        while let Some(sub) = consumers.subscriptions().replaying(conn) {
            if consumers.subscriptions().consumer(conn).is_none_or(Consumer::has_ended) {
                return;
            }
            let Some(subscription) = consumers.subscriptions_mut().get_mut(sub) else { return };
            let class = subscription.class();
            if subscription.replay_mut().is_some_and(|replay| replay.paging.is_over()) {
                subscription.queue_next_owner(&self.newest_live);
            }
            let Some(replay) = subscription.replay_mut() else { return };
            let uses_cursors = replay.cursors.is_some();
            // An owner's first page does not wait for a drain, and owners can fall behind again and again.
            if uses_cursors && !replay.paging.is_over() && out.queued_bytes(conn) > self.shared.limits.page_bytes() {
                return out.notify_drained(conn);
            }
            // In a cluster, a page for positions may have to wait for NATS, which must not hold up other replays.
            let takes_turns = uses_cursors || !self.shared.limits.cluster;
            if takes_turns && replay.paging.is_due() && !self.turns.begin(conn, sub) {
                return;
            }
            match replay.paging.go_on() {
                PageStep::Ask(owner, cursor) => {
                    replay.turn = ReplayTurn::Running;
                    let Some(class) = consumers.classes().class(class) else { return };
                    let (filter, memory) = (class.key().filter.clone(), self.memory.pop().unwrap_or_default());
                    let requester = PageRequester::Subscription(sub);
                    let request = Box::new(PageRequest { requester, filter, cursor, memory });
                    return sent.push_back((owner, RelayMail::Owner(OwnerInput::ReadPage(request))));
                }
                PageStep::Wait => return,
                PageStep::Over if uses_cursors => consumers.on_owners_read(out, sub),
                PageStep::Over if replay.live => {
                    consumers.end_replay(out, sub);
                    consumers.update_membership(out, sub);
                }
                PageStep::Over => {
                    if consumers.subscriptions_mut().consumer_mut(conn).is_some_and(Consumer::end) {
                        out.end_event_stream(conn, b": replay-complete\n\n");
                    }
                    return;
                }
            }
        }
        if let Some(consumer) = consumers.subscriptions_mut().consumer_mut(conn)
            && consumer.commands().is_some()
        {
            self.shared.remember(&self.metrics, consumer.command_bytes(), 0);
            consumer.forget_commands();
        }
    }

    /// Queues a page's frames for its subscription. The owner's next page is requested once they have drained.
    #[expect(clippy::too_many_arguments, reason = "the arguments are separate borrows of the reader's state")]
    pub fn on_page(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut Frames,
        sent: &mut RelayMailQueue,
        parser: &mut Parser,
        owner: CoreId,
        sub: SubRef,
        mut page: Page,
    ) {
        let next = page.next.take();
        self.turns.end(sub);
        self.store_gap_checks(consumers, sub, &page);
        if let Some(conn) = consumers.subscriptions().get(sub).map(Subscription::conn) {
            if let Some(mut delivery) = PageDelivery::new(out, consumers, &mut self.frames, &page, owner, sub, conn) {
                delivery.run(frames, parser, &self.metrics);
            }
            self.after_page(out, consumers, sent, owner, sub, next);
        }
        if self.memory.len() < PAGE_MEMORY_KEPT {
            self.memory.push(page.into_memory(self.shared.limits.page_bytes()));
        }
        while let Some(conn) = self.turns.next_waiting() {
            self.continue_replay(out, consumers, sent, conn);
        }
    }

    /// Ends the turn of a subscription whose page will not arrive.
    pub(super) fn abandon_page(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        sent: &mut RelayMailQueue,
        sub: SubRef,
    ) {
        self.turns.end(sub);
        while let Some(conn) = self.turns.next_waiting() {
            self.continue_replay(out, consumers, sent, conn);
        }
    }

    fn after_page(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        sent: &mut RelayMailQueue,
        owner: CoreId,
        sub: SubRef,
        mut next: Option<Cursor>,
    ) {
        consumers.fit_walk(sub, next.as_mut());
        let Some(subscription) = consumers.subscriptions_mut().get_mut(sub) else { return };
        let conn = subscription.conn();
        let Some(replay) = subscription.replay_mut() else { return };
        let phase = next.as_ref().map(|cursor| &cursor.phase);
        let has_ended_round = matches!(phase, Some(ReplayPhase::Resume(walk)) if walk.is_between_rounds());
        let (uses_cursors, has_more) = (replay.cursors.is_some(), replay.paging.on_page(next));
        // An owner that gets events faster than the consumer reads must not keep the others waiting.
        if has_ended_round {
            replay.paging.rotate();
            if replay.can_yield() {
                self.yields += 1;
                replay.turn = ReplayTurn::Yielded(self.yields);
            }
        }
        if !has_more {
            subscription.on_owner_replayed(owner);
        }
        if has_ended_round || (uses_cursors && !has_more) {
            subscription.queue_next_owner(&self.newest_live);
        }
        consumers.charge_growth(sub);
        if has_more {
            out.notify_drained(conn);
        } else {
            self.continue_replay(out, consumers, sent, conn);
        }
    }

    /// Stores a page's deferred gap checks in its subscription. The owner has already counted them, so those that are
    /// not stored are subtracted again.
    fn store_gap_checks(&self, consumers: &mut Consumers, sub: SubRef, page: &Page) {
        let mut session: &str = "";
        let mut forgotten = 0;
        for item in &page.items {
            match *item {
                PageItem::Session { name, .. } => session = text(page, name),
                PageItem::Unknown { asked } => {
                    let subscription = consumers.subscriptions_mut().get_mut(sub);
                    let is_new = subscription
                        .is_some_and(|subscription| subscription.defer_gap_check(session, PendingGap::After(asked)));
                    forgotten += usize::from(!is_new);
                }
                PageItem::Exhausted { .. } | PageItem::Gap(_) | PageItem::Covered(_) | PageItem::Event { .. } => {}
            }
        }
        self.shared.counts.judgements.fetch_sub(forgotten, Ordering::Relaxed);
    }
}

struct PageDelivery<'a> {
    out: &'a mut dyn Outbox,
    consumers: &'a mut Consumers,
    /// Frames that are counted in the position log but not yet queued.
    pending: &'a mut Vec<u8>,
    page: &'a Page,
    owner: CoreId,
    sub: SubRef,
    conn: ConnId,
    binding: Binding,
    ceiling: Capture,
    cursors: bool,
    /// The consumer's cursor, if this page can advance it.
    cursor: Option<LiveCursor>,
    /// The arrival number up to which the items so far cover the owner's events, or 0.
    covered: u64,
    /// Bytes of events queued since the last cursor.
    uncovered_bytes: usize,
    /// The subscriber's read grants, which may lower the ceiling of each event.
    grants: Option<GrantList>,
    /// The events that the connection's other subscriptions deliver. `None` if it has no other.
    coverage: Option<Coverage>,
    /// Whether events need no check for duplicates or grants, and so may be framed without parsing.
    plain: bool,
    session: &'a str,
    note: SessionNote,
    /// The session's interned name, if its positions are logged.
    interned_name: Option<Arc<str>>,
}

#[derive(Debug, Clone, Copy)]
struct PageEvent<'a> {
    raw: &'a [u8],
    position: Option<Position>,
    outline: Outline,
    stored: StoredAt,
    /// Whether the event's arrival number covers exactly the events so far.
    is_covered: bool,
}

impl<'a> PageDelivery<'a> {
    fn new(
        out: &'a mut dyn Outbox,
        consumers: &'a mut Consumers,
        pending: &'a mut Vec<u8>,
        page: &'a Page,
        owner: CoreId,
        sub: SubRef,
        conn: ConnId,
    ) -> Option<Self> {
        let subscription = consumers.subscriptions().get(sub)?;
        let (class, (cursor, uncovered_bytes)) = (subscription.class(), subscription.replay_cursor(consumers.cursor()));
        let key = consumers.classes().class(class)?.key();
        let (ceiling, cursors, grants) = (key.ceiling, key.cursors, key.filter.grants().cloned());
        let consumer = consumers.subscriptions_mut().consumer_mut(conn)?;
        let (binding, alone) = (consumer.binding(), consumer.subs().len() == 1);
        if consumer.has_unreported_drops() {
            // Live events of other subscriptions were dropped since the page was requested.
            consumer.announce_dropped(|conn, bytes, mark| out.push_always(conn, bytes, mark));
        }
        let plain = alone && consumer.commands().is_none() && grants.is_none();
        let coverage = (!alone).then(|| Coverage::new(consumers, conn, sub, owner));
        let (session, note, interned_name) = ("", SessionNote::default(), None);
        Some(Self {
            out,
            consumers,
            pending,
            page,
            owner,
            sub,
            conn,
            binding,
            ceiling,
            cursors,
            cursor,
            covered: 0,
            uncovered_bytes,
            grants,
            coverage,
            plain,
            session,
            note,
            interned_name,
        })
    }

    fn run(&mut self, frames: &mut Frames, parser: &mut Parser, metrics: &CoreMetrics) {
        let page = self.page;
        for (index, item) in page.items.iter().enumerate() {
            match *item {
                PageItem::Session { name, note } => self.begin_session(text(page, name), note),
                PageItem::Covered(arrival) => self.cover(arrival),
                PageItem::Exhausted { earliest } => {
                    self.push();
                    self.announce_once(earliest);
                }
                PageItem::Gap(reason) => {
                    self.push();
                    self.consumers.send_gap(self.out, self.sub, reason);
                }
                PageItem::Unknown { .. } => {}
                PageItem::Event { raw, arrival, position, placement, outline } => {
                    let stored = StoredAt { arrival, placement };
                    let is_covered =
                        matches!(page.items.get(index + 1), Some(PageItem::Covered(until)) if *until == arrival);
                    let event = PageEvent { raw: page.slice(raw), position, outline, stored, is_covered };
                    if self.write_event(frames, parser, event) {
                        metrics.deliveries.increment();
                    }
                }
            }
        }
        self.push();
        let replay = self.consumers.subscriptions_mut().get_mut(self.sub).and_then(Subscription::replay_mut);
        if let Some(cursors) = replay.and_then(|replay| replay.cursors.as_mut()) {
            cursors.on_page(self.owner, self.covered, self.uncovered_bytes);
        }
    }

    /// Advances the consumer's cursor to `arrival`, and sends it if many events have come without one.
    fn cover(&mut self, arrival: u64) {
        self.covered = arrival;
        if self.uncovered_bytes < UNCOVERED_BYTES_MAX {
            return;
        }
        self.push();
        let Some(cursor) = &mut self.cursor else { return };
        cursor.advance(self.owner, arrival);
        self.consumers.send_own_cursor(self.out, self.sub, Some(cursor.text()));
        self.uncovered_bytes = 0;
    }

    fn begin_session(&mut self, session: &'a str, note: SessionNote) {
        (self.session, self.note) = (session, note);
        self.interned_name =
            if self.binding == Binding::WebSocket { self.consumers.interned_name(session) } else { None };
        if let Some(others) = &mut self.coverage {
            others.next_session();
        }
    }

    /// Appends an event's frame to `pending`, unless it is a duplicate or not permitted. Returns whether it did.
    fn write_event(&mut self, frames: &mut Frames, parser: &mut Parser, event: PageEvent<'_>) -> bool {
        let PageEvent { raw, position, outline, stored, is_covered } = event;
        if self.consumers.subscriptions().get(self.sub).is_some_and(|sub| sub.pending_gap_checks() > 0) {
            self.push();
            self.consumers.resolve_gap_check(self.out, self.sub, Some(self.session), position, self.note);
        }
        let begun = self.pending.len();
        let cursor_framing = match self.binding {
            Binding::Stream(framing) if self.cursors => Some(framing),
            _ => None,
        };
        let id = Some(stored.arrival).filter(|_| is_covered && cursor_framing.is_some() && self.cursor.is_some());
        match (outline.kind(raw).filter(|_| self.plain && outline.capture <= self.ceiling), cursor_framing) {
            (Some(_), Some(framing)) => self.append_cursor_event(framing, id, raw),
            (Some(kind), None) => {
                append_frame(self.pending, self.binding, position.map(|at| (self.session, at)), kind, raw);
            }
            (None, _) => {
                let Ok(event) = parser.parse(raw) else { return false };
                if self.coverage.as_mut().is_some_and(|others| others.covers(self.consumers, &event, stored))
                    || self.was_routed_here(&event, stored.arrival)
                {
                    return false;
                }
                let granted = self.grants.as_ref().map_or(Some(Capture::Full), |grants| grants.ceiling(&event));
                let Some(granted) = granted else { return false };
                frames.next_event(None);
                let ceiling = self.ceiling.min(granted);
                match cursor_framing {
                    Some(framing) => self.append_cursor_event(framing, id, frames.data(&event, ceiling)),
                    None => frames.append(self.pending, &event, self.binding, ceiling),
                }
            }
        }
        let len = message::length(self.pending.get(begun..).unwrap_or_default());
        self.uncovered_bytes = if id.is_some() { 0 } else { self.uncovered_bytes + len as usize };
        if let Some(consumer) = self.consumers.subscriptions_mut().consumer_mut(self.conn) {
            consumer.count(len);
            if let (Some(name), Some(position)) = (&self.interned_name, position) {
                consumer.note(std::iter::once(self.sub), len, name, position);
            }
        }
        if self.pending.len() >= RUN_BYTES {
            self.push();
        }
        true
    }

    /// Appends the SSE message of a cursor subscription's event. Its id is the cursor that covers `arrival`, if given.
    fn append_cursor_event(&mut self, framing: StreamFraming, arrival: Option<u64>, data: &[u8]) {
        let id = self.cursor.as_mut().zip(arrival).map(|(cursor, arrival)| {
            cursor.advance(self.owner, arrival);
            cursor.text()
        });
        cursor::append_event(self.pending, framing, id, data);
    }

    fn push(&mut self) {
        if !self.pending.is_empty()
            && let Some(consumer) = self.consumers.subscriptions_mut().consumer_mut(self.conn)
            && !consumer.has_ended()
        {
            consumer.push_page(self.out, self.pending);
            self.consumers.compact_positions(self.out, self.conn);
        }
        self.pending.clear();
        // Release the memory of a very large event.
        self.pending.shrink_to(2 * RUN_BYTES);
    }

    /// Reports a gap, unless it was already reported. `earliest` rises with every further loss, so it identifies the
    /// gap.
    fn announce_once(&mut self, earliest: Position) {
        let (sub, session) = (self.sub, self.session);
        let replay = self.consumers.subscriptions_mut().get_mut(sub).and_then(Subscription::replay_mut);
        let known = replay.and_then(|replay| replay.announced.insert(session.into(), earliest));
        if known == Some(earliest) {
            return;
        }
        if self.grants.as_ref().is_none_or(|grants| visibility::reveals(grants, session, self.note.agent)) {
            self.consumers.announce_exhausted(self.out, sub, session, earliest);
        } else {
            self.consumers.defer_gap(self.out, sub, session, earliest);
        }
    }

    /// Returns whether the event is a command that was routed to this connection after the subscription began (§7).
    fn was_routed_here(&self, event: &Event<'_>, arrival: u64) -> bool {
        let subscriptions = self.consumers.subscriptions();
        let commands = subscriptions.consumer(self.conn).and_then(Consumer::commands);
        let covered = subscriptions.get(self.sub).and_then(Subscription::covered);
        event.scope() == Scope::Command
            && commands.is_some_and(|commands| commands.contains(&event.fingerprint()))
            && covered.and_then(|covered| covered.since.get(self.owner)).is_some_and(|since| arrival > since)
    }
}

fn text(page: &Page, name: (u32, u32)) -> &str {
    std::str::from_utf8(page.slice(name)).unwrap_or_default()
}
