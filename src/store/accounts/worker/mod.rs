//! The accounts thread. Each round runs lookups, makes a batch of changes in one transaction, and checks for
//! revoked credentials. Both queues serve accounts round-robin.
//!
//! Invariants: each task gets one result; a task that has waited longer than the validation time is refused without
//! reaching the database; every revocation is reported, whichever process made it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use tracing::warn;

use self::deletion_log::DeletionLog;
use self::health::DatabaseHealth;
use self::revocations::RevocationState;
use super::database::AccountsDatabase;
use super::fairness::FairQueue;
use super::handle::{AccountTask, PendingTasks, QueuedTask};
use super::management::ManagementResult;
use super::query::{AccountQuery, AccountQueryResult, AccountsMessage, RegistrationFacts};
use super::sql::{SqlError, classify_error};
use super::{AccountsLimits, OpenAccounts};
use crate::ops::metrics::CoreMetrics;
use crate::store::data_directory::DataDirectory;

mod batches;
mod credential_recheck;
mod deletion_log;
mod grouping;
mod health;
mod revocations;
#[cfg(test)]
pub(crate) mod simulated;

/// The number of lookups that fills a group, and of changes that fills a transaction.
const TASKS_MAX: usize = 250;

/// The state of the accounts thread.
pub(super) struct AccountsWorker<T> {
    database: AccountsDatabase,
    /// Stays locked until the database is closed. `None` with PostgreSQL.
    directory: Option<DataDirectory>,
    queue: Receiver<QueuedTask>,
    pending: PendingTasks,
    limits: AccountsLimits,
    metrics: Arc<CoreMetrics>,
    on_message: T,
    lookups: FairQueue<QueuedTask>,
    changes: FairQueue<QueuedTask>,
    /// The maximum size of the next batch. After a slow or failed transaction, it is half of that transaction's size.
    changes_max: usize,
    revocations: RevocationState,
    deletion_log: DeletionLog,
    health: DatabaseHealth,
    /// Set when shutdown was requested.
    closing: Option<Sender<()>>,
}

enum TaskResult {
    Query(AccountQueryResult),
    Managed(Option<ManagementResult>),
}

impl<T: FnMut(AccountsMessage)> AccountsWorker<T> {
    pub(super) fn new(accounts: OpenAccounts, metrics: Arc<CoreMetrics>, on_message: T) -> Self {
        let OpenAccounts { database, directory, queue, handle, limits, revocations } = accounts;
        Self {
            database,
            directory,
            queue,
            // The thread ends when the last handle is dropped, so it must not keep one.
            pending: handle.pending_tasks(),
            limits,
            metrics,
            on_message,
            lookups: FairQueue::default(),
            changes: FairQueue::default(),
            changes_max: TASKS_MAX,
            revocations: RevocationState::new(revocations, limits.poll_interval),
            deletion_log: DeletionLog::new(),
            health: DatabaseHealth::new(Arc::clone(handle.write_status()), revocations.is_none()),
            closing: None,
        }
    }

    /// Runs until the thread is closed or all handles are dropped, and every task has its result.
    pub(super) fn run(mut self) {
        while self.receive_tasks().is_continue() {
            self.run_lookups();
            self.run_next_write_batch();
            self.check_for_revocations();
        }
        if let Err(error) = self.database.close() {
            warn!("cannot checkpoint accounts.db: {error}; keep accounts.db-wal, which holds the latest changes");
        }
    }

    /// Takes all new tasks, waiting for one if there is no work. Breaks if the thread should end.
    fn receive_tasks(&mut self) -> ControlFlow<()> {
        let has_tasks = !self.changes.is_empty() || !self.lookups.is_empty();
        let finish_remaining = if has_tasks { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        if self.closing.is_some() {
            return finish_remaining;
        }
        let until = if has_tasks { Instant::now() } else { self.revocations.next_check_at() };
        match self.queue.recv_deadline(until) {
            Ok(queued) => self.enqueue(queued),
            Err(RecvTimeoutError::Timeout) => return ControlFlow::Continue(()),
            Err(RecvTimeoutError::Disconnected) => return finish_remaining,
        }
        while let Ok(queued) = self.queue.try_recv() {
            self.enqueue(queued);
        }
        self.metrics.account_queries.set(self.pending.total());
        ControlFlow::Continue(())
    }

    fn enqueue(&mut self, queued: QueuedTask) {
        if let AccountTask::Close(closing) = queued.task {
            self.closing = Some(closing);
        } else {
            self.queue_for(&queued).push(queued.slot.tenant, queued, 1);
        }
    }

    fn queue_for(&mut self, queued: &QueuedTask) -> &mut FairQueue<QueuedTask> {
        if queued.query().is_none_or(AccountQuery::must_run_in_write_order) {
            &mut self.changes
        } else {
            &mut self.lookups
        }
    }

    /// Releases the task's slot and delivers its result.
    fn finish_task(&mut self, queued: QueuedTask, result: TaskResult) {
        self.pending.release_slot(queued.slot);
        self.metrics.account_queries.set(self.pending.total());
        self.metrics.account_query_seconds.observe(queued.at.elapsed());
        match (queued.task, result) {
            (AccountTask::Query(core, token, query), TaskResult::Query(result)) => {
                if let AccountQuery::Registration { credential, .. } = query
                    && let AccountQueryResult::Registration(RegistrationFacts {
                        found: Ok((true, Some(device))), ..
                    }) = &result
                {
                    self.revocations.watch_registration(core, device.user, credential);
                }
                (self.on_message)(AccountsMessage::QueryResult(core, token, result));
            }
            (AccountTask::Manage(_, reply), TaskResult::Managed(result)) => reply(result),
            _ => debug_assert!(false, "the result does not match its task"),
        }
    }

    fn fail_task(&mut self, queued: QueuedTask, error: &SqlError) {
        self.record_failure(error);
        let refusal = queued.query().map(|query| self.database.result_for_failed_query(query, classify_error(error)));
        self.finish_task(queued, refusal.map_or(TaskResult::Managed(None), TaskResult::Query));
    }

    fn record_failure(&mut self, error: &SqlError) {
        self.metrics.account_failures.increment();
        self.health.record_failure(error);
    }
}
