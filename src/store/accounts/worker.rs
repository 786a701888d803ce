//! The accounts thread. Each round answers lookups, makes a batch of changes in one transaction, and checks for
//! revoked credentials. Accounts take turns in both queues.
//!
//! Invariants: each task gets one result; a task that has waited longer than the validation time is refused without
//! reaching the database; every revocation is reported, whichever process made it.

use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use tracing::{info, warn};

use self::recheck::CredentialRecheck;
use super::database::AccountsDatabase;
use super::fairness::FairQueue;
use super::handle::{AccountAsked, AccountTask, PendingTasks};
use super::ids::{CredentialId, UserId};
use super::management::ManagementResult;
use super::question::{AccountAnswer, AccountQuestion, AccountsTold, RegistrationFacts};
use super::sql::{SqlError, SqlResult};
use super::{AccountsLimits, OpenAccounts};
use crate::ops::metrics::CoreMetrics;
use crate::store::directory::DataDirectory;

mod recheck;
#[cfg(test)]
pub(crate) mod stepped;

/// Maximum changes per transaction. Even a distant database must make them within the validation time.
const CHANGES_MAX: usize = 100;

/// The state of the accounts thread.
pub(super) struct AccountsWorker<T> {
    database: AccountsDatabase,
    /// Stays locked until the database is closed. `None` with PostgreSQL.
    directory: Option<DataDirectory>,
    queue: Receiver<AccountAsked>,
    pending: PendingTasks,
    limits: AccountsLimits,
    metrics: Arc<CoreMetrics>,
    tell: T,
    look_ups: FairQueue<AccountAsked>,
    changes: FairQueue<AccountAsked>,
    /// The size of the next batch. It is halved after a slow transaction.
    changes_max: usize,
    /// The newest revocation at each of the last two polls. `None` until the database has been reached.
    revocations: Option<[i64; 2]>,
    recheck: CredentialRecheck,
    /// When to poll for revocations next.
    look_at: Instant,
    /// A failure was logged, and no recovery yet.
    is_failing: bool,
    /// Set when shutdown was requested.
    closing: Option<Sender<()>>,
}

/// The result of an [`AccountTask`].
enum TaskResult {
    Answer(AccountAnswer),
    Managed(Option<ManagementResult>),
}

impl<T: FnMut(AccountsTold)> AccountsWorker<T> {
    pub(super) fn new(accounts: OpenAccounts, metrics: Arc<CoreMetrics>, tell: T) -> Self {
        let OpenAccounts { database, directory, queue, handle, limits, revocations } = accounts;
        Self {
            database,
            directory,
            queue,
            // The thread ends when the last handle is dropped, so it must not keep one.
            pending: handle.pending(),
            limits,
            metrics,
            tell,
            look_ups: FairQueue::default(),
            changes: FairQueue::default(),
            changes_max: CHANGES_MAX,
            revocations: revocations.map(|number| [number; 2]),
            recheck: CredentialRecheck::default(),
            look_at: Instant::now() + limits.look_interval,
            is_failing: revocations.is_none(),
            closing: None,
        }
    }

    /// Runs until the thread is closed or all handles are dropped, and every task has its result.
    pub(super) fn run(mut self) {
        while self.gather() {
            self.look_up();
            self.change();
            if self.look_at <= Instant::now() {
                self.look();
            }
            match self.recheck.step(&mut self.database) {
                Ok(invalid) => self.tell_revoked(invalid),
                Err(error) => self.fail(&error),
            }
        }
        if let Err(error) = self.database.close() {
            warn!("cannot checkpoint accounts.db: {error}; keep accounts.db-wal, which holds the latest changes");
        }
    }

    /// Takes all new tasks, waiting for one if there is no work. Returns false if the thread should end.
    fn gather(&mut self) -> bool {
        let has_tasks = !self.changes.is_empty() || !self.look_ups.is_empty();
        if self.closing.is_some() {
            return has_tasks;
        }
        let until = if has_tasks || self.recheck.is_running() { Instant::now() } else { self.look_at };
        match self.queue.recv_deadline(until) {
            Ok(asked) => self.take(asked),
            Err(RecvTimeoutError::Timeout) => return true,
            Err(RecvTimeoutError::Disconnected) => return has_tasks,
        }
        while let Ok(asked) = self.queue.try_recv() {
            self.take(asked);
        }
        self.metrics.account_questions.set(self.pending.total());
        true
    }

    fn take(&mut self, asked: AccountAsked) {
        if let AccountTask::Close(closing) = asked.task {
            self.closing = Some(closing);
        } else if asked.question().is_none_or(AccountQuestion::is_change) {
            self.changes.push(asked.slot.tenant, asked, 1);
        } else {
            self.look_ups.push(asked.slot.tenant, asked, 1);
        }
    }

    /// Runs lookups for up to a tenth of the validation time, so that changes and new tasks are not starved.
    fn look_up(&mut self) {
        let began = Instant::now();
        while let Some(asked) = self.look_ups.pop() {
            match self.ready(&asked).and_then(|()| perform(&mut self.database, &asked.task)) {
                Ok(result) => self.finish(asked, result),
                Err(error) => self.refuse(asked, &error),
            }
            if began.elapsed() > self.limits.validation_time / 10 {
                break;
            }
        }
    }

    /// Makes the next batch of changes.
    fn change(&mut self) {
        let mut together = Vec::new();
        // `AllOffline` must not overtake any account's presence changes.
        let is_ordinary = |asked: &AccountAsked| asked.question() != Some(&AccountQuestion::AllOffline);
        while let Some(asked) = self.changes.pop_ready(is_ordinary).or_else(|| self.changes.pop()) {
            let is_long = matches!(asked.question(), Some(AccountQuestion::Devices(_)));
            match self.ready(&asked) {
                Ok(()) => together.push(asked),
                Err(error) => self.refuse(asked, &error),
            }
            // A device list may have megabytes and take as long as a whole batch, so it ends the batch.
            if together.len() >= self.changes_max || is_long {
                break;
            }
        }
        if !together.is_empty() {
            self.change_together(together);
        }
    }

    fn change_together(&mut self, changes: Vec<AccountAsked>) {
        let kept = self.directory.as_ref().map_or(Ok(()), DataDirectory::check);
        let kept = kept.map_err(|error| SqlError::Failed(error.to_string()));
        let began = Instant::now();
        let perform_all = |database: &mut AccountsDatabase| -> SqlResult<Vec<_>> {
            changes.iter().map(|asked| Ok((perform(database, &asked.task)?, database.take_revoked()))).collect()
        };
        match kept.and_then(|()| self.database.transaction(perform_all)) {
            Ok(results) => {
                // Lookups wait while a transaction runs.
                let is_slow = began.elapsed() > self.limits.validation_time / 10;
                self.changes_max = if is_slow { changes.len() / 2 } else { self.changes_max + 1 }.clamp(1, CHANGES_MAX);
                for (asked, (result, revoked)) in changes.into_iter().zip(results) {
                    // A deleted device must get `device-unlinked` before the loss of its token disconnects it.
                    if matches!(asked.question(), Some(AccountQuestion::ForgetDevice { .. })) {
                        self.finish(asked, result);
                        self.tell_revoked(revoked);
                    } else {
                        self.tell_revoked(revoked);
                        self.finish(asked, result);
                    }
                }
            }
            // A single change may have made the whole batch fail.
            Err(SqlError::Failed(_)) if changes.len() > 1 => {
                changes.into_iter().for_each(|asked| self.change_together(vec![asked]));
            }
            Err(error) => {
                self.changes_max = (changes.len() / 2).max(1);
                changes.into_iter().for_each(|asked| self.refuse(asked, &error));
            }
        }
    }

    /// Fails if the task has timed out or the database cannot be initialized.
    fn ready(&mut self, asked: &AccountAsked) -> SqlResult<()> {
        if asked.at.elapsed() > self.limits.validation_time {
            return Err(SqlError::Unreachable("a query timed out in the queue; the database is too slow".to_owned()));
        }
        self.begin()
    }

    fn begin(&mut self) -> SqlResult<()> {
        if self.revocations.is_none() {
            self.revocations = Some([self.database.begin()?; 2]);
        }
        Ok(())
    }

    /// Releases the task's slot and delivers its result.
    fn finish(&mut self, asked: AccountAsked, result: TaskResult) {
        self.pending.release(asked.slot);
        self.metrics.account_questions.set(self.pending.total());
        self.metrics.account_question_seconds.observe(asked.at.elapsed());
        match (asked.task, result) {
            (AccountTask::Question(core, token, question, _), TaskResult::Answer(answer)) => {
                if let AccountQuestion::Registration { credential, .. } = question
                    && let AccountAnswer::Registration(RegistrationFacts { found: Ok((true, Some(device))), .. }) =
                        &answer
                {
                    self.recheck.watch(device.user, credential);
                }
                (self.tell)(AccountsTold::Answer(core, token, answer));
            }
            (AccountTask::Manage(_, reply), TaskResult::Managed(result)) => reply(result),
            _ => debug_assert!(false, "a result has the kind of its task"),
        }
    }

    fn refuse(&mut self, asked: AccountAsked, error: &SqlError) {
        self.fail(error);
        let refusal = asked.question().map(|question| self.database.refusal(question, error.fault()));
        self.finish(asked, refusal.map_or(TaskResult::Managed(None), TaskResult::Answer));
    }

    fn fail(&mut self, error: &SqlError) {
        self.metrics.account_failures.increment();
        if !self.is_failing {
            self.is_failing = true;
            warn!("account database operation failed: {error}");
        }
    }

    /// Polls for revocations by other processes, and starts rechecking the credentials in use.
    fn look(&mut self) {
        match self.poll_revocations() {
            Ok(()) => {
                self.recheck.start();
                if std::mem::take(&mut self.is_failing) {
                    info!("the account database is available again");
                }
            }
            Err(error) => self.fail(&error),
        }
        self.look_at = Instant::now() + self.limits.look_interval;
    }

    /// Reports each revocation at two consecutive polls: a device may have been registering during the first.
    fn poll_revocations(&mut self) -> SqlResult<()> {
        self.begin()?;
        if self.is_failing {
            // A restored backup may have an older schema.
            self.database.migrate()?;
        }
        let mut newest = self.database.last_revocation()?;
        let [before_last, last] = self.revocations.unwrap_or_default();
        for (number, user, credential) in self.database.revoked_after(before_last)? {
            newest = newest.max(number);
            self.tell_revoked([(user, credential)]);
        }
        self.revocations = Some([last.min(newest), newest]);
        Ok(())
    }

    fn tell_revoked(&mut self, revoked: impl IntoIterator<Item = (UserId, CredentialId)>) {
        for (user, credential) in revoked {
            self.recheck.unwatch(user, credential);
            (self.tell)(AccountsTold::Revoked(user, credential));
        }
    }
}

fn perform(database: &mut AccountsDatabase, task: &AccountTask) -> SqlResult<TaskResult> {
    Ok(match task {
        AccountTask::Question(_, _, question, jwt) => TaskResult::Answer(database.answer_with(question, jwt)?),
        AccountTask::Manage(operation, _) => TaskResult::Managed(Some(database.apply(operation)?)),
        AccountTask::Close(_) => TaskResult::Managed(None),
    })
}
