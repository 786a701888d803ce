//! The store thread. It uses group commit: all edits that arrived during one transaction form the next.
//!
//! When a commit fails, its posted edits are dropped. Its kept edits, and all later ones, are retried every second
//! until they are written and there is free space. Meanwhile, posted edits are still tried on their own, because an ack
//! may free space; the disk reserve is released for them. Cleanup runs in small steps between commits.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use tracing::{error, info, warn};

use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::store::backend::{DeadLetterCount, StoreBackend};
use crate::store::extra::{ExtraEdit, StoreQuery};
use crate::store::handle::{Asking, Health};
use crate::store::rows::{Edit, StoreAnswer};

#[cfg(test)]
pub(crate) mod stepped;

/// The interval between retries after a failed write.
const RETRY_TIME: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });

/// The least time between two warnings about evicted dead letters.
const EVICTION_LOG_TIME: Duration = Duration::from_secs(60);

/// The state of the store thread. `A` sends a response to a core.
pub(super) struct Worker<B, A> {
    backend: B,
    queue: Receiver<Asking>,
    health: Arc<Health>,
    metrics: Arc<CoreMetrics>,
    answer: A,
    group: CommitGroup,
    /// The kept edits that wait for a retry.
    kept: Vec<Edit>,
    questions: VecDeque<(CoreId, u64, StoreQuery)>,
    /// When to retry, or `None` while writes work.
    retry_at: Option<Instant>,
    untidy: bool,
    /// When evicted dead letters were last logged, and how many had been evicted by then.
    evictions_logged: Option<(Instant, u64)>,
    /// The counts that the metrics already include. The counters outlive a worker that loses its lease.
    reported: DeadLetterCount,
}

/// The edits of one transaction.
#[derive(Debug, Default)]
struct CommitGroup {
    posted: Vec<Edit>,
    kept: Vec<Edit>,
    extra: Vec<ExtraEdit>,
    /// The newest ticket of each core.
    tickets: BTreeMap<CoreId, u64>,
    bytes: usize,
}

impl<B: StoreBackend, A: FnMut(CoreId, StoreAnswer)> Worker<B, A> {
    pub(super) fn new(
        backend: B,
        queue: Receiver<Asking>,
        health: Arc<Health>,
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
            questions: VecDeque::new(),
            retry_at: None,
            untidy: true,
            evictions_logged: None,
            reported: DeadLetterCount::default(),
        };
        worker.tell_dead_letters();
        if let Err(error) = worker.backend.reserve_space() {
            worker.fail(&error);
        }
        worker
    }

    /// Runs until all handles are dropped and everything is written, or until the backend closes.
    pub(super) fn run(mut self) {
        while self.gather() {
            self.commit();
            if self.backend.has_closed() {
                return;
            }
            self.retry();
            self.answer_questions();
            self.tidy();
        }
        if self.retry_at.is_some() {
            self.retry_at = Some(Instant::now());
            self.retry();
        }
        if !self.kept.is_empty() {
            error!(
                "{} changes could not be written to {} before shutdown; some events may be delivered again",
                self.kept.len(),
                B::NAME
            );
        }
    }

    /// Receives all queued requests, and blocks first if there is no other work. Returns false once all handles are
    /// dropped and the queue is empty.
    fn gather(&mut self) -> bool {
        let first = match self.retry_at {
            _ if !self.questions.is_empty() => self.queue.recv_timeout(Duration::ZERO),
            Some(time) => self.queue.recv_deadline(time),
            None if self.untidy => self.queue.recv_timeout(Duration::ZERO),
            None => self.queue.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match first {
            Ok(asking) => self.take(asking),
            Err(RecvTimeoutError::Timeout) => return true,
            Err(RecvTimeoutError::Disconnected) => return false,
        }
        while let Ok(asking) = self.queue.try_recv() {
            self.take(asking);
        }
        true
    }

    fn take(&mut self, asking: Asking) {
        match asking {
            Asking::Ask { core, token, query } => self.questions.push_back((core, token, query)),
            Asking::Commit { core, ticket, posted, kept, extra, bytes } => {
                self.group.extra.extend(extra);
                self.group.posted.extend(posted);
                self.group.kept.extend(kept);
                self.group.tickets.insert(core, ticket);
                self.group.bytes += bytes;
            }
        }
    }

    fn commit(&mut self) {
        let CommitGroup { posted, mut kept, extra, tickets, bytes } = std::mem::take(&mut self.group);
        if tickets.is_empty() {
            return;
        }
        if self.retry_at.is_some() {
            self.keep(&mut kept);
        }
        let began = Instant::now();
        let done = self.backend.write(posted.iter().chain(&kept), &extra);
        match &done {
            Ok(()) => {
                self.metrics.store_commit_seconds.observe(began.elapsed());
                self.metrics.store_changes.add((posted.len() + kept.len() + extra.len()) as u64);
                self.untidy = true;
            }
            // The commit may have been applied, so the cores must not be told that it failed.
            Err(_) if self.backend.has_closed() => return,
            Err(error) => {
                self.keep(&mut kept);
                self.fail(&**error);
            }
        }
        let waiting = self.health.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed).saturating_sub(bytes);
        self.metrics.store_queue_bytes.set(waiting as u64);
        self.tell_dead_letters();
        for (core, ticket) in tickets {
            let answer = if done.is_ok() { StoreAnswer::Committed { ticket } } else { StoreAnswer::Failed { ticket } };
            (self.answer)(core, answer);
        }
    }

    /// Publishes the number of dead letters, and logs evictions.
    fn tell_dead_letters(&mut self) {
        let count @ DeadLetterCount { held, pushed_out, acknowledged } = self.backend.dead_letters();
        let reported = std::mem::replace(&mut self.reported, count);
        self.health.dead_letters.store(held, Ordering::Relaxed);
        self.metrics.dead_letters.set(held);
        self.metrics.dead_letters_pushed_out.add(pushed_out - reported.pushed_out);
        self.metrics.session_acknowledged.add(acknowledged - reported.acknowledged);
        let evicted = pushed_out.saturating_sub(self.evictions_logged.map_or(0, |(_, count)| count));
        if evicted > 0 && self.evictions_logged.is_none_or(|(at, _)| at.elapsed() >= EVICTION_LOG_TIME) {
            self.evictions_logged = Some((Instant::now(), pushed_out));
            warn!(
                "the dead letter queue is full at {held} entries: deleted the {evicted} oldest of the sessions that \
                 hold the most, last from session {:?}; resend or drop them with aep-relay dlq",
                self.backend.last_evicted()
            );
        }
    }

    /// Saves kept edits for the next retry, except for attempts.
    fn keep(&mut self, edits: &mut Vec<Edit>) {
        self.kept.extend(edits.drain(..).filter(|edit| !matches!(edit, Edit::Attempt { .. })));
    }

    fn fail(&mut self, error: &dyn Display) {
        if self.backend.has_closed() {
            return;
        }
        if self.retry_at.is_none() {
            self.backend.release_space();
            error!("cannot write {}, so tracked events are refused with 500 until writing works: {error}", B::NAME);
        }
        self.metrics.store_failures.increment();
        self.health.failing.store(true, Ordering::Relaxed);
        // Further failures must not postpone the retry.
        self.retry_at.get_or_insert_with(|| Instant::now() + RETRY_TIME);
    }

    /// Writes the kept edits if a retry is due. Ends the failure state if there is also free space.
    fn retry(&mut self) {
        let now = Instant::now();
        if self.retry_at.is_none_or(|time| time > now) {
            return;
        }
        self.retry_at = Some(now + RETRY_TIME);
        let written = self.backend.write(self.kept.iter(), &[]);
        if written.is_ok() {
            self.kept.clear();
            self.tell_dead_letters();
        }
        let room = written.is_ok() && self.backend.check_space().is_ok() && self.backend.reserve_space().is_ok();
        if room {
            self.retry_at = None;
            self.health.failing.store(false, Ordering::Relaxed);
            info!("{} is writable again; tracked events are accepted", B::NAME);
        }
    }

    /// Runs the oldest query, and further ones until a new request arrives.
    fn answer_questions(&mut self) {
        while let Some((core, token, question)) = self.questions.pop_front() {
            let found = self.backend.query(&question);
            let found = found.inspect_err(|error| error!("cannot read {}: {error}", B::NAME)).ok();
            (self.answer)(core, StoreAnswer::Answered { token, found });
            if !self.queue.is_empty() {
                return;
            }
        }
    }

    /// Does one step of cleanup, unless writes are failing.
    fn tidy(&mut self) {
        if self.untidy && self.retry_at.is_none() {
            match self.backend.tidy() {
                Ok(more) => self.untidy = more,
                Err(error) => self.fail(&error),
            }
        }
    }
}
