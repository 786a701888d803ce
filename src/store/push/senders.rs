//! The threads that make blocking requests to the push server, one request each at a time.
//!
//! Threads are added as they are needed. They end when the pool is dropped and their request is finished.
//!
//! Invariant: a push that has waited goes only to phones that are still signed in.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};

use super::PushBatch;
use super::gorush::{Gorush, PushError};
use crate::engine::spawn;
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::management::{ManagementOperation, ManagementResult};

/// One request to make. `state` comes back with the result.
pub(super) struct PushAttempt<S> {
    pub(super) batch: PushBatch,
    /// Whether the recipients must be looked up again.
    pub(super) is_stale: bool,
    pub(super) timeout: Duration,
    pub(super) state: S,
}

pub(super) struct AttemptResult<S> {
    /// The push, without the `signed_out` phones that lost access while it waited.
    pub(super) batch: PushBatch,
    pub(super) signed_out: usize,
    pub(super) outcome: Result<(), PushError>,
    pub(super) state: S,
}

/// The sender threads and their queues. The caller keeps at most `capacity` attempts in flight.
pub(super) struct SenderPool<S> {
    client: Arc<PushClient>,
    attempts: (Sender<PushAttempt<S>>, Receiver<PushAttempt<S>>),
    results: (Sender<AttemptResult<S>>, Receiver<AttemptResult<S>>),
    threads: usize,
    capacity: usize,
}

/// What the sender threads share.
struct PushClient {
    server: Gorush,
    /// Where recipients are rechecked and dead tokens are removed.
    accounts: Option<AccountsHandle>,
}

impl<S: Send + 'static> SenderPool<S> {
    /// Starts a pool with one thread, which may grow to `capacity` threads.
    pub(super) fn start(server: Gorush, accounts: Option<AccountsHandle>, capacity: usize) -> io::Result<Self> {
        let client = Arc::new(PushClient { server, accounts });
        let mut pool = Self { client, attempts: unbounded(), results: unbounded(), threads: 0, capacity };
        pool.add_thread().map(|()| pool)
    }

    pub(super) const fn capacity(&self) -> usize {
        self.capacity
    }

    pub(super) const fn result_receiver(&self) -> &Receiver<AttemptResult<S>> {
        &self.results.1
    }

    /// Queues an attempt. `in_flight` counts all attempts, including this one. If no thread can be added, the attempt
    /// waits for an existing one.
    pub(super) fn submit(&mut self, attempt: PushAttempt<S>, in_flight: usize) -> io::Result<()> {
        let _pool_holds_the_receiver = self.attempts.0.send(attempt);
        if in_flight > self.threads { self.add_thread() } else { Ok(()) }
    }

    fn add_thread(&mut self) -> io::Result<()> {
        let client = Arc::clone(&self.client);
        let attempts = self.attempts.1.clone();
        let results = self.results.0.clone();
        spawn("push-sender", move || attempts.iter().all(|attempt| results.send(client.run_attempt(attempt)).is_ok()))?;
        self.threads += 1;
        Ok(())
    }
}

impl PushClient {
    fn run_attempt<S>(&self, PushAttempt { mut batch, is_stale, timeout, state }: PushAttempt<S>) -> AttemptResult<S> {
        let phones = batch.to.len();
        let checked = if is_stale { self.remove_signed_out_phones(&mut batch, timeout) } else { Ok(()) };
        let outcome =
            checked.and_then(|()| if batch.to.is_empty() { Ok(()) } else { self.server.send_batch(&batch, timeout) });
        if let Err(PushError::Failed(failures)) = &outcome
            && !failures.dead.is_empty()
        {
            // If this fails, the next push reports the same tokens again.
            self.run_account_operation(ManagementOperation::DropPushTokens(failures.dead.clone()), timeout);
        }
        AttemptResult { signed_out: phones - batch.to.len(), batch, outcome, state }
    }

    /// Removes the phones that have lost access while the push waited.
    fn remove_signed_out_phones(&self, batch: &mut PushBatch, timeout: Duration) -> Result<(), PushError> {
        if self.accounts.is_none() {
            return Ok(());
        }
        let Some(ManagementResult::PushTokens(current)) =
            self.run_account_operation(ManagementOperation::ListPushTokens(batch.user), timeout)
        else {
            return Err(PushError::Unavailable("the account database is unavailable".to_owned()));
        };
        let current: BTreeSet<&str> = current.iter().map(|to| &*to.token).collect();
        batch.to.retain(|to| current.contains(&*to.token));
        Ok(())
    }

    /// Runs an operation on the account database and waits for its result.
    fn run_account_operation(&self, operation: ManagementOperation, timeout: Duration) -> Option<ManagementResult> {
        let (reply, result) = bounded(1);
        let is_queued = self.accounts.as_ref()?.submit_operation(operation, move |result| drop(reply.send(result)));
        if is_queued { result.recv_timeout(timeout).ok()? } else { None }
    }
}
