//! The push thread: queues pushes, hands them to the sender threads, and retries with exponential backoff.
//!
//! Alerts go before silent pushes, and accounts are served round-robin. Neither silent pushes nor one account can
//! occupy all senders, so another account's alert does not wait for a slow provider to answer them.
//!
//! Only the phones that failed are retried. [`PushLimits`] sets for how long, and with which pauses. When more than
//! `phones_max` pushes are queued, counting each phone and retry, the account with the most loses its oldest silent
//! push, or else its oldest alert.
//!
//! Invariants: at most `phones_max` phones wait here; a push is counted once per phone when it is finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Select;
use tracing::warn;

use super::gorush::PushError;
use super::handle::PushQueue;
use super::senders::{AttemptResult, PushAttempt, SenderPool};
use super::{PushBatch, PushLimits};
use crate::ops::metrics::{CoreMetrics, PushOutcome};
use crate::store::accounts::fairness::{FairQueue, is_within_fair_share};
use crate::store::accounts::ids::UserId;

/// In each period of this length, at most [`LOGGED_MAX`] failure reasons are logged, each of them once.
const LOG_PERIOD: Duration = Duration::from_secs(60);
const LOGGED_MAX: usize = 10;
/// The recipients of a push that has waited longer than this are looked up again.
const RECHECK_RECIPIENTS_AFTER: Duration = Duration::from_millis(250);
/// Silent pushes may use at most `1 / SILENT_SHARE` of the senders.
const SILENT_SHARE: usize = 4;
/// After a quota error, the next pause is at least this many times the shortest one. FCM asks for a minute.
const QUOTA_PAUSE_FACTOR: u32 = 60;

/// The state of the push thread.
pub(super) struct PushWorker {
    senders: SenderPool<RetryState>,
    queue: PushQueue,
    limits: PushLimits,
    metrics: Arc<CoreMetrics>,
    waiting: FairQueue<(PushBatch, RetryState)>,
    in_flight: RequestsInFlight,
    /// The reasons logged in the period that ends at `log_until`.
    logged: BTreeSet<String>,
    log_until: Instant,
}

/// The history and schedule of one push.
pub(super) struct RetryState {
    since: Instant,
    /// When to try next.
    at: Instant,
    /// The pause after the next failure.
    pause: Duration,
    /// An earlier request got no response, so the phones may have the push already.
    was_unanswered: bool,
    /// The relay is shutting down, and this attempt is the last.
    is_last: bool,
}

/// Counts the requests that senders are working on.
#[derive(Default)]
struct RequestsInFlight {
    all: RequestCounts,
    silent: RequestCounts,
    phones: usize,
}

#[derive(Default)]
struct RequestCounts {
    total: usize,
    by_account: BTreeMap<UserId, usize>,
}

impl RequestCounts {
    /// Returns whether the account may start a request, if `limit` requests may be in flight.
    fn can_start_request(&self, user: UserId, limit: usize) -> bool {
        is_within_fair_share(self.by_account.get(&user).copied().unwrap_or(0), limit.saturating_sub(self.total))
    }

    fn add(&mut self, user: UserId) {
        self.total += 1;
        *self.by_account.entry(user).or_default() += 1;
    }

    fn remove(&mut self, user: UserId) {
        self.total -= 1;
        if let Some(count @ 2..) = self.by_account.remove(&user) {
            self.by_account.insert(user, count - 1);
        }
    }
}

impl RequestsInFlight {
    fn can_start_request(&self, batch: &PushBatch, limit: usize) -> bool {
        self.all.can_start_request(batch.user, limit)
            && (batch.is_alert() || self.silent.can_start_request(batch.user, limit.div_ceil(SILENT_SHARE)))
    }

    fn add(&mut self, batch: &PushBatch) {
        self.phones += batch.to.len();
        self.all.add(batch.user);
        if !batch.is_alert() {
            self.silent.add(batch.user);
        }
    }

    /// Removes a request that was started for `phones` phones.
    fn remove(&mut self, batch: &PushBatch, phones: usize) {
        self.phones -= phones;
        self.all.remove(batch.user);
        if !batch.is_alert() {
            self.silent.remove(batch.user);
        }
    }
}

impl PushWorker {
    pub(super) fn new(
        senders: SenderPool<RetryState>,
        queue: PushQueue,
        limits: PushLimits,
        metrics: Arc<CoreMetrics>,
    ) -> Self {
        let (waiting, in_flight, logged) = Default::default();
        Self { senders, queue, limits, metrics, waiting, in_flight, logged, log_until: Instant::now() }
    }

    /// Runs until all handles are dropped.
    pub(super) fn run(mut self) {
        let mut wake_at = Instant::now();
        while let Some(next) = self.run_iteration(wake_at) {
            wake_at = next;
        }
        self.shut_down();
    }

    /// Waits for a new push, a finished request or `wake_at`, and then starts every request that it may. Returns when
    /// the next retry is due, or `None` once all handles are dropped.
    pub(super) fn run_iteration(&mut self, wake_at: Instant) -> Option<Instant> {
        let mut sources = Select::new();
        sources.recv(self.queue.wake_receiver());
        sources.recv(self.senders.result_receiver());
        let _ready_or_timed_out = sources.ready_deadline(wake_at);

        let mut inbox = self.queue.take_queued_pushes()?;
        while let Ok(result) = self.senders.result_receiver().try_recv() {
            self.finish_attempt(result);
        }

        let now = Instant::now();
        while let Some(batch) = inbox.batches.pop() {
            let pause = self.limits.retry_delay_min;
            self.enqueue(batch, RetryState { since: now, at: now, pause, was_unanswered: false, is_last: false });
        }

        while let Some((evicted, _)) =
            self.waiting.evict_preferring_expendable_items(self.limits.phones_max, |push| !push.0.is_alert())
        {
            inbox.dropped += evicted.to.len();
        }
        if inbox.dropped > 0 {
            self.count_outcome(PushOutcome::Dropped, inbox.dropped);
            self.log_failure(
                "the push notification queue is full, so the busiest account's oldest pushes were dropped".to_owned(),
            );
        }

        while let Some((batch, retry)) = self.pop_next(|retry| retry.at <= now) {
            if now - retry.since > self.limits.retry_period {
                self.count_outcome(PushOutcome::GivenUp, batch.to.len());
            } else {
                self.start_attempt(batch, retry, self.limits.request_timeout);
            }
        }

        self.metrics.push_queue.set((self.waiting.total_weight() + self.in_flight.phones) as u64);
        // A push that is already due waits for a sender, whose result ends the next wait.
        let next = self.waiting.iter().map(|(_, retry)| retry.at).filter(|at| *at > now).min();
        Some(next.unwrap_or(now + self.limits.retry_delay_max))
    }

    fn enqueue(&mut self, batch: PushBatch, retry: RetryState) {
        let user = batch.user;
        let phones = batch.to.len();
        self.waiting.push(user.0, (batch, retry), phones);
    }

    /// Removes the next push that is due and within its share of the senders. Alerts come first.
    fn pop_next(&mut self, is_due: impl Fn(&RetryState) -> bool) -> Option<(PushBatch, RetryState)> {
        let in_flight = &self.in_flight;
        let limit = self.senders.capacity();
        if in_flight.all.total >= limit {
            return None;
        }
        let is_ready =
            |(batch, retry): &(PushBatch, RetryState)| is_due(retry) && in_flight.can_start_request(batch, limit);
        self.waiting.pop_ready(|push| push.0.is_alert() && is_ready(push)).or_else(|| self.waiting.pop_ready(is_ready))
    }

    fn start_attempt(&mut self, batch: PushBatch, retry: RetryState, timeout: Duration) {
        self.in_flight.add(&batch);
        let is_stale = retry.since.elapsed() > RECHECK_RECIPIENTS_AFTER;
        let attempt = PushAttempt { batch, is_stale, timeout, state: retry };
        if let Err(error) = self.senders.submit(attempt, self.in_flight.all.total) {
            self.log_failure(format!("cannot start another thread, so pushes may be delayed: {error}"));
        }
    }

    /// Counts the phones that a request has settled, and schedules a retry for the others.
    fn finish_attempt(&mut self, result: AttemptResult<RetryState>) {
        let AttemptResult { mut batch, signed_out, outcome, state: mut retry } = result;
        self.in_flight.remove(&batch, batch.to.len() + signed_out);
        self.count_outcome(PushOutcome::Dropped, signed_out);

        match outcome {
            Ok(()) => return self.count_outcome(PushOutcome::Sent, batch.to.len()),
            Err(PushError::Failed(failures)) => {
                failures.reasons.into_iter().for_each(|reason| self.log_failure(reason));
                self.count_outcome(PushOutcome::Sent, batch.to.len() - failures.refused - failures.retry.len());
                self.count_outcome(PushOutcome::Refused, failures.refused);
                batch.to = failures.retry;
                if batch.to.is_empty() {
                    return;
                }
                if failures.is_over_quota {
                    retry.pause = retry.pause.max(self.limits.retry_delay_min * QUOTA_PAUSE_FACTOR);
                }
            }
            Err(PushError::Unanswered(reason)) => {
                self.log_failure(format!("{reason}; a push that gets no response is retried once"));
                if std::mem::replace(&mut retry.was_unanswered, true) {
                    return self.count_outcome(PushOutcome::GivenUp, batch.to.len());
                }
            }
            Err(PushError::Unavailable(reason)) => self.log_failure(format!("{reason}; retrying")),
        }

        retry.at = Instant::now() + retry.pause;
        retry.pause = (retry.pause * 2).min(self.limits.retry_delay_max);
        self.enqueue(batch, retry);
    }

    fn count_outcome(&self, outcome: PushOutcome, phones: usize) {
        self.metrics.pushes.add(outcome, phones as u64);
    }

    fn log_failure(&mut self, reason: String) {
        if self.log_until <= Instant::now() {
            self.log_until = Instant::now() + LOG_PERIOD;
            self.logged.clear();
        }
        if self.logged.len() < LOGGED_MAX && !self.logged.contains(&reason) {
            warn!("push notification failed: {reason}");
            self.logged.insert(reason);
        }
    }

    /// Tries every unfinished push once more, until the shutdown timeout. The sender threads end with their requests.
    fn shut_down(mut self) {
        let until = Instant::now() + self.limits.shutdown_timeout;
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            while let Some((batch, retry)) = self.pop_next(|retry| !retry.is_last) {
                self.start_attempt(batch, RetryState { is_last: true, ..retry }, left);
            }
            if self.in_flight.all.total == 0 {
                break;
            }
            let Ok(result) = self.senders.result_receiver().recv_deadline(until) else { break };
            self.finish_attempt(result);
        }
        let lost = self.waiting.total_weight() + self.in_flight.phones;
        if lost > 0 {
            warn!("{lost} push notifications were lost: the push server did not accept them before shutdown");
        }
    }
}
