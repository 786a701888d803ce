//! One core's part in a cluster.
//!
//! Events, claims and commands go to the cluster thread instead of their session's owner. The owner buffers events when
//! they come back from the stream, so every relay sees one order. A replay begins once every core has caught up with
//! the stream. Outside a cluster, these functions fall back to local handling or do nothing.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread attaches a core"))]

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use crate::base::time::Deadline;
use crate::engine::service::{Admits, ConnId, CoreId, Outbox, Post, Response, Work};
use crate::protocol::core_ownership::{CLUSTER_KEYS, Owners};
use crate::protocol::shares::ACTIVITY;
use crate::protocol::transport_binding::Binding;
use crate::relay::event::Event;
use crate::relay::fanout::consumers::SubscriptionSpec;
use crate::relay::fanout::subscription;
use crate::relay::filter::grants::GrantList;
use crate::relay::history::HistoryRequest;
use crate::relay::ingest::event_too_large_refusal;
use crate::relay::ingest::session_cap::PendingEvictions;
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::cluster::{
    ClaimDetails, ClusterLink, ClusterMail, ClusterRequest, CommandDeliveryResult, FeedItem, ReadFence, RosterQuery,
};
use crate::relay::mail::connection_list::ListKind;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::{ByteCharge, OwnerBatch, OwnerInput, RelayMail};
use crate::relay::owner::store::cluster_unavailable_response;
use crate::relay::session_affinity::Affinity;
use crate::relay::shared::Shared;
use crate::relay::websocket::clients::WebSocketClients;
use crate::relay::{Relay, stream_params};
use crate::store::history::QuestionLoss;

/// How often a core with waiting publishers checks whether the cluster's queue has capacity again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A request that must see every event that any relay has accepted.
#[derive(Debug)]
enum FencedRequest {
    Subscription(SubscriptionSpec),
    History(HistoryRequest),
}

#[derive(Debug)]
pub(in crate::relay) struct CoreCluster {
    link: Arc<ClusterLink>,
    /// Items from the stream. The last item of each message carries the message's charge.
    feed: VecDeque<(FeedItem, Option<ByteCharge>)>,
    /// Requests that wait for the fence with this number.
    subscribing: HashMap<ConnId, (u64, FencedRequest)>,
    fences: u64,
    /// Commands and roster requests in flight.
    unanswered: usize,
    dismissing: Option<ByteCharge>,
    is_draining: bool,
    recheck_at: Option<Deadline>,
    /// Whether the queue caused backpressure in this iteration. Otherwise no timer is needed for `recheck_at`.
    /// Only this core uses the flag. It is atomic so that `Relay` stays `Sync`.
    caused_backpressure: AtomicBool,
}

impl CoreCluster {
    /// Returns which publishers the cluster's queue has capacity for.
    pub(in crate::relay) fn queue_admission_level(&self) -> Admits {
        let admits = Admits::for_queue_size(self.link.queued.get(), self.link.queued_bytes_max);
        if admits != Admits::Everything {
            self.caused_backpressure.store(true, Ordering::Relaxed);
        }
        admits
    }

    fn is_available(&self) -> bool {
        self.link.is_available.load(Ordering::Acquire)
    }

    pub(in crate::relay) fn is_idle(&self) -> bool {
        self.unanswered == 0 && self.subscribing.is_empty()
    }

    pub(in crate::relay) fn next_deadline(&self) -> Option<Deadline> {
        if self.caused_backpressure.load(Ordering::Relaxed) { self.recheck_at } else { None }
    }

    /// Stops buffering events from the stream. Other relays keep publishing, so the drain would otherwise never end.
    pub(in crate::relay) fn on_drain(&mut self) {
        self.is_draining = true;
    }

    /// Returns whether a connection's request waits for this relay to catch up with the stream.
    pub(in crate::relay) fn is_catching_up(&self, conn: ConnId) -> bool {
        self.subscribing.contains_key(&conn)
    }

    pub(in crate::relay) fn on_connection_closed(&mut self, conn: ConnId) {
        self.subscribing.remove(&conn);
    }

    /// Sends events to the stream. `owner` acknowledges them once they have come back.
    pub(in crate::relay) fn publish(
        &self,
        core: CoreId,
        owner: CoreId,
        batch: Box<OwnerBatch>,
        details: HashMap<ConnId, ClaimDetails>,
    ) {
        // The parsed batch stays in memory next to the record that is built from it.
        let events = batch.batch.weight() + batch.batch.bytes_len();
        let charge = self
            .link
            .queued
            .add_until_dropped(events + details.values().map(|details| details.members.len()).sum::<usize>());
        (self.link.send)(core, ClusterRequest::Publish { owner, batch, details, charge });
    }
}

/// Makes the relays of all cores part of a cluster. Returns the state that they share.
pub(crate) fn attach_to_cluster(relays: &mut [Relay], link: &Arc<ClusterLink>) -> Option<Arc<Shared>> {
    let shared = &relays.first()?.shared;
    let shared =
        Arc::new(Shared { owners: Owners::with_keys(shared.owners.cores(), CLUSTER_KEYS), ..Shared::clone(shared) });
    for relay in relays {
        relay.replace_shared_state(Arc::clone(&shared));
        relay.affinity = Affinity::new(relay.core, false);
        relay.cluster = Some(Box::new(CoreCluster {
            link: Arc::clone(link),
            feed: VecDeque::new(),
            subscribing: HashMap::new(),
            fences: 0,
            unanswered: 0,
            dismissing: None,
            is_draining: false,
            recheck_at: None,
            caused_backpressure: AtomicBool::new(false),
        }));
        relay.owner.attach_cluster(Arc::clone(link));
        relay.ingest.set_event_bytes_max(link.event_bytes_max.load(Ordering::Relaxed));
    }
    Some(shared)
}

/// Refuses a POST whose events may not all be stored. Closes the connection, so that no pipelined POST overtakes them.
fn refuse_abandoned_post(out: &mut dyn Outbox, conn: ConnId, refusal: Response) {
    out.respond(conn, Response { close: true, ..refusal });
}

impl Relay {
    /// Takes the outgoing messages that the cluster handles. Returns any other message.
    #[inline(never)]
    pub(super) fn divert_mail_to_cluster(&mut self, to: CoreId, mail: RelayMail) -> Option<RelayMail> {
        let Some(cluster) = &mut self.cluster else { return Some(mail) };
        match mail {
            RelayMail::Owner(OwnerInput::Events(batch)) => {
                let mut details = HashMap::new();
                for note in batch.claims.iter().filter(|note| note.begins.is_some()) {
                    details.entry(note.conn).or_insert_with(|| claim_details_for_roster(&self.clients, note.conn));
                }
                cluster.publish(self.core, to, batch, details);
            }
            RelayMail::Owner(OwnerInput::Unclaim { conn, sessions }) => {
                (cluster.link.send)(self.core, ClusterRequest::Unclaim { conn, sessions });
            }
            RelayMail::Owner(OwnerInput::Command(command)) => {
                cluster.unanswered += 1;
                (cluster.link.send)(self.core, ClusterRequest::Command(command));
            }
            // Events from the stream have no publishing core, so their owner enforces the session limit.
            RelayMail::Admitted { owed, .. } | RelayMail::CommandAnswer { owed, .. } if to == CoreId::OUTSIDE => {
                if owed > 0 {
                    self.session_cap.push(PendingEvictions { owed, answer: None });
                }
            }
            other => return Some(other),
        }
        None
    }

    pub(in crate::relay) fn announce_client_connected(&self, tag: &ClientTag) {
        if let Some(cluster) = &self.cluster {
            (cluster.link.send)(self.core, ClusterRequest::Connected(tag.clone()));
        }
    }

    /// Reports the end of a connection that may have seemed to wait for its client's claims.
    pub(in crate::relay) fn announce_disconnect(&self, conn: ConnId) {
        let Some(cluster) = &self.cluster else { return };
        let client = self.clients.get(conn).filter(|client| client.claims.is_empty());
        if let Some(tag) = client.and_then(|client| client.hello.as_ref()?.client_tag()) {
            (cluster.link.send)(self.core, ClusterRequest::Disconnected(tag.clone()));
        }
    }

    pub(in crate::relay) fn announce_claims_to_cluster(&self, conn: ConnId, sessions: Vec<Arc<str>>, restored: bool) {
        let Some(cluster) = &self.cluster else { return };
        let details = claim_details_for_roster(&self.clients, conn);
        (cluster.link.send)(self.core, ClusterRequest::Reclaim { conn, details, sessions, restored });
    }

    /// Begins a subscription. In a cluster, a replay first waits for every event that any relay has accepted.
    pub(in crate::relay) fn subscribe(&mut self, out: &mut dyn Outbox, conn: ConnId, spec: SubscriptionSpec) {
        // A live subscription begins at once, because the SDK publishes without waiting for the stream to open. It
        // waits only on a relay that is behind, which would deliver old events as live ones.
        let is_live_only = spec.live && spec.from == subscription::SubscriptionStart::Now;
        let waits = |link: &ClusterLink| !is_live_only || !link.is_ready.load(Ordering::Acquire);
        if self.cluster.as_ref().is_some_and(|cluster| waits(&cluster.link)) {
            self.defer_until_caught_up(conn, FencedRequest::Subscription(spec));
        } else {
            self.register_subscription(out, conn, spec);
        }
    }

    /// Queues a `/history` request. In a cluster, it first waits for every event that any relay has accepted.
    pub(in crate::relay) fn request_history(&mut self, conn: ConnId, request: HistoryRequest) {
        if self.cluster.is_some() {
            self.defer_until_caught_up(conn, FencedRequest::History(request));
        } else {
            self.histories.push(conn, request);
        }
    }

    /// Holds a request back until every core has caught up with the stream.
    fn defer_until_caught_up(&mut self, conn: ConnId, request: FencedRequest) {
        let Some(cluster) = &mut self.cluster else { return };
        cluster.fences += 1;
        cluster.subscribing.insert(conn, (cluster.fences, request));
        // During an outage the fence bypasses the thread, so that refused requests do not pile up there.
        let is_broken = !cluster.is_available();
        let fence = ReadFence { core: self.core, conn, number: cluster.fences, is_broken: AtomicBool::new(is_broken) };
        if is_broken {
            self.sent.push_back((self.core, RelayNotice::Cluster(ClusterMail::Synced(fence)).into()));
        } else {
            (cluster.link.send)(self.core, ClusterRequest::Sync(fence));
        }
    }

    /// Requests the cluster's roster for a client, limited to the claims that `grants` reveal.
    pub(in crate::relay) fn request_cluster_roster(&mut self, conn: ConnId, id: Box<str>, grants: Option<GrantList>) {
        let Some(cluster) = &mut self.cluster else { return };
        cluster.unanswered += 1;
        let bytes_max = self.shared.limits.listing_bytes_max();
        (cluster.link.send)(self.core, ClusterRequest::Roster(RosterQuery { conn, id, bytes_max, grants }));
    }

    #[inline(never)]
    pub(super) fn on_cluster_mail(&mut self, out: &mut dyn Outbox, mail: ClusterMail) {
        let Some(cluster) = &mut self.cluster else { return };
        match mail {
            ClusterMail::Feed(mut items, charge) => {
                let last = items.pop().map(|item| (item, Some(charge)));
                cluster.feed.extend(items.into_iter().map(|item| (item, None)).chain(last));
            }
            ClusterMail::Synced(ReadFence { conn, number, is_broken, .. }) => {
                let is_awaited = cluster.subscribing.get(&conn).is_some_and(|(awaited, _)| *awaited == number);
                if !is_awaited {
                    return;
                }

                match cluster.subscribing.remove(&conn) {
                    Some((_, request)) if is_broken.into_inner() || !cluster.is_available() => {
                        let is_draining = cluster.is_draining;
                        self.reject_request_awaiting_catch_up(out, conn, &request, is_draining);
                    }
                    Some((_, FencedRequest::Subscription(spec))) => self.register_subscription(out, conn, spec),
                    Some((_, FencedRequest::History(request))) => self.histories.push(conn, request),
                    None => {}
                }
            }
            ClusterMail::Handover(id, conn, command) => {
                let link = Arc::clone(&cluster.link);
                // A draining relay no longer reads the claimant's reply.
                let result = if cluster.is_draining {
                    CommandDeliveryResult::Disconnected
                } else {
                    self.deliver_cluster_command(out, conn, &command.event(0))
                };
                (link.send)(self.core, ClusterRequest::HandedOver(id, result));
            }
            ClusterMail::CommandAnswer(conn, refused) => {
                cluster.unanswered -= 1;
                self.on_command_outcome(out, conn, refused);
            }
            ClusterMail::Roster(conn, frame) => {
                cluster.unanswered -= 1;
                self.fanout.push_frame(out, conn, &frame);
                self.resume_reading_after_reply(out, conn);
            }
            ClusterMail::Returned(consumer_core, request) => {
                self.owner.push(consumer_core, OwnerInput::ReadPage(request))
            }
            // This message also wakes the core, whose next iteration refuses all waiting requests during an outage.
            ClusterMail::Unavailable => {
                let mut posts = cluster.link.oversized_posts.lock().unwrap_or_else(PoisonError::into_inner);
                for (_, post, _charge) in posts.extract_if(.., |(core, ..)| *core == self.core) {
                    let Some(conn) = self.ingest.abandon_post(post) else { continue };
                    let refusal = event_too_large_refusal(cluster.link.event_bytes_max.load(Ordering::Relaxed));
                    self.metrics.rejected.increment(refusal.code.into());
                    refuse_abandoned_post(out, conn, refusal.response(Vec::new()));
                }
            }
            ClusterMail::DismissAll(charge) => cluster.dismissing = Some(charge),
        }
    }

    fn deliver_cluster_command(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        command: &Event<'_>,
    ) -> CommandDeliveryResult {
        match self.clients.get(conn).and_then(|client| client.hello.as_ref()) {
            Some(hello) if !hello.control.accepts_command_type(command.kind()) => CommandDeliveryResult::Unsupported,
            Some(_) if self.fanout.push_command(out, conn, command) => CommandDeliveryResult::Delivered,
            _ => CommandDeliveryResult::Disconnected,
        }
    }

    /// Refuses a request that cannot wait for the stream any longer.
    fn reject_request_awaiting_catch_up(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        request: &FencedRequest,
        is_draining: bool,
    ) {
        if self.clients.get(conn).is_some() {
            self.fanout.close_gracefully(out, conn);
            self.resume_reading_after_reply(out, conn);
        } else {
            self.fanout.remove_consumer(out, &mut self.sent, conn);
            let uses_cursors = matches!(request, FencedRequest::Subscription(spec) if spec.uses_cursors());
            out.respond(
                conn,
                if uses_cursors {
                    stream_params::retry_later_response(is_draining)
                } else {
                    cluster_unavailable_response()
                },
            );
        }
    }

    /// Refuses waiting requests if the cluster is unavailable, and passes events from the stream to the owner.
    #[inline(never)]
    pub(in crate::relay) fn poll_cluster(&mut self, out: &mut dyn Post<RelayMail>) -> Work {
        let Some(mut cluster) = self.cluster.take() else { return Work::Idle };
        self.ingest.set_event_bytes_max(cluster.link.event_bytes_max.load(Ordering::Relaxed));

        let is_available = cluster.is_available();
        if !is_available {
            for conn in self.ingest.abandon_posts() {
                refuse_abandoned_post(out.outbox(), conn, cluster_unavailable_response());
            }
        }
        if !is_available || cluster.is_draining {
            for (conn, (_, request)) in std::mem::take(&mut cluster.subscribing) {
                self.reject_request_awaiting_catch_up(out.outbox(), conn, &request, cluster.is_draining);
            }
        }

        if cluster.dismissing.is_some() && self.disconnect_some_clients(&cluster, out.outbox()) == Work::Idle {
            cluster.dismissing = None;
        }
        let work = self.pass_stream_items_to_owner(&mut cluster, out);
        let work = if cluster.dismissing.is_some() { Work::Left } else { work };

        let may_wait = self.ingest.has_posts_to_parse()
            || self.ingest.has_batches_to_send()
            || self.flow.has_parked_connections()
            || self.flow.has_deferred_messages();
        cluster.recheck_at = may_wait.then(|| out.out().now().after(RECHECK_INTERVAL));
        cluster.caused_backpressure.store(false, Ordering::Relaxed);
        self.cluster = Some(cluster);
        work
    }

    /// Closes a limited number of streams and WebSockets, telling them to reconnect.
    fn disconnect_some_clients(&mut self, cluster: &CoreCluster, out: &mut dyn Outbox) -> Work {
        self.fanout.flush_delivery_classes(out);
        let all = self.fanout.subscriptions();
        // A stream that awaits its fence has missed nothing, and the cluster thread sends no fence until this is done.
        let awaits_fence = |conn, binding| binding != Binding::WebSocket && cluster.subscribing.contains_key(&conn);
        let mut open = all
            .consumers()
            .filter(|(conn, consumer)| !consumer.has_ended() && !awaits_fence(*conn, consumer.transport_binding()))
            .peekable();
        let work = if open.peek().is_some() { Work::Left } else { Work::Idle };
        // An SSE stream can only be ended after its response has begun.
        let is_registered = |sub| all.get(sub).is_some_and(|subscription| subscription.is_registered());
        let begun = open.filter(|(_, consumer)| {
            consumer.transport_binding() == Binding::WebSocket
                || consumer.subscriptions().iter().copied().any(is_registered)
        });
        let conns: Vec<ConnId> = begun.map(|(conn, _)| conn).take(self.shared.budgets.consumers_closed).collect();
        for conn in conns {
            self.fanout.close_gracefully(out, conn);
        }
        work
    }

    /// Passes items from the stream to the owner, under the same backpressure as a high-volume publisher.
    fn pass_stream_items_to_owner(&mut self, cluster: &mut CoreCluster, out: &mut dyn Post<RelayMail>) -> Work {
        while let Some((item, _)) = cluster.feed.front() {
            match item {
                FeedItem::Events(_) if cluster.is_draining => {}
                // The engine wakes this core when consumers have caught up.
                FeedItem::Events(_) if out.out().admits(ACTIVITY.group) != Admits::Everything => return Work::Idle,
                FeedItem::Events(_) if self.owner.unprocessed_bytes() > self.shared.limits.stage_bytes() / 4 => {
                    return Work::Left;
                }
                FeedItem::Clear if !self.owner.is_idle() => return Work::Left,
                _ => {}
            }

            let Some((item, _charge)) = cluster.feed.pop_front() else { break };
            match item {
                // Cursors must not move past the events that a draining relay skips.
                FeedItem::Events(_) | FeedItem::Progress(_) | FeedItem::Expire(..) if cluster.is_draining => {}
                FeedItem::Progress(arrival) => self.owner.push(CoreId::OUTSIDE, OwnerInput::Progress(arrival)),
                FeedItem::Expire(arrival, removal) => {
                    self.owner.push(CoreId::OUTSIDE, OwnerInput::Expire(arrival, removal))
                }
                FeedItem::Questions(table) => *self.owner.questions_mut() = *table,
                FeedItem::QuestionsLost(arrival) => self
                    .owner
                    .questions_mut()
                    .add_loss_for_unknown_sessions(QuestionLoss::with_unknown_deadline(arrival)),
                FeedItem::Claim(update) => self.owner.push(CoreId::OUTSIDE, OwnerInput::ClusterClaim(update)),
                // A draining owner's table lacks the events that it has skipped.
                #[cfg(feature = "cluster")]
                FeedItem::Owner(OwnerInput::CopyQuestions(_)) if cluster.is_draining => {}
                FeedItem::Owner(input) => self.owner.push(CoreId::OUTSIDE, input),
                FeedItem::Timeline(timeline) => self.owner.set_timeline(timeline),
                FeedItem::Events(batch) => {
                    out.outbox().admitted(ACTIVITY.group, batch.batch.weight());
                    self.owner.push(CoreId::OUTSIDE, OwnerInput::Events(batch));
                }
                // An empty batch makes the owner acknowledge after it has fanned out the events before it.
                FeedItem::Stored(publisher, receipt) => {
                    let empty = OwnerBatch { acknowledge: Some(receipt), ..OwnerBatch::default() };
                    self.owner.push(publisher, OwnerInput::Events(Box::new(empty)));
                }
                FeedItem::Fence(fence) => {
                    fence.is_broken.fetch_or(cluster.is_draining, Ordering::Relaxed);
                    if let Some(fence) = Arc::into_inner(fence) {
                        self.sent.push_back((fence.core, RelayNotice::Cluster(ClusterMail::Synced(fence)).into()));
                    }
                }
                FeedItem::Clear => self.owner.drop_all_sessions_and_tombstones(),
            }
        }

        Work::Idle
    }
}

fn claim_details_for_roster(clients: &WebSocketClients, conn: ConnId) -> ClaimDetails {
    let client = clients.get(conn);
    let template = client.and_then(|client| client.connection_list_entry_template(ListKind::Roster, || 0));
    let members = template.as_ref().and_then(|template| template.suffix.strip_prefix(b","));
    ClaimDetails {
        members: format!("{{{}", String::from_utf8_lossy(members.unwrap_or(b"}"))).into(),
        client: client.and_then(|client| client.hello.as_ref()?.client_tag()).cloned(),
    }
}
