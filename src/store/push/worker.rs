//! The push thread: sends one request at a time, serves accounts in turn, and retries with exponential backoff.
//!
//! Invariants: at most `phones_max` phones wait here; a push is counted once per phone when it leaves the queue; a
//! push that has waited goes only to phones that are still signed in.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use tracing::warn;

use super::gorush::{Gorush, PushFault};
use super::handle::PushQueue;
use super::{PushBatch, PushLimits};
use crate::ops::metrics::{CoreMetrics, PushOutcome};
use crate::store::accounts::fairness::FairQueue;
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::ids::UserId;
use crate::store::accounts::management::{Management, ManagementResult};

/// A reason for failure is logged once in this period, and at most [`LOGGED_MAX`] reasons are.
const LOG_PAUSE: Duration = Duration::from_secs(60);
const LOGGED_MAX: usize = 10;
/// The recipients of a push that has waited longer than this are looked up again.
const FRESH_TIME: Duration = Duration::from_millis(250);

/// The state of the push thread.
pub(super) struct PushWorker {
    server: Gorush,
    queue: PushQueue,
    /// Where recipients are rechecked and dead tokens are removed.
    accounts: Option<AccountsHandle>,
    limits: PushLimits,
    metrics: Arc<CoreMetrics>,
    waiting: FairQueue<WaitingPush>,
    /// How long the last attempt took. New pushes may have waited that long before the thread saw them.
    busy_for: Duration,
    /// The reasons logged in the period that ends at `log_until`.
    logged: BTreeSet<String>,
    log_until: Instant,
}

struct WaitingPush {
    batch: PushBatch,
    since: Instant,
    /// When to try next.
    at: Instant,
    /// The pause after the next failure.
    pause: Duration,
    /// An earlier request got no response, so the phones may have the push already.
    was_unanswered: bool,
}

impl PushWorker {
    pub(super) fn new(
        server: Gorush,
        queue: PushQueue,
        accounts: Option<AccountsHandle>,
        limits: PushLimits,
        metrics: Arc<CoreMetrics>,
    ) -> Self {
        let (waiting, busy_for, logged) = Default::default();
        Self { server, queue, accounts, limits, metrics, waiting, busy_for, logged, log_until: Instant::now() }
    }

    /// Runs until all handles are dropped.
    pub(super) fn run(mut self) {
        while self.turn() {}
        self.end();
    }

    /// Waits for work and tries one push. Returns false, and does nothing, once all handles are dropped.
    pub(super) fn turn(&mut self) -> bool {
        let next = self.waiting.iter().map(|waiting| waiting.at).min();
        let next = next.unwrap_or_else(|| Instant::now() + self.limits.pause_max);
        let Some(mut inbox) = self.queue.wait(next) else { return false };
        let now = Instant::now();
        while let Some(batch) = inbox.batches.pop() {
            let (since, pause) = (now - self.busy_for, self.limits.pause_min);
            self.enqueue(WaitingPush { batch, since, at: now, pause, was_unanswered: false });
        }
        while let Some(evicted) = self.waiting.evict_above(self.limits.phones_max) {
            inbox.dropped += evicted.batch.to.len();
        }
        if inbox.dropped > 0 {
            self.count(PushOutcome::Dropped, inbox.dropped);
            self.log(
                "the push notification queue is full, so the busiest account's oldest pushes were dropped".to_owned(),
            );
        }
        self.metrics.push_queue.set(self.waiting.weight() as u64);
        if let Some(push) = self.waiting.pop_ready(|push| push.at <= now) {
            self.attempt(push);
            self.metrics.push_queue.set(self.waiting.weight() as u64);
        }
        self.busy_for = now.elapsed();
        true
    }

    fn enqueue(&mut self, push: WaitingPush) {
        let (user, phones) = (push.batch.user, push.batch.to.len());
        self.waiting.push(user.0, push, phones);
    }

    /// Sends a push, and then counts it or schedules a retry.
    fn attempt(&mut self, mut push: WaitingPush) {
        if push.since.elapsed() > self.limits.tried_for {
            return self.count(PushOutcome::GivenUp, push.batch.to.len());
        }
        match self.send(&mut push, self.limits.patience) {
            Ok(()) => return self.count(PushOutcome::Sent, push.batch.to.len()),
            Err(PushFault::Refused { phones, dead, reason }) => {
                self.log(reason);
                if !dead.is_empty() {
                    // If this fails, the next push reports the same tokens again.
                    self.ask(Management::DropPushTokens(dead), self.limits.patience);
                }
                self.count(PushOutcome::Sent, push.batch.to.len() - phones);
                return self.count(PushOutcome::Refused, phones);
            }
            Err(PushFault::Unanswered(reason)) => {
                self.log(format!("{reason}; a push that gets no response is retried once"));
                if std::mem::replace(&mut push.was_unanswered, true) {
                    return self.count(PushOutcome::GivenUp, push.batch.to.len());
                }
            }
            Err(PushFault::Unavailable(reason)) => self.log(format!("{reason}; retrying")),
        }
        push.at = Instant::now() + push.pause;
        push.pause = (push.pause * 2).min(self.limits.pause_max);
        self.enqueue(push);
    }

    /// Removes the phones that have lost access while the push waited, and sends it to the rest.
    fn send(&self, push: &mut WaitingPush, timeout: Duration) -> Result<(), PushFault> {
        let batch = &mut push.batch;
        if self.accounts.is_some() && batch.user != UserId::NIL && push.since.elapsed() > FRESH_TIME {
            let Some(ManagementResult::PushTokens(current)) = self.ask(Management::ListPushTokens(batch.user), timeout)
            else {
                return Err(PushFault::Unavailable("the account database is unavailable".to_owned()));
            };
            let current: BTreeSet<&str> = current.iter().map(|to| &*to.token).collect();
            let removed = batch.to.extract_if(.., |to| !current.contains(&*to.token)).count();
            self.count(PushOutcome::Dropped, removed);
        }
        if batch.to.is_empty() { Ok(()) } else { self.server.push(batch, timeout) }
    }

    /// Runs an operation on the account database and waits for its result.
    fn ask(&self, operation: Management, timeout: Duration) -> Option<ManagementResult> {
        let (reply, result) = bounded(1);
        let is_queued = self.accounts.as_ref()?.manage(operation, move |result| drop(reply.send(result)));
        if is_queued { result.recv_timeout(timeout).ok()? } else { None }
    }

    fn count(&self, outcome: PushOutcome, phones: usize) {
        self.metrics.pushes.add(outcome, phones as u64);
    }

    fn log(&mut self, reason: String) {
        if self.log_until <= Instant::now() {
            self.log_until = Instant::now() + LOG_PAUSE;
            self.logged.clear();
        }
        if self.logged.len() < LOGGED_MAX && !self.logged.contains(&reason) {
            warn!("push notification failed: {reason}");
            self.logged.insert(reason);
        }
    }

    /// Tries every waiting push once more, until the shutdown timeout.
    fn end(mut self) {
        let until = Instant::now() + self.limits.end_time;
        let mut lost = 0;
        while let Some(mut push) = self.waiting.pop() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || self.send(&mut push, left).is_err() {
                lost += push.batch.to.len();
            }
        }
        if lost > 0 {
            warn!("{lost} push notifications were lost: the push server did not accept them before shutdown");
        }
    }
}
