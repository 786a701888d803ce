//! The cluster thread's event loop. It turns the cores' requests into records and acts when they have come back.
//! `old_record_indexing` and `apply_records` handle the records that it reads, and `health` reports its lag.

mod apply_records;
mod claim_sync;
mod core_dispatch;
mod gaps;
mod health;
mod map_standing;
mod membership;
mod old_record_indexing;
mod questions;

use std::collections::{HashMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;

use super::ClusterContext;
use super::archive::{self, PageJob};
use super::claims::ClaimTable;
use super::commands::{CommandRouter, OUT_OF_SYNC};
use super::cursor_issuers::CursorIssuerTable;
use super::end_witnesses::EndWitnesses;
use super::erasure::{ErasureJob, serve_erasure_jobs};
use super::index_copy::IndexCopy;
use super::index_copy::sender::{IndexSnapshot, SnapshotRequest, serve_copies};
use super::members::MemberTable;
use super::record::{ClusterNote, ConnKey, RecordTopic};
use super::record_continuity::ContinuityCheck;
use super::stream_follower::{self, FeedEvent};
use super::stream_writer::StreamWriter;
use crate::engine::service::{ConnId, CoreId};
use crate::relay::error::ErrorCode;
use crate::relay::event::{Event, Parser, Scope};
use crate::relay::mail::cluster::{
    ClaimDetails, ClusterMail, ClusterRequest, FeedItem, ReadFence, RosterQuery, StreamPageRequest,
};
use crate::relay::mail::history::EraseRequest;
use crate::relay::mail::key_search::KeySearchRequest;
use crate::relay::mail::{BatchReceipt, ByteCharge, OwnerBatch, OwnerInput};
use claim_sync::ClaimChange;
use core_dispatch::CoreDispatch;
use health::HealthMonitor;
use membership::{ClaimantUpdates, Membership};
use questions::StreamQuestions;

const TICK: Duration = Duration::from_millis(250);
/// Records that the feed may read ahead of the event loop.
const READ_AHEAD: usize = 32;
/// Requests handled before the loop returns to the stream.
const REQUESTS_PER_STEP: usize = 256;

/// What to do when the lines queued before it have come back.
enum AfterWrite {
    Acknowledge {
        core: CoreId,
        owner: CoreId,
        receipt: Option<BatchReceipt>,
        _charge: ByteCharge,
    },
    Fence(ReadFence),
    Query(ClaimQuery),
    SearchKeys(Box<KeySearchRequest>),
    Joined,
    /// A regular heartbeat, with its time and the last arrival number that NATS had discarded by then.
    Beat(Instant, u64),
    /// This relay has repeated its claims since the given sequence number.
    Announced(u64),
    Leave,
    Exit,
}

/// A request that waits until this relay has joined the cluster, and knows its members and their claims.
enum ClaimQuery {
    Route(u64),
    Roster(CoreId, RosterQuery),
    /// An owner's page of questions.
    Routes(CoreId, Box<StreamPageRequest>),
    /// Lets an erasure begin.
    CaughtUp(oneshot::Sender<()>),
}

/// What this relay has learned from the stream. A gap discards most of it.
#[derive(Default)]
struct StreamView {
    /// The sequence numbers of the first record applied, and of the last one applied or indexed, or 0.
    first: u64,
    sequence: u64,
    /// When NATS stored that last record, in Unix milliseconds.
    time_ms: u64,
    /// The value of [`stream_follower::StreamOrigin::id_and_lost_until_sequence`] at the first record.
    origin: (u64, u64),
    /// Added to a sequence number, this gives the feed index, which keeps rising even if the stream is replaced.
    base: u64,
    /// Another relay's index, until the refill has passed its last record.
    copy: Option<Box<IndexCopy>>,
    members: MemberTable,
    issuers: CursorIssuerTable,
    witnesses: EndWitnesses,
    /// The value of [`EndWitnesses::unvouched_until`] that the cores have been sent.
    sent_unvouched_until: u64,
    continuity: ContinuityCheck,
    follows_gap: bool,
    /// The arrival number up to which the cores have been told to drop events.
    expired: u64,
    claims: ClaimTable,
    /// The erasures up to this sequence number may have purged claim notes before this relay read them.
    may_lack_claims_until: u64,
    questions: StreamQuestions,
    /// Whether this relay's `Join` has come back, and whether the cores have also applied everything before it.
    has_read_join: bool,
    has_joined: bool,
    /// This relay's heartbeats that have come back.
    beats: u64,
    /// Whether `claims` has the claims of every member.
    has_all_claims: bool,
    /// The newest record that asks this relay to repeat its claims, until it begins to.
    announce_after: Option<u64>,
}

pub(super) struct ClusterNode {
    context: Arc<ClusterContext>,
    membership: Membership,
    parser: Parser,
    writer: StreamWriter<AfterWrite>,
    cores: CoreDispatch,
    commands: CommandRouter,
    health: HealthMonitor,
    archive: UnboundedSender<PageJob>,
    erasures: UnboundedSender<ErasureJob>,
    view: StreamView,
    /// The claims of this relay's connections, including those that are not in the stream yet.
    own_claims: ClaimTable,
    queries: VecDeque<ClaimQuery>,
    /// The reads that wait until it is known whether the stream's end is unvouched.
    held_fences: Vec<ReadFence>,
    /// False while a starting relay indexes. After a `Join`, its lack of heartbeats would look like a failure.
    may_write: bool,
    is_announcing: bool,
    is_leaving: bool,
    /// Set by a record in a newer format. Skipping it could lose events silently.
    is_halted: bool,
}

impl ClusterNode {
    /// Runs until the relay has left the cluster. Drops `refilling` when the relay first becomes ready.
    pub(super) async fn run(
        context: Arc<ClusterContext>,
        mut requests: UnboundedReceiver<(CoreId, ClusterRequest)>,
        refilling: std::sync::mpsc::Sender<()>,
    ) {
        let (records, mut feed) = mpsc::channel(READ_AHEAD);
        let (pages, jobs) = mpsc::unbounded_channel();
        tokio::spawn(stream_follower::follow_stream(Arc::clone(&context), records));
        tokio::spawn(archive::track_expired_records(Arc::clone(&context)));
        tokio::spawn(archive::serve_page_jobs(Arc::clone(&context), jobs));
        let (erasures, jobs) = mpsc::unbounded_channel();
        tokio::spawn(serve_erasure_jobs(Arc::clone(&context), jobs));
        let (snapshots, mut snapshot_requests) = mpsc::channel(1);
        let mut copy_server = Some(serve_copies(Arc::clone(&context), snapshots));

        let mut node = Self::new(context, pages, erasures, refilling);
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut asked = Vec::new();
        let mut read = Vec::new();
        node.join();
        while node.complete_writes_and_flush().is_continue() {
            if node.view.has_read_join && !node.view.has_joined && !node.view.witnesses.is_waiting() {
                node.cores.wait_until_cores_applied_all().await;
                node.view.has_joined = true;
                // Only the first join sets the tick, because the ticks of later ones are higher.
                node.context.link.first_live_tick.fetch_min(node.context.shared.take_ticks(0), Ordering::Relaxed);
                if let Some(server) = copy_server.take() {
                    tokio::spawn(server);
                }
                node.health.check(&node.writer, &node.view, &node.cores);
                continue;
            }
            let has_capacity = node.cores.has_capacity();
            let has_queries = node.view.has_all_claims && !node.queries.is_empty();
            tokio::select! {
                _ = requests.recv_many(&mut asked, REQUESTS_PER_STEP) => {}
                1.. = feed.recv_many(&mut read, READ_AHEAD), if has_capacity && !node.is_halted => {}
                () = core_dispatch::wait_for_cores(), if !has_capacity => {}
                () = tokio::task::yield_now(), if has_queries => {}
                Some(request) = snapshot_requests.recv() => node.send_snapshot(request),
                _ = ticks.tick() => {
                    node.on_tick();
                    node.reject_oversized_requests().await;
                }
            }
            for (core, request) in asked.drain(..) {
                node.on_core_request(core, request);
            }
            for event in read.drain(..) {
                match event {
                    _ if node.is_halted => {}
                    FeedEvent::Record(record, _charge) => node.apply_record(&record).await,
                    FeedEvent::OldRecord(record, _charge) => node.index_record(&record),
                    FeedEvent::IndexExpired => node.restart_catalog_indexing(),
                    FeedEvent::Copy(copy) => node.hold_copy(copy),
                    FeedEvent::MayJoin => node.may_write = true,
                    FeedEvent::WritesLost => _ = node.writer.resend_lost_records(u64::MAX),
                    FeedEvent::Gap(kind) => node.on_stream_gap(kind).await,
                    FeedEvent::Erased(sequence) => node.skip_erased_records(sequence),
                    FeedEvent::OldGap => node.on_old_gap().await,
                    FeedEvent::Rewind => node.on_stream_rewind().await,
                }
            }
        }
    }

    fn new(
        context: Arc<ClusterContext>,
        archive: UnboundedSender<PageJob>,
        erasures: UnboundedSender<ErasureJob>,
        refilling: std::sync::mpsc::Sender<()>,
    ) -> Self {
        Self {
            membership: Membership::new(&context),
            parser: Parser::lenient(context.shared.fingerprinter.clone()),
            writer: StreamWriter::new(Arc::clone(&context)),
            cores: CoreDispatch::new(Arc::clone(&context)),
            commands: CommandRouter::new(Arc::clone(&context)),
            health: HealthMonitor::new(Arc::clone(&context), refilling),
            archive,
            erasures,
            view: StreamView::default(),
            own_claims: ClaimTable::default(),
            queries: VecDeque::new(),
            held_fences: Vec::new(),
            may_write: false,
            is_announcing: false,
            is_leaving: false,
            is_halted: false,
            context,
        }
    }

    fn join(&mut self) {
        let join = self.membership.join_note(self.view.origin.0);
        self.writer.queue_note(RecordTopic::Members, &join, None);
        self.writer.schedule_after_write(AfterWrite::Joined);
    }

    /// Schedules `action` for when every record that the stream holds now has been applied. Any record sent from now on
    /// is stored after those, so concurrent callers share one heartbeat.
    fn schedule_after_stream_catch_up(&mut self, action: AfterWrite) {
        if !self.writer.has_unsent(RecordTopic::Members) {
            self.send_heartbeat();
        }
        self.writer.schedule_after_write(action);
    }

    fn send_heartbeat(&mut self) {
        self.send_heartbeat_with_claimant_updates(ClaimantUpdates::default());
    }

    fn send_heartbeat_with_claimant_updates(&mut self, updates: ClaimantUpdates) {
        let beat = self.membership.heartbeat_note(self.view.origin.0, updates);
        self.writer.queue_note(RecordTopic::Members, &beat, None);
    }

    fn on_core_request(&mut self, core: CoreId, request: ClusterRequest) {
        match request {
            ClusterRequest::Publish { owner, batch, details, charge } => {
                let receipt = batch.acknowledge;
                self.queue_batch_for_stream(core, *batch, &details);
                self.writer.schedule_after_write(AfterWrite::Acknowledge { core, owner, receipt, _charge: charge });
            }
            ClusterRequest::Unclaim { conn, sessions } => {
                for session in sessions {
                    self.change_claim(ConnKey::new(core, conn), &session, ClaimChange::End { lapsed: true });
                }
            }
            ClusterRequest::Reclaim { conn, details, sessions, restored } => {
                for session in sessions {
                    let change = ClaimChange::Begin { details: &details, restored };
                    self.change_claim(ConnKey::new(core, conn), &session, change);
                }
            }
            ClusterRequest::Connected(client) => self.probe_remote_claimants(&client),
            ClusterRequest::Disconnected(client) => self.announce_claimant_disconnect(client),
            ClusterRequest::Command(command) => {
                let number = self.commands.register_outgoing_command(core, command);
                if self.context.link.is_available.load(Ordering::Relaxed) {
                    self.schedule_after_stream_catch_up(AfterWrite::Query(ClaimQuery::Route(number)));
                } else {
                    self.commands.reply_to_sender(number, Err((ErrorCode::NoRoute, OUT_OF_SYNC)));
                }
            }
            ClusterRequest::HandedOver(command, result) => {
                self.commands.report_outcome(command, result, &mut self.writer)
            }
            ClusterRequest::Roster(query) => {
                self.schedule_after_stream_catch_up(AfterWrite::Query(ClaimQuery::Roster(core, query)))
            }
            ClusterRequest::Sync(fence) => self.schedule_after_stream_catch_up(AfterWrite::Fence(fence)),
            ClusterRequest::Read(read) => drop(self.archive.send((core, *read))),
            ClusterRequest::Routes(read) => self.queries.push_back(ClaimQuery::Routes(core, read)),
            ClusterRequest::Erase(request) => self.begin_erasure(core, request),
            ClusterRequest::SearchKeys(request) if request.must_catch_up => {
                self.schedule_after_stream_catch_up(AfterWrite::SearchKeys(request))
            }
            ClusterRequest::SearchKeys(request) => self.search_keys(*request),
            ClusterRequest::Leave => {
                self.is_leaving = true;
                self.writer.schedule_after_write(AfterWrite::Leave);
            }
        }
    }

    /// Queues a batch. A claim precedes its event, so a consumer that sees the event can send a command in reply.
    fn queue_batch_for_stream(&mut self, core: CoreId, owned: OwnerBatch, details: &HashMap<ConnId, ClaimDetails>) {
        let mut askers = questions::find_questions(&owned).into_iter().peekable();
        let batch = Arc::new(owned.batch);
        let mut claims = owned.claims.iter().peekable();
        let mut start = 0;
        while start < batch.len() {
            let session = batch.event(start).session();
            while let Some(claim) = claims.next_if(|claim| claim.event as usize == start) {
                let change = match details.get(&claim.conn) {
                    Some(details) if claim.begins.is_some() => ClaimChange::Begin { details, restored: false },
                    _ => ClaimChange::End { lapsed: false },
                };
                self.change_claim(ConnKey::new(core, claim.conn), session.unwrap_or_default(), change);
            }
            if let Some((_, principal)) = askers.next_if(|(index, _)| *index == start) {
                self.announce_question_principal(session.unwrap_or_default(), principal);
            }
            let topic = session.map_or(RecordTopic::Agents, RecordTopic::for_session);
            // Only the batch of a key that is being moved has commands.
            if batch.event(start).scope() == Scope::Command {
                self.writer.queue_note(topic, &ClusterNote::COPIED_COMMAND, Some(batch.event(start).raw_text().into()));
                start += 1;
                continue;
            }

            let limit = claims.peek().map_or(batch.len(), |claim| claim.event as usize);
            let limit = askers.peek().map_or(limit, |(index, _)| limit.min(*index));
            let ends_run = |event: Event<'_>| event.session() != session || event.scope() == Scope::Command;
            let end = (start + 1..limit).find(|index| ends_run(batch.event(*index))).unwrap_or(limit);
            self.writer.queue_events(topic, &batch, start..end);
            start = end;
        }
    }

    /// Acts on completed writes, then sends what this step has produced to NATS and the cores.
    fn complete_writes_and_flush(&mut self) -> ControlFlow<()> {
        // No other relay knows of this one yet.
        if self.is_leaving && !self.may_write {
            return ControlFlow::Break(());
        }

        loop {
            self.announce_claims();
            let Some(action) = self.writer.take_completed_write_action() else { break };
            self.run_after_write_action(action)?;
        }
        if !self.view.witnesses.is_waiting() && !self.is_leaving {
            // A further heartbeat moves their cursors past the unvouched records.
            for fence in std::mem::take(&mut self.held_fences) {
                self.schedule_after_stream_catch_up(AfterWrite::Fence(fence));
            }
        }

        let view = &mut self.view;
        // A relay that did not read the stream from its start needs a heartbeat interval to discover every member.
        let knows_members = view.has_joined && (view.first == 1 || view.beats >= 2);
        view.has_all_claims = view.has_all_claims || (knows_members && view.members.have_all_announced_claims());

        // One query in a step, because a large roster takes time.
        let query = if view.has_all_claims { self.queries.pop_front() } else { None };
        match query {
            Some(ClaimQuery::Route(number)) => {
                let rivals = self.commands.offer_to_claimant_or_refuse(number, &view.claims, &mut self.writer);
                self.request_claimant_probes(rivals, None);
            }
            Some(ClaimQuery::Roster(core, query)) => {
                self.context.send_notice_to_core(core, ClusterMail::Roster(query.conn, view.claims.roster(&query)))
            }
            Some(ClaimQuery::Routes(owner, read)) => self.add_question_routes(owner, *read),
            Some(ClaimQuery::CaughtUp(reply)) => _ = reply.send(()),
            None => {}
        }

        if self.may_write {
            self.writer.flush(&self.view.continuity);
        }
        self.cores.flush();
        ControlFlow::Continue(())
    }

    /// Repeats this relay's claims if another relay needs them. One round is in flight at a time.
    fn announce_claims(&mut self) {
        if self.is_announcing || self.is_leaving {
            return;
        }

        let Some(after) = self.view.announce_after.take() else { return };
        self.is_announcing = true;
        self.republish_own_claims(None);
        self.writer.schedule_after_write(AfterWrite::Announced(after));
    }

    fn run_after_write_action(&mut self, action: AfterWrite) -> ControlFlow<()> {
        match action {
            AfterWrite::Acknowledge { core, owner, receipt, .. } => {
                if let Some(receipt) = receipt {
                    self.cores.queue_for_core(owner, FeedItem::Stored(core, receipt));
                }
            }
            AfterWrite::Fence(fence) if self.view.witnesses.is_waiting() => self.held_fences.push(fence),
            AfterWrite::Fence(fence) => {
                let fence = Arc::new(fence);
                self.cores.queue_for_all_cores(|| FeedItem::Fence(Arc::clone(&fence)));
            }
            AfterWrite::Query(query) => self.queries.push_back(query),
            AfterWrite::SearchKeys(request) => self.search_keys(*request),
            AfterWrite::Joined => self.view.has_read_join = true,
            AfterWrite::Beat(sent, floor) => {
                self.expire_events_up_to(floor);
                self.membership.on_heartbeat_read_back(sent.elapsed());
                self.view.beats += 1;

                for (instance, id) in self.view.members.count_missed_heartbeats() {
                    tracing::warn!(
                        relay = id,
                        "another relay in the cluster stopped responding, so commands cannot reach the agents \
                         connected to that relay"
                    );
                    self.writer.queue_note(RecordTopic::Members, &ClusterNote::Gone { instance }, None);
                }
            }
            AfterWrite::Announced(after) => {
                self.is_announcing = false;
                // The new relay may have begun to read after this relay last stated its tag.
                self.send_heartbeat();
                self.writer.queue_note(RecordTopic::Members, &ClusterNote::Announced { after, asker: None }, None);
            }
            AfterWrite::Leave => {
                // A relay whose refill reaches back to this relay's last cursors must also find their tag.
                self.send_heartbeat();
                self.writer.queue_note(
                    RecordTopic::Members,
                    &ClusterNote::Gone { instance: self.context.instance },
                    None,
                );
                self.writer.schedule_after_write(AfterWrite::Exit);
            }
            AfterWrite::Exit => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    /// Tells the cores what NATS has discarded. A heartbeat must precede this, because an unread erasure note may be
    /// the only sign that the size limit was the cause.
    fn expire_events_up_to(&mut self, floor: u64) {
        if self.view.expired < floor {
            self.view.expired = floor;
            let removal = self.context.stream.take_removal();
            self.cores.queue_for_all_cores(|| FeedItem::Expire(floor, removal));
        }
    }

    fn on_tick(&mut self) {
        if self.membership.count_tick_until_heartbeat() && !self.is_leaving {
            let has_index = self.view.first > 0 && self.view.copy.is_none();
            let floor = if has_index { self.context.catalog().last_expired_arrival() } else { 0 };
            self.schedule_after_stream_catch_up(AfterWrite::Beat(Instant::now(), floor));
        } else if self.view.has_read_join && !self.view.has_joined && !self.is_leaving {
            // Only a heartbeat can end the wait for the other relays.
            self.send_heartbeat();
        }
        if let records @ 1.. = self.writer.resend_lost_records(self.view.sequence) {
            tracing::warn!(
                records,
                "NATS acknowledged records that are not in the stream, so this relay is sending those records again; \
                 check the NATS servers' logs for storage or replication errors"
            );
        }
        self.commands.expire_commands_and_offers();
        self.health.check(&self.writer, &self.view, &self.cores);
    }

    /// Fails the requests whose events no longer fit in a record, before anything can confirm those requests.
    async fn reject_oversized_requests(&mut self) {
        let mut count = 0;
        for action in self.writer.repack_oversized(self.view.sequence) {
            if let AfterWrite::Acknowledge { core, receipt, .. } = action {
                self.cores.reject_oversized_request(*core, *receipt);
                count += 1;
            }
        }
        if count > 0 {
            tracing::warn!(
                "events that were waiting to be stored exceed a limit that was lowered in NATS; their POST requests get \
                 413, and an event from a WebSocket makes the clients on its thread reconnect"
            );
            self.cores.wait_until_cores_applied_all().await;
        }
    }

    fn search_keys(&self, request: KeySearchRequest) {
        if self.view.has_joined {
            archive::serve_key_search(&self.context, request);
        } else {
            request.serve(|_| Err("this relay is still indexing the NATS stream".into()));
        }
    }

    fn begin_erasure(&mut self, core: CoreId, request: Box<EraseRequest>) {
        let (reply, caught_up) = oneshot::channel();
        self.schedule_after_stream_catch_up(AfterWrite::Query(ClaimQuery::CaughtUp(reply)));

        let _task_outlives_the_node = self.erasures.send(ErasureJob { core, request, caught_up });
    }

    /// Answers with a snapshot at the last record applied, unless this relay is recovering from a gap.
    fn send_snapshot(&mut self, request: SnapshotRequest) {
        if !self.view.has_joined || self.is_halted {
            return;
        }

        let (tables, questions) = crossbeam_channel::unbounded();
        self.cores.queue_for_all_cores(|| FeedItem::Owner(OwnerInput::CopyQuestions(tables.clone())));

        let StreamView { sequence, time_ms, issuers, witnesses, .. } = &self.view;
        drop(request.send(IndexSnapshot::new(&self.context, (*sequence, *time_ms), issuers, witnesses, questions)));
    }
}
