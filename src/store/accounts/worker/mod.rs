//! The accounts thread. Each round answers lookups, makes a batch of changes in one transaction, and checks for
//! revoked credentials. Accounts take turns in both queues.
//!
//! Invariants: each task gets one result; a task that has waited longer than the validation time is refused without
//! reaching the database; every revocation is reported, whichever process made it.

use std::collections::BTreeSet;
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
use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::store::data_directory::DataDirectory;

mod credential_recheck;
mod deletion_log;
#[cfg(test)]
pub(crate) mod simulated;

/// Maximum changes per transaction. Even a remote database must commit them within the validation time.
const CHANGES_MAX: usize = 100;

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
    /// Set when shutdown was requested.
    closing: Option<Sender<()>>,
}

enum TaskResult {
    Answer(AccountQueryResult),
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
            changes_max: CHANGES_MAX,
            revocations: revocations.map(|number| [number; 2]),
            deletions_reported: revocations.unwrap_or_default(),
            owner_cores: BTreeSet::new(),
            deletion_log: DeletionLog::default(),
            operator_deletion_log: DeletionLog::default(),
            started: Instant::now(),
            recheck: CredentialRecheck::default(),
            poll_at: Instant::now() + limits.look_interval,
            is_failing: revocations.is_none(),
            closing: None,
        }
    }

    /// Runs until the thread is closed or all handles are dropped, and every task has its result.
    pub(super) fn run(mut self) {
        while self.receive_tasks() {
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

    /// Takes all new tasks, waiting for one if there is no work. Returns false if the thread should end.
    fn receive_tasks(&mut self) -> bool {
        let has_tasks = !self.changes.is_empty() || !self.lookups.is_empty();
        if self.closing.is_some() {
            return has_tasks;
        }
        let until = if has_tasks || self.recheck.is_running() { Instant::now() } else { self.poll_at };
        match self.queue.recv_deadline(until) {
            Ok(queued) => self.enqueue(queued),
            Err(RecvTimeoutError::Timeout) => return true,
            Err(RecvTimeoutError::Disconnected) => return has_tasks,
        }
        while let Ok(queued) = self.queue.try_recv() {
            self.enqueue(queued);
        }
        self.metrics.account_questions.set(self.pending.total());
        true
    }

    fn enqueue(&mut self, queued: QueuedTask) {
        if let AccountTask::Close(closing) = queued.task {
            self.closing = Some(closing);
        } else if queued.query().is_none_or(AccountQuery::must_run_in_write_order) {
            self.changes.push(queued.slot.tenant, queued, 1);
        } else {
            self.lookups.push(queued.slot.tenant, queued, 1);
        }
    }

    /// Runs lookups for up to a tenth of the validation time, so that changes and new tasks are not starved.
    fn run_lookups(&mut self) {
        let began = Instant::now();
        while let Some(queued) = self.lookups.pop() {
            match self.check_deadline_and_database(&queued).and_then(|()| run_task(&mut self.database, &queued.task)) {
                Ok(result) => self.finish_task(queued, result),
                Err(error) => self.fail_task(queued, &error),
            }
            if began.elapsed() > self.limits.validation_time / 10 {
                break;
            }
        }
    }

    /// Makes the next batch of changes.
    fn run_next_write_batch(&mut self) {
        let mut batch = Vec::new();
        // `AllOffline` must not overtake any account's presence changes.
        let is_ordinary = |queued: &QueuedTask| queued.query() != Some(&AccountQuery::AllOffline);
        while let Some(queued) = self.changes.pop_ready(is_ordinary).or_else(|| self.changes.pop()) {
            let is_long = matches!(queued.query(), Some(AccountQuery::Devices(_)));
            match self.check_deadline_and_database(&queued) {
                Ok(()) => batch.push(queued),
                Err(error) => self.fail_task(queued, &error),
            }
            // A device list can be megabytes long and take as long as a whole batch, so it ends the batch.
            if batch.len() >= self.changes_max || is_long {
                break;
            }
        }
        if !batch.is_empty() {
            self.commit_batch(batch);
        }
    }

    fn commit_batch(&mut self, changes: Vec<QueuedTask>) {
        let kept = self.directory.as_ref().map_or(Ok(()), DataDirectory::check_files_not_removed_or_replaced);
        let kept = kept.map_err(|error| SqlError::Failed(error.to_string()));
        let began = Instant::now();
        let perform_all = |database: &mut AccountsDatabase| -> SqlResult<Vec<_>> {
            changes
                .iter()
                .map(|queued| {
                    let result = run_task(database, &queued.task)?;
                    Ok((result, database.take_revoked_credentials(), database.take_deletion()))
                })
                .collect()
        };
        match kept.and_then(|()| self.database.transaction(perform_all)) {
            Ok(results) => {
                // Lookups wait while a transaction runs.
                let is_slow = began.elapsed() > self.limits.validation_time / 10;
                self.changes_max = if is_slow { changes.len() / 2 } else { self.changes_max + 1 }.clamp(1, CHANGES_MAX);

                // A deletion that was reported after the device's return would disconnect the restored device.
                if changes.iter().any(|queued| matches!(queued.query(), Some(AccountQuery::SaveDevice { .. }))) {
                    self.report_deleted_devices();
                }

                for (queued, (result, revoked, deletion)) in changes.into_iter().zip(results) {
                    // A deleted device must get `device-unlinked` before the loss of its token disconnects it.
                    if let Some(deletion) = deletion {
                        self.deletion_log.record_request(self.now(), &deletion);
                        self.finish_task(queued, result);
                        self.report_revoked_credentials(revoked);
                    } else {
                        self.report_revoked_credentials(revoked);
                        self.finish_task(queued, result);
                    }
                }
            }
            // A single change may have made the whole batch fail.
            Err(SqlError::Failed(_)) if changes.len() > 1 => {
                changes.into_iter().for_each(|queued| self.commit_batch(vec![queued]));
            }
            Err(error) => {
                self.changes_max = (changes.len() / 2).max(1);
                changes.into_iter().for_each(|queued| self.fail_task(queued, &error));
            }
        }
    }

    /// Fails if the task has timed out or the database cannot be initialized.
    fn check_deadline_and_database(&mut self, queued: &QueuedTask) -> SqlResult<()> {
        if queued.at.elapsed() > self.limits.validation_time {
            return Err(SqlError::Unreachable("a query timed out in the queue; the database is too slow".to_owned()));
        }
        self.ensure_initialized()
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
        self.metrics.account_questions.set(self.pending.total());
        self.metrics.account_question_seconds.observe(queued.at.elapsed());
        match (queued.task, result) {
            (AccountTask::Question(core, token, question, _), TaskResult::Answer(answer)) => {
                if let AccountQuery::Registration { credential, .. } = question
                    && let AccountQueryResult::Registration(RegistrationFacts {
                        found: Ok((true, Some(device))), ..
                    }) = &answer
                {
                    self.recheck.watch(device.user, credential);
                    self.owner_cores.insert(core);
                }
                (self.on_message)(AccountsMessage::Answer(core, token, answer));
            }
            (AccountTask::Manage(_, reply), TaskResult::Managed(result)) => reply(result),
            _ => debug_assert!(false, "the result does not match its task"),
        }
    }

    fn fail_task(&mut self, queued: QueuedTask, error: &SqlError) {
        self.record_failure(error);
        let refusal =
            queued.query().map(|question| self.database.result_for_failed_query(question, classify_error(error)));
        self.finish_task(queued, refusal.map_or(TaskResult::Managed(None), TaskResult::Answer));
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
                if std::mem::take(&mut self.is_failing) {
                    info!("the account database is available again");
                }
            }
            Err(error) => self.record_failure(&error),
        }
        self.poll_at = Instant::now() + self.limits.look_interval;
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
                (self.on_message)(deleted.to_message(*core));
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

fn run_task(database: &mut AccountsDatabase, task: &AccountTask) -> SqlResult<TaskResult> {
    Ok(match task {
        AccountTask::Question(_, _, question, jwt) => TaskResult::Answer(database.run_query_with_jwt(question, jwt)?),
        AccountTask::Manage(operation, _) => TaskResult::Managed(Some(database.apply_operation(operation)?)),
        AccountTask::Close(_) => TaskResult::Managed(None),
    })
}
