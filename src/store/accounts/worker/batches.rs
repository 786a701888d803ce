//! Runs the queued tasks: lookups in groups, and changes in batches. A batch is the groups of one transaction.

use std::time::Instant;

use super::grouping::{grouped_queries, take_group};
use super::{AccountsWorker, TASKS_MAX, TaskResult};
use crate::store::accounts::database::AccountsDatabase;
use crate::store::accounts::handle::{AccountTask, QueuedTask};
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::query::{AccountQuery, AccountsMessage};
use crate::store::accounts::rows::DeletionOutcome;
use crate::store::accounts::sql::{SqlError, SqlResult};
use crate::store::data_directory::DataDirectory;

type Group = Vec<QueuedTask>;

struct TaskOutcome {
    /// `None` for a list that was too long for its group.
    result: SqlResult<Option<TaskResult>>,
    revoked: Vec<(UserId, CredentialId)>,
    deletion: Option<DeletionOutcome>,
}

impl<T: FnMut(AccountsMessage)> AccountsWorker<T> {
    /// Runs lookups for up to a tenth of the validation time, so that changes and new tasks are not starved.
    pub(super) fn run_lookups(&mut self) {
        let began = Instant::now();
        while !self.lookups.is_empty() {
            let group = take_group(&mut self.lookups, TASKS_MAX, self.database.is_remote());
            self.run_lookup_group(group);

            if began.elapsed() > self.limits.query_timeout / 10 {
                break;
            }
        }
    }

    fn run_lookup_group(&mut self, group: Group) {
        let group = self.keep_runnable_tasks(group);

        match run_group(&mut self.database, &group) {
            Ok(outcomes) => self.report_outcomes(group, outcomes),
            // A single lookup may have made the whole group fail.
            Err(SqlError::Failed(_)) if group.len() > 1 => {
                halves(group).into_iter().for_each(|half| self.run_lookup_group(half));
            }
            Err(error) => group.into_iter().for_each(|queued| self.fail_task(queued, &error)),
        }
    }

    /// Makes the next batch of changes.
    pub(super) fn run_next_write_batch(&mut self) {
        while !self.changes.is_empty() {
            let group = take_group(&mut self.changes, self.changes_max, self.database.is_remote());
            let group = self.keep_runnable_tasks(group);
            if !group.is_empty() {
                return self.commit_batch(group, self.changes_max);
            }
        }
    }

    /// Commits `first`, together with further queued changes while the batch has fewer than `tasks_max`.
    fn commit_batch(&mut self, first: Group, tasks_max: usize) {
        let began = Instant::now();
        let mut groups = vec![first];
        let committed = self.run_transaction(&mut groups, tasks_max);
        let count: usize = groups.iter().map(Vec::len).sum();
        let has_writes = !groups.iter().flatten().all(QueuedTask::is_list);

        match committed {
            Ok(outcomes) => {
                if has_writes {
                    self.health.record_successful_write();
                }

                let is_slow = began.elapsed() > self.limits.query_timeout / 2;
                self.changes_max = if is_slow { count / 2 } else { self.changes_max * 2 }.clamp(1, TASKS_MAX);

                // A deletion that was reported after the device's return would disconnect the restored device.
                let changes: Vec<_> = groups.into_iter().flatten().collect();
                if changes.iter().any(|queued| matches!(queued.query(), Some(AccountQuery::SaveDevice { .. }))) {
                    self.report_deleted_devices();
                }
                self.report_outcomes(changes, outcomes);
            }
            // A single change may have made the whole batch fail.
            Err(SqlError::Failed(_)) if count > 1 => {
                for half in groups.into_iter().flat_map(halves) {
                    let half = self.keep_runnable_tasks(half);
                    if !half.is_empty() {
                        self.commit_batch(half, 0);
                    }
                }
            }
            Err(error) => {
                if has_writes {
                    self.health.record_failed_write(&error, self.database.is_remote());
                }

                if matches!(error, SqlError::Unreachable(_)) {
                    self.changes_max = (count / 2).max(1);
                }
                groups.into_iter().flatten().for_each(|queued| self.fail_task(queued, &error));
            }
        }
    }

    /// Runs the one group in `groups`, and appends each further group that the transaction takes from the queue.
    fn run_transaction(&mut self, groups: &mut Vec<Group>, tasks_max: usize) -> SqlResult<Vec<TaskOutcome>> {
        let kept = self.directory.as_ref().map_or(Ok(()), DataDirectory::check_files_not_removed_or_replaced);
        kept.map_err(|error| SqlError::Failed(error.to_string()))?;

        let began = Instant::now();
        let timeout = self.limits.query_timeout;
        let mut late = Vec::new();

        let committed = self.database.transaction(|database| {
            let mut outcomes = Vec::new();
            while let Some(group) = groups.last() {
                outcomes.extend(run_changes(database, group)?);

                // Lookups wait while a transaction runs, and a group's lists can take as long as a whole batch.
                let is_long = began.elapsed() > timeout / 10 || group.iter().any(QueuedTask::is_list);
                if is_long || outcomes.len() >= tasks_max || self.changes.is_empty() {
                    break;
                }

                let mut next = take_group(&mut self.changes, tasks_max - outcomes.len(), database.is_remote());
                late.extend(next.extract_if(.., |queued| queued.at.elapsed() > timeout));
                groups.push(next);
            }
            Ok(outcomes)
        });

        late.into_iter().for_each(|queued| self.fail_task(queued, &queue_timeout_error()));
        committed
    }

    /// Fails the tasks that have timed out, or all if the database cannot be initialized. Returns the others.
    fn keep_runnable_tasks(&mut self, group: Group) -> Group {
        let mut runnable = Vec::with_capacity(group.len());
        for queued in group {
            let is_late = queued.at.elapsed() > self.limits.query_timeout;
            let checked = if is_late { Err(queue_timeout_error()) } else { self.ensure_initialized() };

            match checked {
                Ok(()) => runnable.push(queued),
                Err(error) => self.fail_task(queued, &error),
            }
        }
        runnable
    }

    /// Delivers the results, and puts the lists that were too long back at the front of their accounts' queues.
    fn report_outcomes(&mut self, tasks: Vec<QueuedTask>, outcomes: Vec<TaskOutcome>) {
        let mut long_lists = Vec::new();
        for (queued, TaskOutcome { result, revoked, deletion }) in tasks.into_iter().zip(outcomes) {
            match (result, deletion) {
                // A deleted device must get `device-unlinked` before the loss of its token disconnects it.
                (Ok(Some(result)), Some(deletion)) => {
                    self.deletion_log.record_request(&deletion);
                    self.finish_task(queued, result);
                    self.report_revoked_credentials(revoked);
                }
                (Ok(Some(result)), None) => {
                    self.report_revoked_credentials(revoked);
                    self.finish_task(queued, result);
                }
                (Ok(None), _) => long_lists.push(QueuedTask { is_long_list: true, ..queued }),
                (Err(error), _) => self.fail_task(queued, &error),
            }
        }

        for queued in long_lists.into_iter().rev() {
            self.queue_for(&queued).push_front(queued.slot.tenant, queued, 1);
        }
    }
}

/// Runs a group within a transaction. Fails if a task has failed that may have made a part of its change.
fn run_changes(database: &mut AccountsDatabase, group: &[QueuedTask]) -> SqlResult<Vec<TaskOutcome>> {
    let outcomes = run_group(database, group)?;

    let mut writes = group.iter().zip(&outcomes).filter(|(queued, _)| !queued.is_list());
    let error = writes.find_map(|(_, outcome)| outcome.result.as_ref().err().cloned());
    error.map_or(Ok(outcomes), Err)
}

fn run_group(database: &mut AccountsDatabase, group: &[QueuedTask]) -> SqlResult<Vec<TaskOutcome>> {
    let Some(queries) = grouped_queries(group) else {
        return group.iter().map(|queued| run_alone(database, &queued.task)).collect();
    };

    let results = database.run_group(&queries)?.into_iter();
    let results = results.map(|result| result.map(|found| found.map(TaskResult::Query)));
    Ok(results.map(|result| TaskOutcome { result, revoked: Vec::new(), deletion: None }).collect())
}

fn run_alone(database: &mut AccountsDatabase, task: &AccountTask) -> SqlResult<TaskOutcome> {
    let result = match task {
        AccountTask::Query(_, _, query) => TaskResult::Query(database.run_query(query)?),
        AccountTask::Manage(operation, _) => TaskResult::Managed(Some(database.apply_operation(operation)?)),
        AccountTask::Close(_) => TaskResult::Managed(None),
    };

    let revoked = database.take_revoked_credentials();
    Ok(TaskOutcome { result: Ok(Some(result)), revoked, deletion: database.take_deletion() })
}

fn halves(mut group: Group) -> [Group; 2] {
    let second = group.split_off(group.len() / 2);
    [group, second]
}

fn queue_timeout_error() -> SqlError {
    SqlError::Unreachable("a query timed out in the queue; the database is too slow".to_owned())
}
