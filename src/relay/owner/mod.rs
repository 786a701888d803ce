//! The owner of this core's sessions: the only writer of their buffers, which decides the order of their events
//! (protocol §3, §7).
//!
//! Inputs wait in one FIFO queue, which keeps each connection's messages in order. If the memory budget requires
//! evicting a session on another core, the whole queue is blocked until that core replies. Eviction requests bypass the
//! queue, so two owners cannot deadlock. Exceeding the session limit never blocks the queue: the owner only reports the
//! excess to the core that received the batch (`ingest/session_cap.rs`).
//!
//! The owner appends its output to [`RelayMailQueue`]. It tracks which filters each core is interested in, not
//! individual subscriptions. `store.rs` says when an event counts as stored, and whether an eviction loses it.
//!
//! Invariant: the published oldest tick is that of the directory's oldest session. It is stored before the session
//! count changes, so a core that sees the new count also sees the new tick.

mod abandoned_sessions;
mod admin_json;
mod archiving;
pub(crate) mod claims;
pub(crate) mod commands;
mod cpu_prefetch;
mod eviction;
mod eviction_report;
mod page_reads;
mod questions;
pub(crate) mod snapshot;
pub(super) mod store;

pub(in crate::relay) use page_reads::send_page;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use crossbeam_channel::Sender;

use crate::base::filter_buckets::RefCountChange;
use crate::base::segment_pool::SegmentPool;
use crate::base::time::Now;
use crate::engine::service::CoreId;
use crate::ops::metrics::{CoreMetrics, EvictionCause};
use crate::ops::principals::PrincipalUsage;
use crate::protocol::core_ownership::CoreMask;

use super::buffer::{Admission, NewEvent};
use super::event::{Event, Parser, Scope};
use crate::relay::cursor::CursorTimeline;
use crate::relay::directory::{Directory, SessionId, WriteOutcome};
use crate::relay::filter::Filter;
use crate::relay::filter::index::Index;
use crate::relay::mail::archive::ArchiveRequest;
use crate::relay::mail::batch_pool::FanoutBatchPool;
use crate::relay::mail::cluster::ClusterRequest;
use crate::relay::mail::history::EraseRequest;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::replay_page::{PageRequest, SessionGapState};
use crate::relay::mail::{CommandRoute, FanoutBatch, OwnerBatch, OwnerInput, RelayMail, RelayMailQueue, SubRef};
use crate::relay::owner::abandoned_sessions::AbandonedSweep;
use crate::relay::owner::archiving::OwnerArchive;
use crate::relay::owner::commands::OwnerCommands;
use crate::relay::owner::eviction_report::EvictionReport;
use crate::relay::owner::questions::SweepSchedule;
use crate::relay::owner::store::Store;
use crate::relay::questions::QuestionTable;
use crate::relay::questions::unclaimed_sessions::SessionClaim;
use crate::relay::replay::large_pages::LargePages;
use crate::relay::shared::Shared;
use crate::relay::shared::budgets::Budgets;

/// Withdrawing a filter counts as one event of the iteration's budget for this many of the filter's bytes.
const WITHDRAWN_FILTER_BYTES_PER_EVENT: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchOutcome {
    Done,
    Blocked,
}

/// A write must wait for the given core to evict its oldest session, which has the given tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RemoteEviction(CoreId, u64);

/// The work done in one call to [`Owner::run`].
#[derive(Debug, Default)]
struct OwnerWork {
    events: usize,
    bytes: usize,
    pages: usize,
    /// Bytes of events examined for pages.
    scanned: usize,
    /// The size of the largest batch, or the most bytes examined for one page.
    largest: usize,
}

/// A page that examines at most this many bytes is small.
const SMALL_PAGE_BYTES: usize = 4 << 10;

impl OwnerWork {
    /// Counts a page or a cursor check. If its filter lists sessions and it examines little, it costs about as much as
    /// one event for each of them. Otherwise it may walk over all sessions.
    fn add_lookup_cost(&mut self, listed_sessions: Option<usize>, scanned: usize) {
        match listed_sessions {
            Some(sessions) if scanned <= SMALL_PAGE_BYTES => self.events += 1 + sessions,
            _ => self.pages += 1,
        }
    }

    fn is_within_budget(&self, budgets: &Budgets, bytes_max: usize) -> bool {
        self.events < budgets.events
            && self.bytes < bytes_max
            && self.pages < budgets.pages
            && self.scanned < budgets.scan_bytes
    }
}

#[derive(Debug)]
struct BatchInProgress {
    from: CoreId,
    batch: Box<OwnerBatch>,
    next: usize,
    /// The number of sessions that the batch has created above the limit.
    owed: usize,
    notes: Vec<SessionGapState>,
    interested: CoreMask,
}

/// Orders and buffers the events of one core's sessions.
#[derive(Debug)]
pub(crate) struct Owner {
    core: CoreId,
    shared: Arc<Shared>,
    directory: Directory,
    evictions: EvictionReport,
    abandoned_sweep: AbandonedSweep,
    commands: OwnerCommands,
    questions: QuestionTable,
    sweeps: SweepSchedule,
    /// The time of the current iteration. `None` before the first.
    time_of_day: Option<SystemTime>,
    now: Now,
    interest: Index<CoreId>,
    inputs: VecDeque<(CoreId, OwnerInput)>,
    waiting_bytes: usize,
    large_pages: LargePages,
    /// The replays' page requests that wait for `large_pages` to be delivered, oldest first. Other inputs overtake them.
    paused_reads: VecDeque<(CoreId, Box<PageRequest>)>,
    current: Option<BatchInProgress>,
    lent: FanoutBatchPool,
    /// Whether `current` waits for another core to evict a session.
    is_blocked: bool,
    /// At least the arrival number of every buffered event, and below that of every later event.
    arrival: u64,
    /// In a cluster, the arrival number up to which the stream has been read, whichever owners its events were for.
    progress: u64,
    timeline: Arc<CursorTimeline>,
    metrics: Arc<CoreMetrics>,
    snapshot_sender: Option<Sender<Directory>>,
    /// Is told of each erasure, so that older copies of the snapshot are deleted.
    erasure_sender: Option<Sender<()>>,
    store: Store,
}

impl Owner {
    /// Creates the owner for `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        let mut owner = Self {
            core,
            directory: Directory::new(
                SegmentPool::new(Arc::clone(&shared.replay_budget)),
                shared.limits.buffer_events_max,
                shared.owners.cores(),
            ),
            timeline: Arc::new(CursorTimeline::for_process(
                u64::from_str_radix(&shared.instance, 16).unwrap_or_default(),
                shared.owners,
            )),
            questions: shared.new_question_table(),
            sweeps: SweepSchedule::default(),
            time_of_day: None,
            now: Now::default(),
            shared,
            commands: OwnerCommands::new(Arc::clone(&metrics)),
            evictions: EvictionReport::default(),
            abandoned_sweep: AbandonedSweep::default(),
            interest: Index::default(),
            inputs: VecDeque::new(),
            waiting_bytes: 0,
            large_pages: LargePages::default(),
            paused_reads: VecDeque::new(),
            current: None,
            lent: FanoutBatchPool::default(),
            is_blocked: false,
            arrival: 0,
            progress: 0,
            metrics,
            snapshot_sender: None,
            erasure_sender: None,
            store: Store::default(),
        };

        owner.track_principals();
        owner
    }

    /// Applies reloaded settings.
    pub(crate) fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
        self.directory.set_events_per_session_max(shared.limits.buffer_events_max);
        self.track_principals();
    }

    pub(crate) fn timeline(&self) -> &Arc<CursorTimeline> {
        &self.timeline
    }

    pub(in crate::relay) fn store(&self) -> &Store {
        &self.store
    }

    pub(in crate::relay) fn directory(&self) -> &Directory {
        &self.directory
    }

    pub(in crate::relay) fn last_arrival(&self) -> u64 {
        self.arrival
    }

    /// Queues an input for [`Owner::run`].
    pub(crate) fn push(&mut self, from: CoreId, input: OwnerInput) {
        if self.store.disk_queue().is_some() {
            return self.push_to_archive(from, input);
        }
        self.waiting_bytes += input.event_bytes();
        self.inputs.push_back((from, input));
    }

    /// Returns the bytes of unfinished inputs.
    #[must_use]
    pub(crate) fn unprocessed_bytes(&self) -> usize {
        self.waiting_bytes + self.current.as_ref().map_or(0, |current| current.batch.batch.weight())
    }

    /// Returns whether no input is unfinished and no command is in flight.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.inputs.is_empty()
            && self.current.is_none()
            && self.paused_reads.is_empty()
            && self.commands.is_idle()
            && self.store.disk_queue().is_none_or(OwnerArchive::is_idle)
    }

    /// Sets the channel that receives the directory when the core stops, for the snapshot.
    pub(crate) fn set_snapshot_sender(&mut self, snapshot_sender: Sender<Directory>) {
        self.snapshot_sender = Some(snapshot_sender);
    }

    /// Sets the channel that is told whenever a session has been erased from memory.
    pub(crate) fn report_erasures_to(&mut self, sender: Sender<()>) {
        self.erasure_sender = Some(sender);
    }

    /// Stops the owner, and sends its directory to the channel given to [`Owner::set_snapshot_sender`], if any.
    pub(crate) fn stop(mut self) {
        if let Some(snapshot_sender) = self.snapshot_sender {
            self.directory.set_timeline_at_shutdown(self.timeline, self.arrival);
            self.directory.set_questions(self.questions.save());
            let _receiver_may_be_gone = snapshot_sender.send(self.directory);
        }
    }

    /// Returns whether [`Owner::run`] can make progress.
    #[must_use]
    pub(crate) fn has_work(&self) -> bool {
        !self.is_blocked && (self.current.is_some() || !self.inputs.is_empty() || self.can_resume_reads())
    }

    /// Handles inputs until none is left, the iteration's budget is spent, or the queue is blocked. Returns the bytes
    /// of the largest batch or page.
    pub(crate) fn run(&mut self, parser: &mut Parser, sent: &mut RelayMailQueue) -> usize {
        let mut spent = OwnerWork::default();
        let bytes_max = self.shared.limits.stage_bytes();
        while !self.is_blocked && spent.is_within_budget(&self.shared.budgets, bytes_max) {
            if let Some(current) = self.current.take() {
                self.continue_batch(sent, current, &mut spent);
                continue;
            }

            let Some((from, input)) = self.inputs.pop_front() else { break };
            self.waiting_bytes -= input.event_bytes();
            match input {
                OwnerInput::Events(batch) => self.begin_batch(from, batch),
                input => self.handle_input(parser, sent, from, input, &mut spent),
            }
        }

        if self.has_paused_reads() {
            self.resume_reads(parser, sent, &mut spent);
        }
        spent.largest
    }

    /// Handles any input. It is a separate function, so that the code that runs for every event stays small.
    #[inline(never)]
    fn handle_input(
        &mut self,
        parser: &mut Parser,
        sent: &mut RelayMailQueue,
        from: CoreId,
        input: OwnerInput,
        spent: &mut OwnerWork,
    ) {
        match input {
            // With an archive, a batch is stored before it reaches this queue.
            OwnerInput::Events(batch) => self.begin_batch(from, batch),
            // Only the stored history makes events wait, and it takes this input before the queue.
            OwnerInput::CommitNow => {}
            OwnerInput::Unstored(batch) => self.drop_unstored_batch(sent, from, &batch),
            OwnerInput::Erase(erasure) => self.erase_session(sent, from, erasure),
            #[cfg(feature = "cluster")]
            OwnerInput::CopyQuestions(reply) => drop(reply.send(self.questions.to_copy())),
            #[cfg(feature = "cluster")]
            OwnerInput::ReplaceQuestions(copies) => {
                self.questions = self.shared.new_question_table();
                self.questions.fill_from_copies(&copies, self.shared.owners, self.core, parser);
            }
            #[cfg(feature = "cluster")]
            OwnerInput::Forget(session) => _ = self.forget_session(&session),
            OwnerInput::Command(command) => self.commands.route_command(sent, from, *command),
            OwnerInput::HandedOver { token, taken } => {
                if let Some((from, command)) = self.commands.on_delivery_result(sent, token, taken) {
                    self.begin_batch(from, Box::new(command));
                }
            }
            OwnerInput::Register { sub, interest, cursor } => {
                if let Some(cursor) = cursor {
                    self.report_cursor_gap_status(sent, (from, sub), &cursor, spent);
                }
                self.register_subscription(sent, from, sub, interest.as_deref());
            }
            OwnerInput::Progress(arrival) => self.progress = arrival,
            OwnerInput::Expire(arrival, removal) => self.expire_events_up_to(arrival, removal),
            OwnerInput::ReportArrival => {
                self.raise_arrival_to_latest();
                sent.push_back((from, RelayNotice::Arrival(self.arrival).into()));
            }
            OwnerInput::Withdraw { interest } => {
                spent.events += interest.footprint() / WITHDRAWN_FILTER_BYTES_PER_EVENT;
                self.update_core_filter_index(from, &interest, RefCountChange::Remove);
            }
            OwnerInput::ReadPage(request) => self.read_page_or_pause(parser, sent, from, request, spent),
            OwnerInput::RestoreClaims(claimant, sessions) => {
                spent.events += sessions.len();
                self.commands.restore_claims(sent, &claimant, &sessions);
                sessions.iter().for_each(|session| self.directory.clear_abandoned(session));
                sessions.iter().for_each(|session| self.update_question_table_claimant(session));
            }
            OwnerInput::ResumeClaims(claimant, sessions) => {
                spent.events += sessions.len();
                sessions.iter().for_each(|session| self.commands.add_claim(sent, session, (*claimant).clone()));
                sessions.iter().for_each(|session| self.directory.clear_abandoned(session));
                sessions.iter().for_each(|session| self.update_question_table_claimant(session));
            }
            OwnerInput::ClusterClaim(update) => {
                spent.events += 1;
                let claim = SessionClaim { client: update.client.as_deref(), is_held: update.is_held };
                self.questions.set_claim(&update.session, claim);
            }
            OwnerInput::Unclaim { conn, sessions } => {
                spent.events += sessions.len();
                self.commands.remove_claims((from, conn), &sessions);
                sessions.iter().for_each(|session| self.update_question_table_claimant(session));
            }
        }
    }

    /// Continues a batch, and either finishes it or keeps it until the queue is unblocked.
    fn continue_batch(&mut self, sent: &mut RelayMailQueue, mut current: BatchInProgress, spent: &mut OwnerWork) {
        let begun = current.next;
        let step = self.buffer_remaining_events(sent, &mut current);
        spent.events += current.next - begun + self.questions.take_work_cost_in_events();
        match step {
            BatchOutcome::Blocked => self.current = Some(current),
            BatchOutcome::Done => {
                let weight = current.batch.batch.weight();
                spent.bytes += weight;
                spent.largest = weight.max(spent.largest);
                self.finish_batch(sent, current);
            }
        }
    }

    /// Records a core's new interest, if any, and confirms the subscription with the current arrival number.
    fn register_subscription(
        &mut self,
        sent: &mut RelayMailQueue,
        from: CoreId,
        sub: SubRef,
        interest: Option<&Filter>,
    ) {
        if let Some(filter) = interest {
            self.update_core_filter_index(from, filter, RefCountChange::Insert);
        }
        let arrival = self.arrival;
        sent.push_back((from, RelayMail::Registered { sub, arrival }));
    }

    /// Raises the arrival number to the process's latest tick, or to the position in the NATS stream or the stored
    /// history, before a cursor is made. This keeps a cursor's entries close together, so that the lowest is a useful
    /// bound for all sessions after a restart.
    fn raise_arrival_to_latest(&mut self) {
        let level = self.store.arrival_below_future_events(&self.shared, self.progress);
        self.arrival = self.arrival.max(level);
        self.shared.owner_status(self.core).publish_arrival(self.arrival);
    }

    fn update_core_filter_index(&mut self, from: CoreId, filter: &Filter, change: RefCountChange) {
        let core = self.core;
        let owners = &self.shared.owners;
        if owners.cores() > 1 {
            self.interest.insert_or_remove_for_owner(filter, |session| owners.owner_of(session) == core, from, change);
        }
    }

    fn begin_batch(&mut self, from: CoreId, batch: Box<OwnerBatch>) {
        let before_batch = self.store.begin_batch(&self.shared, &batch);
        self.arrival = self.arrival.max(before_batch);
        self.current = Some(BatchInProgress {
            from,
            batch,
            next: 0,
            owed: 0,
            notes: Vec::new(),
            interested: CoreMask::single(self.core),
        });
    }

    /// Buffers the remaining events of a batch, in order.
    fn buffer_remaining_events(&mut self, sent: &mut RelayMailQueue, current: &mut BatchInProgress) -> BatchOutcome {
        let has_gap_checks = self.shared.counts.gap_checks.load(Ordering::Relaxed) > 0;
        let is_multi_core = self.shared.owners.cores() > 1;
        // The events that a starting relay reads from NATS are old, so they must not look like a flood.
        let first_live_tick = self.store.cluster_link().map_or(0, |link| link.first_live_tick.load(Ordering::Relaxed));
        let counts_rates = current.batch.first_tick >= first_live_tick;
        let BatchInProgress { from, batch: owned, next, owed, notes, interested } = current;

        while *next < owned.batch.len() {
            let index = *next;
            cpu_prefetch::prefetch_next_events_if_due(
                &self.directory,
                &owned.batch,
                index,
                self.shared.limits.buffer_events_max,
            );

            let event = owned.batch.event(index);
            if is_multi_core {
                self.interest.candidates(&event, &mut |core: CoreId| interested.insert(core));
            }

            let ordinal = owned.ordinals.get(index).map_or(index as u64, |ordinal| u64::from(*ordinal));
            let mut written = None;
            let session = event.session();
            match session {
                // A duplicate of a stored event is delivered live, but must not be replayed twice.
                Some(session) if !owned.stored_before.is_empty() && owned.is_stored_duplicate(index) => {
                    self.arrival += 1;
                    self.metrics.duplicates.increment();
                    self.directory.count_event(self.directory.session(session), self.now);
                }
                Some(session) => {
                    match self.write_event(session, &event, owned.publisher(index), owned.first_tick + ordinal, owed) {
                        Ok(outcome) => {
                            if counts_rates {
                                self.directory.count_event(outcome.session, self.now);
                            }
                            written = Some(outcome);
                        }
                        Err(RemoteEviction(core, tick)) => {
                            // `next` stays at this event, so its write is retried when that core has replied.
                            sent.push_back((core, RelayMail::Evict { tick, cause: EvictionCause::Bytes }));
                            self.is_blocked = true;
                            return BatchOutcome::Blocked;
                        }
                    }
                }
                // An event without a session has no buffer, so only live consumers get it.
                None => self.arrival += 1,
            }

            self.metrics.events_in.increment();
            if !event.is_strictly_valid() {
                self.metrics.events_nonconforming.increment();
            }

            if has_gap_checks {
                // Earlier events have no note if the first gap check began in the middle of this batch.
                notes.resize(index, SessionGapState::default());
                notes.push(session_gap_state(&self.directory, written.and_then(|written| written.session)));
            }

            self.commands.apply_claim_changes(sent, *from, &owned.claims, index, &event);
            if let Some(session) = session.filter(|session| self.questions.may_be_affected_by(session, &event)) {
                if written.is_some_and(|written| written.admission != Admission::Duplicate) {
                    self.track_question(session, &event, owned.question_principal_key(index));
                }
                self.update_question_table_claimant(session);
            }

            *next += 1;
        }

        BatchOutcome::Done
    }

    /// Writes an event to its session's buffer, evicting other events if the memory budget requires it.
    fn write_event(
        &mut self,
        session: &str,
        event: &Event<'_>,
        publisher: Option<&Arc<PrincipalUsage>>,
        tick: u64,
        owed: &mut usize,
    ) -> Result<WriteOutcome, RemoteEviction> {
        let new = NewEvent {
            raw: event.raw(),
            position: event.position(),
            fingerprint: event.fingerprint(),
            arrival: self.arrival + 1,
            outline: event.outline(),
        };

        let written = loop {
            if event.is_eviction_mark() {
                let written = self.directory.record_event_as_evicted(session, &new, tick);
                if event.marks_unsequenced_loss() {
                    self.directory.record_event_as_evicted(session, &NewEvent { position: None, ..new }, tick);
                }
                break written;
            }
            match self.directory.write(session, &new, tick) {
                Ok(written) => break written,
                Err(_) if self.free_memory(session, event.raw().len(), publisher)? => {}
                // The event does not fit even after evicting everything. It is still delivered live and
                // acknowledged, but replays treat it as evicted.
                Err(_) => break self.directory.record_event_as_evicted(session, &new, tick),
            }
        };

        self.arrival += 1;
        if written.admission == Admission::Duplicate {
            self.metrics.duplicates.increment();
        }

        if let Some(session) = written.session {
            self.directory.update_principal_usage(
                session,
                publisher,
                (written.admission != Admission::Duplicate).then_some(event),
            );
        }
        self.publish_metrics_and_oldest_tick();

        if written.created {
            self.track_principals_if_live(session);
            *owed += usize::from(self.shared.session_created());
            // A command's `agent` names its sender, not the session's agent.
            if let Some(session) = written.session
                && event.scope() != Scope::Command
            {
                self.directory.set_agent(session, event.agent());
            }
        }

        Ok(written)
    }

    /// Drops a session's events and questions. Returns whether it had any.
    #[cold]
    fn forget_session(&mut self, session: &str) -> bool {
        let had_questions = self.questions.erase_session(session);
        let had_events = self.directory.erase_session(session, &self.timeline);
        if had_events {
            self.publish_metrics_and_oldest_tick();
            self.shared.session_evicted();
        }

        had_questions || had_events
    }

    /// Erases a session from memory, and reports the result. In a cluster, the cluster thread does both.
    #[cold]
    fn erase_session(&mut self, sent: &mut RelayMailQueue, from: CoreId, mut erasure: Box<EraseRequest>) {
        if let Some(link) = self.store.cluster_link() {
            // A question can outlive all records of its session.
            erasure.was_found = self.questions.session_events(&erasure.session).next().is_some();
            return (link.send)(from, ClusterRequest::Erase(erasure));
        }

        erasure.was_found |= self.forget_session(&erasure.session);
        if let Some(sender) = &self.erasure_sender {
            let _already_notified = sender.try_send(());
        }

        // The history thread has already made the session unreadable. The client also waits until it is gone from the
        // files.
        match self.store.disk_queue() {
            Some(archive) if !erasure.has_failed => {
                archive.send_to_history_thread(self.core, ArchiveRequest::ConfirmErasure(from, erasure))
            }
            _ => sent.push_back((from, RelayNotice::Erased(erasure).into())),
        }
    }

    fn publish_metrics_and_oldest_tick(&self) {
        self.metrics.sessions.set(self.directory.sessions() as u64);
        self.metrics.replay_bytes.set(self.directory.held_bytes() as u64);
        self.shared.publish_oldest(self.core, self.directory.oldest().map(|(tick, _)| tick));
    }

    /// Notes the time before [`Owner::run`], to tell later which sessions were written recently and which questions have
    /// expired.
    #[inline]
    pub(crate) fn set_time(&mut self, now: Now, time_of_day: SystemTime) {
        self.time_of_day = Some(time_of_day);
        self.now = now;
        if self.directory.tracks_principals() {
            self.abandoned_sweep.step_if_due(&mut self.directory, &self.commands, now, time_of_day);
        } else {
            // Another core may have received the first live session.
            self.track_principals();
        }
        self.evictions.sample_newest_tick_if_due(now, || {
            self.directory.sessions_newest_first().next().map_or(0, |(tick, ..)| tick)
        });
    }

    /// Unblocks the queue after another core has replied to an eviction request. The write is retried either way.
    pub(crate) fn on_eviction_response(&mut self) {
        self.is_blocked = false;
    }

    /// Sends a buffered batch to the interested cores, then acknowledges it.
    fn finish_batch(&mut self, sent: &mut RelayMailQueue, current: BatchInProgress) {
        let BatchInProgress { from, batch: mut owned, owed, notes, interested, .. } = current;
        let OwnerBatch { acknowledge, routed, .. } = *owned;
        let except = routed.map(|routed| routed.target);
        if self.shared.owners.cores() > 1 {
            self.shared.owner_status(self.core).publish_batch_end_arrival(self.arrival, interested);
        }

        let batch = std::mem::take(&mut owned.batch);
        let (fanout, spent) = self.lent.share_batch_and_take_spare(FanoutBatch {
            owner: self.core,
            batch,
            arrival: self.arrival,
            notes,
            except,
        });
        owned.batch = spent;
        // In a cluster, batches come from another thread.
        if from != CoreId::OUTSIDE {
            self.shared.spare_batch_pool(from).put(owned);
        }

        sent.extend(interested.iter().map(|core| (core, RelayMail::Fanout(Arc::clone(&fanout)))));
        if let Some(CommandRoute { sender: (core, conn), .. }) = routed {
            sent.push_back((core, RelayMail::CommandAnswer { conn, refused: None, owed }));
        }

        // The publisher is told of success only after this message. It follows the events in the fan-out lane, so
        // consumers on the publisher's core are served first. It does not wait for other cores.
        if let Some(receipt) = acknowledge {
            sent.push_back((from, RelayMail::Admitted { receipt, owed }));
        }
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_invariants(&self) {
        let waiting: usize = self.inputs.iter().map(|(_, input)| input.event_bytes()).sum();
        assert_eq!(self.waiting_bytes, waiting + self.store.disk_queue().map_or(0, OwnerArchive::held_input_bytes));
        assert!(!self.is_blocked || self.current.is_some(), "the owner is blocked without a current batch");
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_empty(&self) {
        assert!(self.is_idle() && !self.is_blocked);
        self.commands.check_empty();
        assert!(self.interest.is_empty(), "interests remain after all clients left");
    }
}

/// Returns the positions that decide whether a resuming consumer has missed events of a session.
fn session_gap_state(directory: &Directory, session: Option<SessionId>) -> SessionGapState {
    let buffer = session.and_then(|session| directory.buffer(session));
    buffer.map_or_else(SessionGapState::default, SessionGapState::from_buffer)
}

#[cfg(test)]
mod eviction_tests;
#[cfg(test)]
mod tests;
