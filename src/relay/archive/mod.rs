//! The history thread, which keeps the activity relay's events in `history.db` (`docs/reference/history.md`).
//!
//! The owners send it batches to store and pages to read (`owner/archiving.rs`). It commits all waiting batches
//! together and numbers their events, so that arrival numbers are unique across cores and restarts. The caller supplies
//! the thread and the time, so that the simulation can run the same code step by step.

pub(crate) mod commit_pace;
mod disk_store;
pub(crate) mod event_label;
pub(crate) mod expiry_clock;
mod process_registration;
mod question_recovery;
mod removal;
mod row_conversions;
pub(crate) mod snapshot_import;
mod wal_writeback;

use std::collections::VecDeque;
use std::hash::Hasher;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use siphasher::sip::SipHasher13;
use tracing::{error, info, warn};

use crate::base::time::whole_ms;
use crate::base::write_status::WriteStatus;
use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::ops::principals::PrincipalUsage;
use crate::relay::buffer::agent_hash;
use crate::relay::cursor::CursorTimeline;
use crate::relay::event::{Event, Parser, Scope};
use crate::relay::mail::archive::{ArchiveLink, ArchiveRequest, ArchiveResponse, ArchiveStatus};
use crate::relay::mail::history::EraseRequest;
use crate::relay::mail::key_search::{KeySearch, KnownSession};
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::replay_page::PageRequest;
use crate::relay::mail::{OwnerBatch, RelayMail};
use crate::relay::questions::closing_rules::REQUEST;
use crate::relay::replay::large_pages::{LARGE_PAGE_POLL_INTERVAL, LargePages};
use crate::relay::replay::{ReadOutcome, read_page_from_archive};
use crate::relay::{Relay, Shared};
use crate::store::history::{HistoryDatabase, HistoryResult, IncomingEvent};
use commit_pace::{COMMIT_INTERVAL, CommitPace};
use disk_store::DiskStore;
use expiry_clock::{CONFIRMATION_TIME, ClockReading, ExpiryClock};
use removal::{RemovalStep, UnloggedRemoval};
use wal_writeback::LogWriteback;

/// How often commits are written through to the disk, and the age limit is checked.
const TICK_MS: u64 = 1000;
/// After a failed write, batches are refused for this long without an attempt.
const RETRY_MS: u64 = 200;
/// The pages that are read between two commits.
const PAGES_PER_STEP: usize = 4;
/// Errors of one kind are logged at most this often.
const LOG_INTERVAL_MS: u64 = 60_000;

/// Sends a message to a core.
pub(crate) type ArchivePost<'a> = dyn FnMut(CoreId, RelayMail) + 'a;

/// A page that an owner has passed on to be read.
#[derive(Debug)]
struct QueuedRead {
    owner: CoreId,
    consumer_core: CoreId,
    request: Box<PageRequest>,
}

/// An erasure whose client waits for the answer.
#[derive(Debug)]
struct WaitingErasure {
    /// The round of scrubbing that covers it.
    scrub_round: u64,
    client: CoreId,
    erasure: Box<EraseRequest>,
}

/// The state of the history thread. Times are times of day in milliseconds, which may jump in either direction.
#[derive(Debug)]
pub(crate) struct ArchiveWorker {
    timeline: Arc<CursorTimeline>,
    database: HistoryDatabase,
    shared: Arc<Shared>,
    status: Arc<ArchiveStatus>,
    metrics: Arc<CoreMetrics>,
    parser: Parser,
    requests: Receiver<(CoreId, ArchiveRequest)>,
    /// The requests that were taken during the last wait.
    received: Vec<(CoreId, ArchiveRequest)>,
    pace: CommitPace,
    reads: VecDeque<QueuedRead>,
    large_pages: LargePages,
    /// The arrival number up to which the owners have been told to drop events.
    expired: u64,
    clock_confirmation_ms: u64,
    /// Set from the first tick.
    expiry_clock: Option<ExpiryClock>,
    /// Whether events are kept only because a jump of the clock is unconfirmed.
    is_expiry_delayed: bool,
    removal: RemovalStep,
    unlogged: [UnloggedRemoval; 3],
    erasures: Vec<WaitingErasure>,
    /// The bytes of new events, halved at every tick.
    recent_bytes: u64,
    writeback: Option<LogWriteback>,
    ticked_ms: u64,
    /// When the thread started or last got a request.
    busy_ms: Option<u64>,
    /// Whether the database may have work that waits for a pause in the requests.
    is_untidy: bool,
    /// When the last attempt to write failed, unless a later one has succeeded.
    failed_ms: Option<u64>,
    write_status: Arc<WriteStatus>,
    /// The size of the last write, if it was refused for lack of disk space.
    bytes_without_space: Option<u64>,
    /// Whether the current failure to write has been logged, so that its end is logged too.
    is_failure_logged: bool,
    /// When a failed write, a failed read and a damaged event were last logged.
    write_logged_ms: Option<u64>,
    read_logged_ms: Option<u64>,
    damage_logged_ms: Option<u64>,
}

impl ArchiveWorker {
    /// Makes the relays of all cores continue the history in `database`. They must not have any events yet.
    pub(crate) fn attach_to_relays<'a>(
        mut database: HistoryDatabase,
        relays: impl IntoIterator<Item = &'a mut Relay>,
        shared: Arc<Shared>,
        metrics: Arc<CoreMetrics>,
    ) -> HistoryResult<Self> {
        let (sender, requests) = unbounded();
        let (wake, wakeups) = mpsc::sync_channel(1);
        let status = Arc::new(ArchiveStatus::default());
        let bounds = database.arrival_bounds();
        status.set_committed_arrivals(bounds.last, bounds.disordered);
        shared.set_stored_sessions(database.session_count());

        let link = ArchiveLink { requests: sender, wake, status: Arc::clone(&status) };
        let mut relays: Vec<_> = relays.into_iter().collect();
        let first = relays.first().expect("a relay has at least one core");
        let timeline = Arc::new(process_registration::register_process(&mut database, first.owner.timeline())?);
        for relay in &mut relays {
            relay.owner.attach_archive(link.clone(), Arc::clone(&timeline));
            relay.ingest.start_websocket_chain();
        }

        let mut tables: Vec<_> = relays.iter_mut().map(|relay| relay.owner.questions_mut()).collect();
        question_recovery::restore_question_tables(&mut database, &mut tables, &shared);

        Ok(Self {
            timeline,
            database,
            parser: Parser::lenient(shared.fingerprinter.clone()),
            shared,
            status,
            metrics,
            requests,
            received: Vec::new(),
            pace: CommitPace { interval: COMMIT_INTERVAL, committed_at: None, expects_more: false, wakeups },
            reads: VecDeque::new(),
            large_pages: LargePages::default(),
            expired: bounds.removed,
            clock_confirmation_ms: whole_ms(CONFIRMATION_TIME),
            expiry_clock: None,
            is_expiry_delayed: false,
            removal: RemovalStep::Remove,
            unlogged: Default::default(),
            erasures: Vec::new(),
            recent_bytes: 0,
            writeback: None,
            ticked_ms: 0,
            busy_ms: None,
            is_untidy: true,
            failed_ms: None,
            write_status: Arc::default(),
            bytes_without_space: None,
            is_failure_logged: false,
            write_logged_ms: None,
            read_logged_ms: None,
            damage_logged_ms: None,
        })
    }

    /// Returns the function of a thread that writes the log to the disk in advance. It ends after this worker.
    pub(crate) fn create_wal_writeback_task(&mut self) -> impl FnOnce() + Send + use<> {
        let (writeback, run) = LogWriteback::new(self.database.wal_sync_callback());
        self.writeback = Some(writeback);
        run
    }

    /// Sets how long a jump of the clock must last before it expires events.
    pub(crate) fn set_clock_confirmation_time(&mut self, time: Duration) {
        self.clock_confirmation_ms = whole_ms(time);
    }

    /// Serves the owners until all have ended.
    pub(crate) fn run(mut self, read_clocks: impl Fn() -> ClockReading, post: &mut ArchivePost<'_>) {
        loop {
            let has_work = self.step(read_clocks(), post);
            if !has_work && self.pace.expects_more {
                self.wait_for_shared_commit();
            }
            if !self.received.is_empty() {
                continue;
            }

            let until_tick = TICK_MS.saturating_sub(read_clocks().wall_ms.abs_diff(self.ticked_ms));
            let timeout = if has_work {
                Duration::ZERO
            } else if self.reads.is_empty() {
                Duration::from_millis(until_tick)
            } else {
                LARGE_PAGE_POLL_INTERVAL
            };

            match self.requests.recv_timeout(timeout) {
                Ok(request) => {
                    self.received.push(request);
                    if !has_work {
                        self.wait_for_shared_commit();
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        self.finish_erasing(|| read_clocks().monotonic_ms, post);
        self.count_and_log_removals(None);
        // This only shortens the next start.
        while self.database.run_indexing_step() == Ok(true) {}
        if let Err(error) = self.database.record_clean_stop() {
            warn!(%error, "cannot record the stop in history.db, so a reboot will cause needless gap notices");
        }
        if let Err(error) = self.database.truncate_wal() {
            warn!(%error, "the newest events remain in history.db-wal, so keep that file with history.db");
        }
    }

    /// Commits the waiting batches, takes a step of removal and reads a few pages. Returns whether work is left.
    pub(crate) fn step(&mut self, now: ClockReading, post: &mut ArchivePost<'_>) -> bool {
        let now_ms = now.wall_ms;
        if now_ms.abs_diff(self.ticked_ms) >= TICK_MS {
            self.run_periodic_maintenance(now);
        }

        let mut batches = Vec::new();
        let mut changes = Vec::new();
        let waiting: Vec<_> = self.received.drain(..).chain(self.requests.try_iter()).collect();
        let busy_ms = if waiting.is_empty() { self.busy_ms.unwrap_or(now_ms) } else { now_ms };
        self.busy_ms = Some(busy_ms);

        for (owner, request) in waiting {
            match request {
                ArchiveRequest::Write(batch) => batches.push((owner, batch)),
                ArchiveRequest::CommitNow => {}
                ArchiveRequest::Read(consumer_core, request) => {
                    self.reads.push_back(QueuedRead { owner, consumer_core, request })
                }
                ArchiveRequest::Questions(more) => changes.extend(more),
                ArchiveRequest::SearchKeys(request) => request.serve(|search| self.search_keys(search)),
                ArchiveRequest::Erase(erasure) => {
                    // The erasure must cover the earlier batches, and owners match answers to requests by order.
                    self.write_batches(std::mem::take(&mut batches), now_ms, post);
                    self.begin_erasure(owner, erasure, now_ms, post);
                }
                ArchiveRequest::ConfirmErasure(client, erasure) if !erasure.awaits_files => {
                    post(client, RelayNotice::Erased(erasure).into());
                }
                ArchiveRequest::ConfirmErasure(client, erasure) => {
                    let scrub_round = self.database.scrub_round_covering_all_erasures();
                    self.erasures.push(WaitingErasure { scrub_round, client, erasure });
                    self.resume_removal();
                }
            }
        }

        self.pace.expects_more = batches.len() > 1 && batches.iter().all(|(_, batch)| batch.may_wait());
        self.write_batches(batches, now_ms, post);
        if !changes.is_empty() {
            // A failure leaves the rows of closed questions, which the next start removes.
            let _unrecorded = self.database.in_write_transaction(|database| {
                changes.iter().try_for_each(|change| database.apply_question_change(change))
            });
        }

        self.run_removal_step(now_ms, post);
        self.notify_owners_of_removal(post);
        self.shared.set_stored_sessions(self.database.session_count());

        for _ in 0..PAGES_PER_STEP {
            if !self.can_read() {
                break;
            }
            let Some(QueuedRead { owner, consumer_core, request }) = self.reads.pop_front() else { break };
            self.read_page(owner, consumer_core, *request, now_ms, post);
        }

        let is_quiet = self.failed_ms.is_none() && now_ms.abs_diff(busy_ms) >= TICK_MS;
        if self.is_untidy && is_quiet && self.removal == RemovalStep::Idle {
            // A failure here loses nothing, and the next write reports its cause.
            self.is_untidy = self.database.run_idle_maintenance() == Ok(true);
            self.removal = RemovalStep::Sync;
        }

        self.can_read() || self.removal != RemovalStep::Idle || (self.is_untidy && is_quiet)
    }

    pub(crate) fn write_status(&self) -> &Arc<WriteStatus> {
        &self.write_status
    }

    /// Returns whether a page is requested, and need not wait until large pages have been delivered.
    fn can_read(&self) -> bool {
        !self.reads.is_empty() && !self.large_pages.is_full(&self.shared.limits)
    }

    /// Enforces the age limit, and writes commits through to the disk.
    fn run_periodic_maintenance(&mut self, now: ClockReading) {
        let now_ms = now.wall_ms;
        self.ticked_ms = now_ms;
        self.recent_bytes /= 2;
        let result = self.expire_by_age(now);
        // Commits do not wait for the disk, so a power failure can lose acknowledged events until this succeeds.
        let synced = self.database.sync();
        self.resume_removal();
        if let Err(error) = result.and(synced) {
            self.report_write_result(Err(error), now_ms);
        } else if self.bytes_without_space.take_if(|bytes| self.database.has_disk_space(*bytes)).is_some() {
            // The publishers may have given up, so no write would show that space has been freed.
            self.report_write_result(Ok(()), now_ms);
        }
        if let Ok((bytes, _)) = self.database.file_and_used_bytes() {
            self.metrics.history_bytes.set(bytes);
        }
        let refused_bytes = self.bytes_without_space.unwrap_or(0);
        self.metrics.history_disk_reserve_bytes.set(self.database.disk_reserve_bytes(refused_bytes));
        if let Some(shares) = self.database.take_principal_usage() {
            self.shared.principals().set_history_bytes(shares);
        }
        self.metrics.history_span_seconds.set(self.database.complete_history_age_ms(now_ms) / 1000);
        self.shared.counts.cell_status.update_capacity(|| self.database.measure_capacity(now_ms).ok());
    }

    /// Commits the batches that would overtake no failed one, and answers all batches.
    fn write_batches(&mut self, mut batches: Vec<(CoreId, Box<OwnerBatch>)>, now_ms: u64, post: &mut ArchivePost<'_>) {
        let mut writable = Vec::new();
        for (_, batch) in &mut batches {
            if batch.follows_failed_batch() {
                fail_batch(batch);
            } else {
                writable.push(&mut **batch);
            }
        }

        let may_attempt = self.failed_ms.is_none_or(|failed| now_ms.abs_diff(failed) >= RETRY_MS);
        let mut is_committed = false;
        if may_attempt && !writable.is_empty() {
            let result = self.commit_batches(&mut writable, now_ms);
            is_committed = result.is_ok();
            self.report_write_result(result, now_ms);
        }

        // The batches share a transaction, so they fail together. The relay does not retry them: their publishers get
        // 503 or are disconnected, and must resend.
        if !is_committed {
            writable.into_iter().for_each(fail_batch);
        }

        while let Some(&(owner, _)) = batches.first() {
            let own = batches.extract_if(.., |(other, _)| *other == owner).map(|(_, batch)| batch);
            self.answer_batches(owner, own, post);
        }
    }

    /// Stores the batches in one transaction.
    fn commit_batches(&mut self, batches: &mut [&mut OwnerBatch], now_ms: u64) -> HistoryResult<()> {
        self.on_commit_started();
        let bytes = batches.iter().map(|owned| owned.batch.bytes_len() as u64).sum();
        let space = self.database.ensure_disk_space(bytes);
        self.bytes_without_space = space.is_err().then_some(bytes);
        space?;
        self.database.run_urgent_maintenance()?;

        // The events count as stored once this commits. Only then are they delivered and acknowledged.
        let stored = self.database.in_write_transaction(|database| {
            batches.iter_mut().map(|batch| append_batch(database, batch, now_ms)).sum::<HistoryResult<u64>>()
        })?;

        let bounds = self.database.arrival_bounds();
        self.status.set_committed_arrivals(bounds.last, bounds.disordered);
        self.shared.set_stored_sessions(self.database.session_count());
        self.metrics.history_events.add(stored);
        self.recent_bytes += bytes;
        if let Some(writeback) = &mut self.writeback {
            writeback.on_commit(bytes);
        }
        self.is_untidy = true;
        Ok(())
    }

    /// Returns an owner's batches in order. Consecutive batches with the same outcome share a message.
    fn answer_batches(
        &self,
        owner: CoreId,
        batches: impl Iterator<Item = Box<OwnerBatch>>,
        post: &mut ArchivePost<'_>,
    ) {
        let mut batches = batches.peekable();

        while let Some(has_failed) = batches.peek().map(|batch| batch.has_failed) {
            let run: Vec<_> = std::iter::from_fn(|| batches.next_if(|batch| batch.has_failed == has_failed)).collect();
            let answer = if has_failed {
                self.metrics.history_events_refused.add(run.iter().map(|owned| owned.batch.len() as u64).sum());
                ArchiveResponse::NotWritten(run)
            } else {
                ArchiveResponse::Written(run)
            };
            post(owner, RelayNotice::Archive(answer).into());
        }
    }

    /// Makes the owners drop from memory what retention has removed.
    fn notify_owners_of_removal(&mut self, post: &mut ArchivePost<'_>) {
        if let Some(bounds) = self.database.committed_arrival_bounds().filter(|bounds| bounds.removed > self.expired) {
            self.expired = bounds.removed;
            self.is_untidy = true;
            self.resume_removal();
            let notice = || RelayNotice::Expired(bounds.removed, self.database.last_removal());
            self.shared.owners.all_cores().for_each(|owner| post(owner, notice().into()));
        }
    }

    /// Reports the beginning and the end of a failure to write.
    fn report_write_result(&mut self, result: HistoryResult<()>, now_ms: u64) {
        let Err(error) = result else {
            if self.failed_ms.take().is_some() {
                self.write_status.record_recovery();
            }
            if std::mem::take(&mut self.is_failure_logged) {
                info!("history.db can be written again");
            }
            return;
        };
        self.failed_ms = Some(now_ms);
        self.write_status.record_failure(&error);
        self.metrics.history_write_errors.increment();
        if should_log_error(&mut self.write_logged_ms, now_ms) {
            self.is_failure_logged = true;
            error!(%error, "cannot write history.db, so publishers get 503; check the free space in AEP_DATA_DIR");
        }
    }

    fn read_page(
        &mut self,
        owner: CoreId,
        consumer_core: CoreId,
        request: PageRequest,
        now_ms: u64,
        post: &mut ArchivePost<'_>,
    ) {
        let requester = request.requester;
        let page = self.database.in_read_transaction(|database| {
            let store = DiskStore::new(database);
            let outcome = read_page_from_archive(&store, &self.shared, owner, &mut self.parser, request);
            store.into_recorded_error().map(|()| outcome)
        });

        self.metrics.history_pages.increment();
        if self.database.take_found_damaged_event_flag() {
            self.metrics.history_read_errors.increment();
            if should_log_error(&mut self.damage_logged_ms, now_ms) {
                error!("history.db has damaged events, so clients get a notice instead of them; check the disk");
            }
        }

        match page {
            Ok(ReadOutcome::Page(mut page)) => {
                self.large_pages.count(&mut page, &self.shared.limits);
                return post(owner, RelayNotice::ArchivePage(consumer_core, page).into());
            }
            Ok(ReadOutcome::Missed(_) | ReadOutcome::Reconnect(_)) => {}
            Err(error) => {
                self.metrics.history_read_errors.increment();
                if should_log_error(&mut self.read_logged_ms, now_ms) {
                    error!(%error, "cannot read history.db, so clients must retry; if it is damaged, restore a backup");
                }
            }
        }

        // The events may still exist, so the client must retry instead of getting a gap notice.
        post(consumer_core, RelayNotice::PageFailed(requester).into());
    }

    fn search_keys(&mut self, search: &mut KeySearch) -> Result<(), String> {
        let searched = self.database.in_read_transaction(|database| {
            search.try_step(|start| {
                let first = database.reader().first_name_from(start)?;
                Ok(first.map(|(name, has_events)| KnownSession { name, has_events }))
            })
        });
        searched.map_err(|error| format!("cannot read history.db: {error}"))
    }

    #[cfg(test)]
    pub(crate) fn waiting_request_count(&self) -> usize {
        self.requests.len() + self.reads.len() + self.erasures.len()
    }

    #[cfg(test)]
    pub(crate) fn database(&mut self) -> &mut HistoryDatabase {
        &mut self.database
    }

    #[cfg(test)]
    pub(crate) fn into_database(self) -> HistoryDatabase {
        self.database
    }
}

/// Returns whether an error may be logged now, and if so records the time.
fn should_log_error(logged_ms: &mut Option<u64>, now_ms: u64) -> bool {
    let is_due = logged_ms.is_none_or(|logged| now_ms.abs_diff(logged) >= LOG_INTERVAL_MS);
    if is_due {
        *logged_ms = Some(now_ms);
    }
    is_due
}

/// Fails a batch, and with it the later batches of its senders.
fn fail_batch(batch: &mut OwnerBatch) {
    batch.has_failed = true;
    if let Some(chain) = &batch.chain {
        chain.record_failure(&batch.senders);
    }
}

/// Numbers a batch's events and stores those that are new and have a session. Returns how many it stored.
fn append_batch(database: &mut HistoryDatabase, owned: &mut OwnerBatch, now_ms: u64) -> HistoryResult<u64> {
    owned.arrival = database.arrival_bounds().last;
    // Only the database decides what is a duplicate. Otherwise memory could lack an event that the disk has.
    owned.batch.make_fingerprints_unique(owned.arrival);
    let mut stored = 0;
    let mut label = String::new();
    for (index, event) in (0..).zip(owned.batch.events()) {
        let mut incoming = to_incoming_event(&event, owned.publisher(index as usize), &mut label);
        if let Some(copied) = incoming.as_mut().filter(|_| owned.is_copy) {
            // If all moved sessions counted for their mover, a full history would remove them before any others.
            copied.principal = agent_hash(copied.session);
        }
        match incoming {
            Some(mark) if event.is_eviction_mark() => {
                database.record_session_loss(&mark, event.marks_unsequenced_loss())?;
            }
            Some(event) if database.append(&event, now_ms)? => stored += 1,
            // A duplicate is a success, so that a publisher can safely resend.
            Some(_) => owned.stored_before.push(index),
            // The owner numbers every event of the batch, so one that is not stored must use up a number too.
            None => database.raise_last_arrival_to(database.arrival_bounds().last + 1),
        }
    }
    Ok(stored)
}

/// Returns what is stored of an event, or `None` if it has no session. `label` is a buffer.
fn to_incoming_event<'a>(
    event: &Event<'a>,
    publisher: Option<&Arc<PrincipalUsage>>,
    label: &'a mut String,
) -> Option<IncomingEvent<'a>> {
    // The key is fixed, because later processes compare the hashes. Only events of one session are compared, and a
    // client that may publish to a session can already suppress an event by using its id first.
    let mut identity = SipHasher13::new();
    identity.write(&(event.source().len() as u64).to_le_bytes());
    identity.write(event.source().as_bytes());
    identity.write(event.id().as_bytes());

    event_label::write_label(event, label);
    Some(IncomingEvent {
        session: event.session()?,
        // A command's `agent` names its sender, not the session's agent.
        agent: if event.scope() == Scope::Command { 0 } else { agent_hash(event.agent()) },
        principal: publisher.map_or(0, |publisher| publisher.name_hash()),
        position: event.position().map(row_conversions::to_database_position),
        identity: identity.finish().cast_signed(),
        time_ms: event.time_ms(),
        label,
        outline: event.outline().pack(),
        json: event.raw(),
        is_question: event.kind() == REQUEST,
    })
}
