//! The store thread. It uses group commit: all edits that arrived during one transaction form the next.
//!
//! When a commit fails, its posted edits are dropped. Its kept edits, and those of later commits, are retried every
//! second until they are written and there is free space. Meanwhile, posted edits are still tried on their own, because
//! an ack may free space; the disk reserve is released for them. Cleanup runs in small steps between commits.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use tracing::{error, info};

use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::store::backend::StoreBackend;
use crate::store::handle::{StoreHealth, StoreRequest};
use crate::store::query::{StoreQuery, StoreResponse};
use crate::store::rows::Edit;
use crate::store::rows::no_subscriber::{KeyFilter, LetterOutcome};
use letter_report::LetterReport;

mod letter_report;
#[cfg(test)]
pub(crate) mod simulated_store;

/// The interval between retries after a failed write.
const RETRY_TIME: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });

/// The filter of keys is loaded again after this many new ones, because it cannot forget those of deleted letters.
const KEYS_PER_FILTER_LOAD: u64 = if cfg!(test) { 8 } else { 500_000 };

/// The most queries with possibly large results that run together. They share one timeout, and are in memory at once.
const LARGE_RESULTS_MAX: usize = 2;

/// The state of the store thread. `A` sends a response to a core.
pub(super) struct StoreWorker<B, A> {
    backend: B,
    queue: Receiver<StoreRequest>,
    health: Arc<StoreHealth>,
    metrics: Arc<CoreMetrics>,
    answer: A,
    group: CommitGroup,
    /// The kept edits that wait for a retry.
    kept: Vec<Edit>,
    queries: VecDeque<(CoreId, u64, StoreQuery)>,
    /// How many of the oldest queries run singly, because they have failed together.
    suspect_queries: usize,
    /// When to retry, or `None` while writes work.
    retry_at: Option<Instant>,
    needs_cleanup: bool,
    letter_report: LetterReport,
    /// The keys that have been added to the filter since it was loaded.
    new_keys: u64,
}

/// The edits of one transaction.
#[derive(Debug, Default)]
struct CommitGroup {
    posted: Vec<Edit>,
    kept: Vec<Edit>,
    trailing: Vec<Edit>,
    /// The newest ticket of each core.
    tickets: BTreeMap<CoreId, u64>,
    bytes: usize,
}

impl<B: StoreBackend, A: FnMut(CoreId, StoreResponse)> StoreWorker<B, A> {
    pub(super) fn new(
        backend: B,
        queue: Receiver<StoreRequest>,
        health: Arc<StoreHealth>,
        metrics: Arc<CoreMetrics>,
        answer: A,
    ) -> Self {
        let mut worker = Self {
            backend,
            queue,
            health,
            metrics,
            answer,
            group: CommitGroup::default(),
            kept: Vec::new(),
            queries: VecDeque::new(),
            suspect_queries: 0,
            retry_at: None,
            needs_cleanup: true,
            letter_report: LetterReport::default(),
            new_keys: 0,
        };

        worker.report_dead_letter_counts();
        if worker.backend.letter_limits().count().held > 0 {
            worker.load_no_subscriber_keys();
        }
        if let Err(error) = worker.backend.reserve_disk_space() {
            worker.on_write_error(&error);
        }
        worker
    }

    fn load_no_subscriber_keys(&mut self) {
        let stored = KeyFilter::default();
        let mut has_keys = false;
        let loaded = self.backend.for_each_no_subscriber_key(&mut |key| {
            has_keys = true;
            stored.insert(key);
        });

        if let Err(error) = loaded {
            error!("cannot read the dead letters in {}, so each task needs a search among them: {error}", B::NAME);
            self.health.no_subscriber_keys.fill();
        } else if has_keys || self.new_keys > 0 {
            self.health.no_subscriber_keys.replace_with(&stored);
        }
        self.new_keys = 0;
    }

    /// Adds the keys of the letters that a commit has stored to the filter.
    fn add_no_subscriber_keys(&mut self, committed: &[Edit]) {
        for edit in committed {
            if let Edit::SaveNoSubscriberLetter { row, outcome, .. } = edit
                && outcome.get() == LetterOutcome::Added
            {
                self.health.no_subscriber_keys.insert(&row.event_id);
                self.new_keys += 1;
            }
        }
    }

    /// Runs until all handles are dropped and everything is written, or until the backend closes.
    pub(super) fn run(mut self) {
        while self.receive_requests().is_continue() {
            self.commit();
            if self.backend.has_lost_lease() {
                return;
            }
            if self.retry_at.is_some_and(|time| time <= Instant::now()) {
                self.retry_failed_writes();
            }
            self.run_queries();
            self.run_cleanup_step();
        }
        self.retry_failed_writes();
        if !self.kept.is_empty() {
            error!(
                "{} changes could not be written to {} before shutdown; some events may be delivered again",
                self.kept.len(),
                B::NAME
            );
        }
    }

    /// Receives all queued requests, and blocks first if there is no other work. Breaks once all handles are
    /// dropped and the queue is empty.
    fn receive_requests(&mut self) -> ControlFlow<()> {
        let first = match self.retry_at {
            _ if !self.queries.is_empty() => self.queue.recv_timeout(Duration::ZERO),
            Some(time) => self.queue.recv_deadline(time),
            None if self.needs_cleanup => self.queue.recv_timeout(Duration::ZERO),
            None => self.queue.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match first {
            Ok(request) => self.enqueue_request(request),
            Err(RecvTimeoutError::Timeout) => return ControlFlow::Continue(()),
            Err(RecvTimeoutError::Disconnected) => return ControlFlow::Break(()),
        }
        while let Ok(request) = self.queue.try_recv() {
            self.enqueue_request(request);
        }
        ControlFlow::Continue(())
    }

    fn enqueue_request(&mut self, request: StoreRequest) {
        match request {
            StoreRequest::Query { core, token, query } => self.queries.push_back((core, token, query)),
            StoreRequest::Commit { core, ticket, mut posted, kept, trailing, bytes } => {
                for edit in &mut posted {
                    if let Edit::SaveNoSubscriberLetter { row, may_exist, .. } = edit {
                        *may_exist = self.health.no_subscriber_keys.may_contain(|| row.event_id.clone());
                    }
                }
                self.group.trailing.extend(trailing);
                self.group.posted.extend(posted);
                self.group.kept.extend(kept);
                self.group.tickets.insert(core, ticket);
                self.group.bytes += bytes;
            }
        }
    }

    fn commit(&mut self) {
        let CommitGroup { posted, mut kept, trailing, tickets, bytes } = std::mem::take(&mut self.group);
        if tickets.is_empty() {
            return;
        }

        let earlier = if B::RETRIES_WITH_EACH_COMMIT { self.kept.len() } else { 0 };
        if self.retry_at.is_some() && !B::RETRIES_WITH_EACH_COMMIT {
            self.keep_edits_for_retry(&mut kept);
        }

        let began = Instant::now();
        let result = self.backend.write(self.kept[..earlier].iter().chain(&posted).chain(&kept).chain(&trailing));
        match &result {
            Ok(()) => {
                self.metrics.store_commit_seconds.observe(began.elapsed());
                self.metrics.store_changes.add((posted.len() + kept.len() + trailing.len()) as u64);
                self.needs_cleanup = true;
                self.kept.drain(..earlier);
                self.add_no_subscriber_keys(&posted);
            }
            // The commit may have been applied, so the cores must not receive a failure.
            Err(_) if self.backend.has_lost_lease() => return,
            Err(error) => {
                self.keep_edits_for_retry(&mut kept);
                self.on_write_error(&**error);
            }
        }

        let waiting = self.health.queued_bytes.fetch_sub(bytes, Ordering::Relaxed).saturating_sub(bytes);
        self.metrics.store_queue_bytes.set(waiting as u64);
        self.report_dead_letter_counts();

        for (core, ticket) in tickets {
            let answer =
                if result.is_ok() { StoreResponse::Committed { ticket } } else { StoreResponse::Failed { ticket } };
            (self.answer)(core, answer);
        }

        if self.new_keys >= KEYS_PER_FILTER_LOAD {
            self.load_no_subscriber_keys();
        }
    }

    fn report_dead_letter_counts(&mut self) {
        let count = self.backend.letter_limits().count();
        self.health.dead_letters.store(count.held, Ordering::Relaxed);
        self.letter_report.update(count, &self.metrics, Instant::now());
    }

    /// Saves kept edits for the next retry, except for attempts.
    fn keep_edits_for_retry(&mut self, edits: &mut Vec<Edit>) {
        self.kept.extend(edits.drain(..).filter(|edit| !matches!(edit, Edit::Attempt { .. })));
    }

    fn on_write_error(&mut self, error: &dyn Display) {
        if self.backend.has_lost_lease() {
            return;
        }
        if self.retry_at.is_none() {
            self.backend.release_reserved_disk_space();
            error!("cannot write {}, so tracked events are refused with 500 until writing works: {error}", B::NAME);
        }
        self.metrics.store_failures.increment();
        self.health.write_status.record_failure(error);
        self.health.failing.store(true, Ordering::Relaxed);
        // Further failures must not postpone the retry.
        self.retry_at.get_or_insert_with(|| Instant::now() + RETRY_TIME);
    }

    /// Writes the kept edits if writes are failing. Ends the failure state if there is also free space.
    fn retry_failed_writes(&mut self) {
        if self.retry_at.is_none() {
            return;
        }
        let written = self.backend.write(self.kept.iter());
        if written.is_ok() {
            self.kept.clear();
            self.report_dead_letter_counts();
        }
        let has_space = written.is_ok()
            && self.backend.check_free_disk_space().is_ok()
            && self.backend.reserve_disk_space().is_ok();
        // The pause starts now, because a retry on a slow disk can outlast it, and would then delay every commit.
        self.retry_at = (!has_space).then(|| Instant::now() + RETRY_TIME);
        if has_space {
            self.health.write_status.record_recovery();
            self.health.failing.store(false, Ordering::Relaxed);
            info!("{} is writable again; tracked events are accepted", B::NAME);
        }
    }

    /// Runs the oldest queries, and further ones until a new request arrives.
    fn run_queries(&mut self) {
        while !self.queries.is_empty() {
            self.run_oldest_queries();
            if !self.queue.is_empty() {
                return;
            }
        }
    }

    /// Returns how many of the oldest queries may run together.
    fn query_batch_size(&self) -> usize {
        let count = if self.suspect_queries > 0 { 1 } else { self.queries.len().min(B::QUERIES_AT_ONCE) };
        let oldest = self.queries.iter().take(count).enumerate();

        let mut large = oldest.filter(|(_, (_, _, query))| query.may_have_large_result());
        large.nth(LARGE_RESULTS_MAX).map_or(count, |(index, _)| index)
    }

    fn run_oldest_queries(&mut self) {
        let count = self.query_batch_size();
        self.suspect_queries = self.suspect_queries.saturating_sub(1);

        let queries: Vec<_> = self.queries.iter().take(count).map(|(_, _, query)| query).collect();
        let results = self.backend.query_all(&queries);
        if results.is_err() && count > 1 {
            self.suspect_queries = count;
            return;
        }

        let mut results = results.inspect_err(|error| error!("cannot read {}: {error}", B::NAME)).into_iter().flatten();
        for (core, token, query) in self.queries.drain(..count) {
            let found = results.next().map(|found| query.limit_result(found));
            (self.answer)(core, StoreResponse::Answered { token, found });
        }
    }

    /// Does one step of cleanup, unless writes are failing.
    fn run_cleanup_step(&mut self) {
        if self.needs_cleanup && self.retry_at.is_none() {
            match self.backend.run_cleanup_step() {
                Ok(more) => self.needs_cleanup = more,
                Err(error) => self.on_write_error(&error),
            }
        }
    }
}
