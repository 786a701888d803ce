//! Sends the stream's events to the cores that own their sessions, in batches and within a memory limit.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use crate::cluster::ClusterContext;
use crate::cluster::claims::ClaimTable;
use crate::cluster::stream_writer::EventRun;
use crate::engine::service::{ConnId, CoreId};
use crate::relay::event::Event;
use crate::relay::mail::claim::ClusterClaimUpdate;
use crate::relay::mail::cluster::{ClusterMail, FeedItem};
use crate::relay::mail::{BatchReceipt, CommandRoute, OwnerBatch, SharedByteCount};

/// Reading pauses while the cores have this many bytes left to apply.
const UNAPPLIED_BYTES_MAX: usize = 8 << 20;
/// Batches with fewer events are copied, so that neighbouring ones merge and share one fan-out.
const WHOLE_BATCH_EVENTS_MIN: usize = 8;

pub(super) struct CoreDispatch {
    context: Arc<ClusterContext>,
    /// Unsent items, by core.
    items: Vec<Vec<FeedItem>>,
    unapplied: SharedByteCount,
}

impl CoreDispatch {
    pub(super) fn new(context: Arc<ClusterContext>) -> Self {
        let items = context.shared.owners.all_cores().map(|_| Vec::new()).collect();
        Self { context, items, unapplied: SharedByteCount::default() }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.unapplied.get() < UNAPPLIED_BYTES_MAX
    }

    /// Queues an event. `target` is the local connection that has already received it as a command.
    pub(super) fn queue_event(&mut self, event: Event<'_>, arrival: u64, target: Option<(CoreId, ConnId)>) {
        self.add_to_catalog([event], arrival);
        let shared = &self.context.shared;
        let owner = shared.owners.owner_of(event.session().unwrap_or_else(|| event.agent()));
        let items = &mut self.items[usize::from(owner.0)];
        let tick = shared.take_ticks(1);
        if let Some(FeedItem::Events(last)) = items.last_mut()
            && last.arrival + last.batch.len() as u64 + 1 == arrival
            && (last.routed.is_none() && target.is_none())
            && last.batch.len() < shared.budgets.batch_events
            && last.batch.bytes_len() + event.raw().len() <= shared.limits.stage_bytes()
        {
            return last.batch.push(event);
        }
        // The owner reports new sessions once: in the command's answer, or else in the acknowledgement.
        let routed = target.map(|target| CommandRoute { sender: (CoreId::OUTSIDE, target.1), target });
        let acknowledge = routed.is_none().then_some(BatchReceipt::Live);
        let mut owned =
            OwnerBatch { first_tick: tick, arrival: arrival - 1, routed, acknowledge, ..OwnerBatch::default() };
        owned.batch.push(event);
        items.push(FeedItem::Events(Box::new(owned)));
    }

    /// Queues a question of the principal with the key `asker`. It follows a note, so it begins a batch.
    pub(super) fn queue_question(&mut self, event: Event<'_>, arrival: u64, asker: u64) {
        self.queue_event(event, arrival, None);
        let owner = self.context.shared.owners.owner_of(event.session().unwrap_or_default());
        if let Some(FeedItem::Events(owned)) = self.items[usize::from(owner.0)].last_mut() {
            owned.asker = asker;
        }
    }

    /// Tells a session's owner of its latest claimant's key, and whether it is claimed now, in case it has a question.
    pub(super) fn notify_claim_change(&mut self, session: &str, client: Option<&str>, claims: &ClaimTable) {
        let is_held = claims.holders(session).next().is_some();
        let update = ClusterClaimUpdate { session: session.into(), client: client.map(Box::from), is_held };
        self.queue_for_core(self.context.shared.owners.owner_of(session), FeedItem::Claim(Box::new(update)));
    }

    /// Queues events that this relay published. `arrival` is the first event's number.
    pub(super) fn queue_own_events(&mut self, run: EventRun, arrival: u64) {
        if run.range.len() < run.batch.len().max(WHOLE_BATCH_EVENTS_MIN) {
            return run.events().zip(arrival..).for_each(|(event, arrival)| self.queue_event(event, arrival, None));
        }
        self.add_to_catalog(run.events(), arrival);
        let shared = &self.context.shared;
        let batch = Arc::unwrap_or_clone(run.batch);
        // All events of a published batch have the same owner.
        let first = batch.event(0);
        let owner = shared.owners.owner_of(first.session().unwrap_or_else(|| first.agent()));
        let first_tick = shared.take_ticks(batch.len());
        let acknowledge = Some(BatchReceipt::Live);
        let owned = OwnerBatch { batch, first_tick, arrival: arrival - 1, acknowledge, ..OwnerBatch::default() };
        self.queue_for_core(owner, FeedItem::Events(Box::new(owned)));
    }

    /// Adds events to the catalog, before any core can know of them. `arrival` is the first event's number.
    fn add_to_catalog<'a>(&self, events: impl IntoIterator<Item = Event<'a>>, arrival: u64) {
        let mut catalog = self.context.catalog();
        for (event, arrival) in events.into_iter().zip(arrival..) {
            catalog.mark_suspect_jumps(&event, &self.context.link.suspect_jumps);
            catalog.add_event(&event, arrival);
        }
        self.context.link.disordered.store(catalog.last_possibly_disordered_arrival(), Ordering::Release);
    }

    /// Sends every owner the arrival number at which reading begins. A replay includes only events up to its owner's
    /// newest number, so an owner that has received no event yet would otherwise leave out the stream's older history.
    pub(super) fn send_start_arrival_to_owners(&mut self, arrival: u64) {
        self.queue_for_all_cores(|| {
            FeedItem::Events(Box::new(OwnerBatch { arrival: arrival - 1, ..OwnerBatch::default() }))
        });
        self.flush();
    }

    pub(super) fn queue_for_core(&mut self, core: CoreId, item: FeedItem) {
        self.items[usize::from(core.0)].push(item);
    }

    pub(super) fn queue_for_all_cores(&mut self, item: impl Fn() -> FeedItem) {
        self.items.iter_mut().for_each(|items| items.push(item()));
    }

    pub(super) fn flush(&mut self) {
        let weight = |item: &FeedItem| match item {
            FeedItem::Events(events) => events.batch.weight(),
            _ => size_of::<FeedItem>(),
        };
        for (core, items) in (0..).map(CoreId).zip(&mut self.items).filter(|(_, items)| !items.is_empty()) {
            let charge = self.unapplied.add_until_dropped(items.iter().map(weight).sum());
            self.context.send_notice_to_core(core, ClusterMail::Feed(std::mem::take(items), charge));
        }
    }

    /// Makes every core end its streams and WebSockets.
    pub(super) fn disconnect_all_clients(&self) {
        for core in self.context.shared.owners.all_cores() {
            self.context.send_notice_to_core(core, ClusterMail::DismissAll(self.unapplied.add_until_dropped(1)));
        }
    }

    /// Makes `core` fail the request that `receipt` identifies, because NATS cannot store one of its events.
    pub(super) fn reject_oversized_request(&self, core: CoreId, receipt: Option<BatchReceipt>) {
        let charge = self.unapplied.add_until_dropped(1);
        if let Some(BatchReceipt::Post(post)) = receipt {
            self.context.link.oversized_posts.lock().unwrap_or_else(PoisonError::into_inner).push((core, post, charge));
            self.context.send_notice_to_core(core, ClusterMail::Unavailable);
        } else {
            // A batch mixes the events of a core's WebSockets. None of them may get a pong that confirms the event.
            self.context.send_notice_to_core(core, ClusterMail::DismissAll(charge));
        }
    }

    /// Waits until the cores have applied everything that was sent to them.
    pub(super) async fn wait_until_cores_applied_all(&mut self) {
        self.flush();
        while self.unapplied.get() > 0 {
            wait_for_cores().await;
        }
    }
}

/// Gives the cores time to apply what they were sent.
pub(super) async fn wait_for_cores() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}
