//! The accounts thread. Each round runs lookups, makes a batch of changes in one transaction, and checks for
//! revoked credentials. Both queues serve accounts round-robin.
//!
//! Invariants: each task gets one result; a task that has waited longer than the validation time is refused without
//! reaching the database; every revocation is reported, whichever process made it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use tracing::{info, warn};

use self::credential_recheck::CredentialRecheck;
use self::deletion_log::DeletionLog;
use super::database::AccountsDatabase;
use super::fairness::FairQueue;
use super::handle::{AccountTask, PendingTasks, QueuedTask};
use super::ids::{CredentialId, UserId};
use super::management::ManagementResult;
use super::query::{AccountQuery, AccountQueryResult, AccountsMessage, RegistrationFacts};
use super::sql::{SqlError, SqlResult, classify_error};
use super::{AccountsLimits, OpenAccounts};
use crate::base::time::{Now, whole_ms};
use crate::base::write_status::WriteStatus;
use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::store::data_directory::DataDirectory;

mod batches;
mod credential_recheck;
mod deletion_log;
mod grouping;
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
    /// The newest revocation at each of the last two polls. `None` until the database has been reached.
    revocations: Option<[i64; 2]>,
    /// The entry of the revocation log up to which deleted devices have been reported.
    deletions_reported: i64,
    /// The cores that have validated a registration, and so may hold a deleted device.
    owner_cores: BTreeSet<CoreId>,
    deletion_log: DeletionLog,
    /// Has a separate rate limit, so that clients cannot hide an operator's deletion.
    operator_deletion_log: DeletionLog,
    started: Instant,
    recheck: CredentialRecheck,
    /// When to poll for revocations next.
    poll_at: Instant,
    /// A failure was logged, and no recovery yet.
    is_failing: bool,
    write_status: Arc<WriteStatus>,
    /// The last write failed although the database was reachable, so a successful poll does not show a recovery.
    has_refused_write: bool,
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
            revocations: revocations.map(|number| [number; 2]),
            deletions_reported: revocations.unwrap_or_default(),
            owner_cores: BTreeSet::new(),
            deletion_log: DeletionLog::default(),
            operator_deletion_log: DeletionLog::default(),
            started: Instant::now(),
            recheck: CredentialRecheck::default(),
            poll_at: Instant::now() + limits.poll_interval,
            is_failing: revocations.is_none(),
            write_status: Arc::clone(handle.write_status()),
            has_refused_write: false,
            closing: None,
        }
    }

    /// Runs until the thread is closed or all handles are dropped, and every task has its result.
    pub(super) fn run(mut self) {
        while self.receive_tasks().is_continue() {
            self.run_lookups();
            self.run_next_write_batch();
            if self.poll_at <= Instant::now() {
                self.poll_revocations_and_start_recheck();
            }
            match self.recheck.check_next_batch(&mut self.database) {
                Ok(invalid) if invalid.is_empty() => {}
                Ok(invalid) => {
                    self.report_deleted_devices();
                    self.report_revoked_credentials(invalid);
                }
                Err(error) => self.record_failure(&error),
            }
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
        let until = if has_tasks || self.recheck.is_running() { Instant::now() } else { self.poll_at };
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

    fn ensure_initialized(&mut self) -> SqlResult<()> {
        if self.revocations.is_none() {
            let newest = self.database.initialize()?;
            self.revocations = Some([newest; 2]);
            self.deletions_reported = newest;
        }
        Ok(())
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
                    self.recheck.watch(device.user, credential);
                    self.owner_cores.insert(core);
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
        if !self.is_failing {
            self.is_failing = true;
            warn!("account database operation failed: {error}");
        }
    }

    /// Polls for revocations by other processes, and starts rechecking the credentials in use.
    fn poll_revocations_and_start_recheck(&mut self) {
        match self.poll_revocations() {
            Ok(()) => {
                self.recheck.start();
                if !self.has_refused_write {
                    self.write_status.record_recovery();
                }
                if std::mem::take(&mut self.is_failing) {
                    info!("the account database is available again");
                }
            }
            Err(error) => {
                self.write_status.record_failure(&error);
                self.record_failure(&error);
            }
        }
        self.poll_at = Instant::now() + self.limits.poll_interval;
    }

    /// Reports each revocation at two consecutive polls: a device may have been registering during the first.
    fn poll_revocations(&mut self) -> SqlResult<()> {
        self.ensure_initialized()?;
        if self.is_failing {
            // A restored backup may have an older schema.
            self.database.migrate()?;
        }
        let mut newest = self.database.last_revocation_number()?;
        let [before_last, last] = self.revocations.unwrap_or_default();
        let revocations = self.database.list_revocations_after(before_last)?;

        // Restoring a backup rewinds the log.
        self.deletions_reported = self.deletions_reported.min(newest);
        self.try_report_deleted_devices()?;
        self.deletions_reported = self.deletions_reported.max(newest);

        for (number, user, credential) in revocations {
            newest = newest.max(number);
            self.report_revoked_credentials([(user, credential)]);
        }
        self.revocations = Some([last.min(newest), newest]);
        Ok(())
    }

    /// Reports deleted devices between polls. After a failure, the next poll reports them.
    fn report_deleted_devices(&mut self) {
        if let Err(error) = self.try_report_deleted_devices() {
            self.record_failure(&error);
        }
    }

    /// Reports each device that a command has deleted, once. This must precede the report of its revoked tokens, so
    /// that the device gets `device-unlinked`.
    fn try_report_deleted_devices(&mut self) -> SqlResult<()> {
        for (number, deleted) in self.database.list_deletions_after(self.deletions_reported)? {
            self.deletions_reported = number;
            self.operator_deletion_log.record_command(self.now(), deleted);
            for core in &self.owner_cores {
                (self.on_message)(AccountsMessage::DeviceDeleted(*core, deleted));
            }
        }
        Ok(())
    }

    fn now(&self) -> Now {
        Now(whole_ms(self.started.elapsed()))
    }

    fn report_revoked_credentials(&mut self, revoked: impl IntoIterator<Item = (UserId, CredentialId)>) {
        for (user, credential) in revoked {
            self.recheck.unwatch(user, credential);
            (self.on_message)(AccountsMessage::Revoked(user, credential));
        }
    }
}
