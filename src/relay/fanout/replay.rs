//! The fan-out's side of a replay: requests pages from one owner after another (protocol §3, §9; `relay/replay/`).
//!
//! An owner's next page is requested when the write queue has drained and the core has a free slot
//! (`page_limiter.rs`). A connection's replays run one at a time, and skip events that another of its subscriptions
//! delivers (`replay_dedup.rs`). A client with a read rate also waits for that (`relay/read_rate.rs`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::ops::metrics::CoreMetrics;
use crate::ops::principals::ReadLimit;
use crate::protocol::paging::PageStep;

use crate::relay::event::Parser;
use crate::relay::fanout::consumer::Consumer;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::page_delivery::PageDelivery;
use crate::relay::fanout::page_limiter::PageRequestLimiter;
use crate::relay::fanout::replayed_events::ReplayedEventCache;
use crate::relay::fanout::subscription::ReplayPriority;
use crate::relay::filter::Filter;
use crate::relay::frames::FrameEncoder;
use crate::relay::mail::read_progress::ReadProgress;
use crate::relay::mail::replay_page::{Page, PageBuffers, PageItem, PageRequest, PageRequester};
use crate::relay::mail::{OwnerInput, RelayMail, RelayMailQueue, SubRef};
use crate::relay::read_rate::{self, PausedReplays};
use crate::relay::shared::Shared;

const PAGE_MEMORY_KEPT: usize = 4;
/// The size of the cache of replayed events, in pages.
const CACHED_PAGES: usize = 4;

/// One core's replay delivery, with buffers that are reused for each page.
#[derive(Debug)]
pub(crate) struct ReplayDelivery {
    shared: Arc<Shared>,
    metrics: Arc<CoreMetrics>,
    frames: Vec<u8>,
    cache: ReplayedEventCache,
    /// The buffers of delivered pages, for the next requests.
    memory: Vec<PageBuffers>,
    /// How often a replay has let the others of its connection go first.
    yields: u64,
    page_limiter: PageRequestLimiter,
    paused: PausedReplays,
    /// The read rates to which the pages in flight count. A page counts even if its subscription has ended.
    charged_pages: HashMap<SubRef, ReadLimit>,
    /// For each owner, the arrival number of the last live event that this core has received.
    newest_live: Box<[u64]>,
}

impl ReplayDelivery {
    #[must_use]
    pub(crate) fn new(shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        let page_limiter = PageRequestLimiter::new(shared.budgets.max_pages_in_flight());
        let newest_live = vec![0; shared.owners.cores()].into();
        let paused = PausedReplays::default();
        let cache = ReplayedEventCache::new(CACHED_PAGES * shared.limits.page_bytes());
        Self {
            shared,
            metrics,
            frames: Vec::new(),
            cache,
            memory: Vec::new(),
            yields: 0,
            page_limiter,
            paused,
            charged_pages: HashMap::new(),
            newest_live,
        }
    }

    /// Returns when a replay that waits for its client's read rate may continue.
    pub(super) fn next_deadline(&self) -> Option<Deadline> {
        self.paused.next_deadline()
    }

    /// Continues a limited number of the paused replays that are due.
    #[cold]
    pub(super) fn continue_paused_replays(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        sent: &mut RelayMailQueue,
    ) {
        for _ in 0..self.shared.budgets.max_pages_in_flight() {
            let Some(conn) = self.paused.pop_due(out.now()) else { return };
            self.continue_replay(out, consumers, sent, conn);
        }
    }

    /// Records that this core has begun to deliver an owner's events up to `arrival`.
    pub(super) fn record_live_arrival(&mut self, owner: CoreId, arrival: u64) {
        if let Some(newest) = self.newest_live.get_mut(usize::from(owner.0)) {
            *newest = arrival;
        }
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.page_limiter.is_idle() && self.charged_pages.is_empty()
    }

    pub(crate) fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
    }

    /// Advances a connection's current replay, if any: requests the next page when it is due, or ends the replay.
    pub(crate) fn continue_replay(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        sent: &mut RelayMailQueue,
        conn: ConnId,
    ) {
        while let Some(sub) = consumers.subscriptions().current_replay(conn) {
            if consumers.subscriptions().consumer(conn).is_none_or(Consumer::has_ended) {
                return;
            }

            let Some(subscription) = consumers.subscriptions_mut().get_mut(sub) else { return };
            let class = subscription.delivery_class_id();
            if subscription.replay_mut().is_some_and(|replay| replay.paging.is_finished()) {
                subscription.queue_next_owner(&self.newest_live);
            }

            let Some(replay) = subscription.replay_mut() else { return };
            let uses_cursors = replay.cursors.is_some();
            // An owner's first page does not wait for a drain, and owners can fall behind again and again.
            if uses_cursors && !replay.paging.is_finished() && out.queued_bytes(conn) > self.shared.limits.page_bytes()
            {
                return out.notify_drained(conn);
            }

            let limit = replay.read_limit.clone().filter(|_| replay.reads_past_events_next());
            if let Some(limit) = &limit
                && self.paused.pause_if_over_rate(conn, limit, out.now())
            {
                return;
            }

            // In a cluster, a page for positions may have to wait for NATS, which must not hold up other replays.
            let is_limited = uses_cursors || !self.shared.limits.cluster;
            if is_limited && replay.paging.next_request().is_some() && !self.page_limiter.acquire_or_queue(conn, sub) {
                return;
            }

            match replay.paging.next_step() {
                PageStep::Query(owner, progress) => {
                    self.charged_pages.extend(limit.map(|limit| (sub, limit)));
                    consumers.subscriptions_mut().update(sub, |own| own.set_replay_priority(ReplayPriority::Running));
                    let Some(class) = consumers.delivery_classes().class(class) else { return };
                    return request_page(
                        sent,
                        owner,
                        (sub, &class.key().filter),
                        progress,
                        self.memory.pop().unwrap_or_default(),
                    );
                }
                PageStep::Wait => return,
                PageStep::Over if uses_cursors => consumers.on_all_owners_replayed(out, sub),
                PageStep::Over if replay.live => {
                    consumers.end_replay(out, sub);
                    consumers.update_class_membership(out, sub);
                }
                PageStep::Over => {
                    if consumers.subscriptions_mut().consumer_mut(conn).is_some_and(Consumer::end_delivery) {
                        out.complete_event_stream(conn, b": replay-complete\n\n");
                    }
                    return;
                }
            }
        }

        if let Some(consumer) = consumers.subscriptions_mut().consumer_mut(conn)
            && consumer.delivered_commands().is_some()
        {
            self.shared.update_reserved_bytes(&self.metrics, consumer.delivered_command_bytes(), 0);
            consumer.clear_delivered_commands();
        }
    }

    /// Queues a page's frames for its subscription. The owner's next page is requested once they have drained.
    /// Returns the work spent on finding duplicates.
    #[expect(clippy::too_many_arguments, reason = "the arguments are separate borrows of the fan-out's state")]
    pub(crate) fn on_page(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        frames: &mut FrameEncoder,
        sent: &mut RelayMailQueue,
        parser: &mut Parser,
        owner: CoreId,
        sub: SubRef,
        mut page: Page,
    ) -> usize {
        let mut next = page.next.take();
        let subscription = consumers.subscriptions().get(sub);

        // A page that moves from owner to owner is filled first, so that short sessions do not cost a write each.
        if let Some(class) =
            subscription.and_then(|subscription| consumers.delivery_classes().class(subscription.delivery_class_id()))
            && page.size_bytes() < self.shared.limits.page_bytes() / 2
            && subscription
                .and_then(|own| consumers.subscriptions().consumer(own.conn()))
                .is_some_and(|own| !own.has_ended())
            && let Some(progress) = next.take_if(|next| next.next_owner().is_some_and(|next| next != owner))
        {
            let memory = PageBuffers { items: page.items, bytes: page.bytes };
            request_page(sent, owner, (sub, &class.key().filter), progress, memory);
            return 0;
        }

        self.page_limiter.release(sub);
        if let Some(limit) = self.charged_pages.remove(&sub) {
            read_rate::charge_page(&limit, page.bytes.len(), page.scanned, out.now());
        }

        // The owner has already counted the page's deferred gap checks. Those that are not stored are subtracted again.
        let mut unstored = page.items.iter().filter(|item| matches!(item, PageItem::Unknown { .. })).count();
        let mut dedup_work = 0;
        if subscription.is_some() {
            let owners = &self.shared.owners;
            if let Some(mut delivery) = PageDelivery::new(out, consumers, &mut self.frames, &page, (owner, owners), sub)
            {
                unstored -= delivery.queue_page_frames(frames, &mut self.cache, parser, &self.metrics);
                dedup_work = delivery.dedup_work();
            }
            self.continue_after_page(out, consumers, sent, owner, sub, next);
        }
        if unstored > 0 {
            self.shared.counts.gap_checks.fetch_sub(unstored, Ordering::Relaxed);
        }

        if self.memory.len() < PAGE_MEMORY_KEPT {
            self.memory.push(page.into_buffers(self.shared.limits.page_bytes()));
        }

        while let Some(conn) = self.page_limiter.admit_next_waiting_connection() {
            self.continue_replay(out, consumers, sent, conn);
        }

        dedup_work
    }

    /// Frees the page slot of a subscription whose page will not arrive.
    pub(super) fn abandon_page_request(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        sent: &mut RelayMailQueue,
        sub: SubRef,
    ) {
        self.page_limiter.release(sub);
        self.charged_pages.remove(&sub);
        while let Some(conn) = self.page_limiter.admit_next_waiting_connection() {
            self.continue_replay(out, consumers, sent, conn);
        }
    }

    fn continue_after_page(
        &mut self,
        out: &mut dyn Outbox,
        consumers: &mut Consumers,
        sent: &mut RelayMailQueue,
        owner: CoreId,
        sub: SubRef,
        mut next: Option<ReadProgress>,
    ) {
        consumers.fit_page_request_to_memory(sub, next.as_mut());
        let Some(subscription) = consumers.subscriptions_mut().get_mut(sub) else { return };
        let conn = subscription.conn();
        let Some(replay) = subscription.replay_mut() else { return };

        let has_ended_round = next.as_ref().is_some_and(ReadProgress::is_between_replay_rounds);
        let uses_cursors = replay.cursors.is_some();
        let has_more = replay.paging.on_page(next);
        let yields = has_ended_round && replay.can_yield_to_other_replays();

        // An owner that gets events faster than the consumer reads must not keep the others waiting.
        if has_ended_round {
            replay.paging.move_current_core_to_back();
        }

        // After a joint read, each owner still has to catch up.
        if !has_more && !std::mem::take(&mut replay.is_joint) {
            subscription.on_owner_replayed(owner);
        }
        if has_ended_round || (uses_cursors && !has_more) {
            subscription.queue_next_owner(&self.newest_live);
        }

        if yields {
            self.yields += 1;
            let priority = ReplayPriority::Yielded(self.yields);
            consumers.subscriptions_mut().update(sub, |own| own.set_replay_priority(priority));
        }

        consumers.update_replay_memory_charge(sub);
        if has_more {
            out.notify_drained(conn);
        } else {
            self.continue_replay(out, consumers, sent, conn);
        }
    }
}

/// Sends a page request to `owner`, unless the read has moved on to another owner.
fn request_page(
    sent: &mut RelayMailQueue,
    owner: CoreId,
    (sub, filter): (SubRef, &Arc<Filter>),
    progress: ReadProgress,
    memory: PageBuffers,
) {
    let owner = progress.next_owner().unwrap_or(owner);
    let request =
        PageRequest { requester: PageRequester::Subscription(sub), filter: Arc::clone(filter), progress, memory };
    sent.push_back((owner, RelayMail::Owner(OwnerInput::ReadPage(Box::new(request)))));
}
