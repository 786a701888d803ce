//! Submits work to the accounts thread, within a limit that accounts share fairly. Only `close` waits for the database.
//!
//! Authentication and registration are limited per credential instead of per account. The metrics count both pools
//! of slots together.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use uuid::Uuid;

use super::fairness::is_within_fair_share;
use super::management::{ManagementOperation, ManagementResult};
use super::query::AccountQuery;
use crate::base::write_status::WriteStatus;
use crate::engine::service::CoreId;

/// Work for the accounts thread, and where its result goes.
pub(super) enum AccountTask {
    Query(CoreId, u64, AccountQuery),
    /// The callback gets `None` if the database failed.
    Manage(ManagementOperation, Box<dyn FnOnce(Option<ManagementResult>) + Send>),
    /// Ends the thread. The sender is dropped once the database is closed.
    Close(Sender<()>),
}

pub(super) struct QueuedTask {
    pub(super) task: AccountTask,
    pub(super) slot: QueueSlot,
    pub(super) at: Instant,
    /// The task is a list that has proved too long to be read with a limit.
    pub(super) is_long_list: bool,
}

impl QueuedTask {
    /// Returns the task's query, if any, without its credential.
    pub(super) const fn query(&self) -> Option<&AccountQuery> {
        match &self.task {
            AccountTask::Query(_, _, query) => Some(query.without_credential()),
            _ => None,
        }
    }

    /// Returns whether the task only reads, and its result grows with the account.
    pub(super) const fn is_list(&self) -> bool {
        matches!(self.query(), Some(AccountQuery::Devices(_) | AccountQuery::PushTokens(_)))
    }
}

/// What a task is charged to.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct QueueSlot {
    pub(super) tenant: Uuid,
    /// The task authenticates a client.
    is_login: bool,
    pub(super) pool: SlotPool,
}

/// The slots from which a task takes one. Each pool has the configured number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SlotPool {
    #[default]
    General,
    /// For requests that list devices, including their logins, so that reconnecting devices cannot crowd them out.
    DeviceLists,
}

/// Counts the tasks that have no result yet, for each [`SlotPool`].
#[derive(Debug, Clone, Default)]
pub(super) struct PendingTasks(Arc<Mutex<[PendingCounts; 2]>>);

#[derive(Debug, Default)]
struct PendingCounts {
    total: usize,
    logins: usize,
    by_tenant: BTreeMap<Uuid, usize>,
}

impl PendingTasks {
    fn lock_counts(&self) -> MutexGuard<'_, [PendingCounts; 2]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a slot if the tenant's share allows it. Half of all slots are reserved for logins.
    fn try_acquire_slot(&self, slot: QueueSlot, slots: usize) -> bool {
        let counts = &mut self.lock_counts()[slot.pool as usize];
        let mut free = slots - counts.total;
        if !slot.is_login {
            free = free.min(slots.div_ceil(2) - (counts.total - counts.logins));
        }
        if !is_within_fair_share(counts.by_tenant.get(&slot.tenant).copied().unwrap_or(0), free) {
            return false;
        }
        *counts.by_tenant.entry(slot.tenant).or_default() += 1;
        counts.total += 1;
        counts.logins += usize::from(slot.is_login);
        true
    }

    pub(super) fn release_slot(&self, slot: QueueSlot) {
        let counts = &mut self.lock_counts()[slot.pool as usize];
        counts.total -= 1;
        counts.logins -= usize::from(slot.is_login);
        if let Some(held @ 2..) = counts.by_tenant.remove(&slot.tenant) {
            counts.by_tenant.insert(slot.tenant, held - 1);
        }
    }

    pub(super) fn total(&self) -> u64 {
        self.lock_counts().iter().map(|counts| counts.total as u64).sum()
    }
}

/// Sends queries to the accounts thread, which ends when the last handle is dropped.
#[derive(Debug, Clone)]
pub(crate) struct AccountsHandle {
    queue: Sender<QueuedTask>,
    pending: PendingTasks,
    pending_max: usize,
    write_status: Arc<WriteStatus>,
}

impl AccountsHandle {
    pub(super) fn new(queue: Sender<QueuedTask>, pending_max: usize) -> Self {
        Self { queue, pending: PendingTasks::default(), pending_max, write_status: Arc::default() }
    }

    pub(crate) fn write_status(&self) -> &Arc<WriteStatus> {
        &self.write_status
    }

    /// Returns the counts, in which the thread releases the slots of finished tasks.
    pub(super) fn pending_tasks(&self) -> PendingTasks {
        self.pending.clone()
    }

    /// Queues a query. The result is sent to `core` with `token`. An account's changes are made in order, but a lookup
    /// may overtake them. Returns false, and no result follows, if the queue or the account's share is full.
    #[must_use]
    pub(crate) fn submit_query(&self, core: CoreId, token: u64, query: AccountQuery, pool: SlotPool) -> bool {
        let is_login = matches!(
            query,
            AccountQuery::Authenticate(_) | AccountQuery::SignIn(_) | AccountQuery::Registration { .. }
        );
        self.submit_within_limit(
            QueueSlot { tenant: query.tenant(), is_login, pool },
            AccountTask::Query(core, token, query),
        )
    }

    /// Queues an operation. `reply` runs on the accounts thread after the commit, or with `None` after a failure.
    /// Returns false, without calling `reply`, if the queue is full.
    #[must_use]
    pub(crate) fn submit_operation(
        &self,
        operation: ManagementOperation,
        reply: impl FnOnce(Option<ManagementResult>) + Send + 'static,
    ) -> bool {
        self.submit_within_limit(QueueSlot::default(), AccountTask::Manage(operation, Box::new(reply)))
    }

    /// Makes the thread finish its queue and close the database. Unlike the other methods, waits up to `timeout`.
    pub(crate) fn close(&self, timeout: Duration) {
        let (closing, closed) = bounded(0);
        if self.enqueue_without_limit(QueueSlot::default(), AccountTask::Close(closing)) {
            let _disconnected = closed.recv_timeout(timeout);
        }
    }

    fn submit_within_limit(&self, slot: QueueSlot, task: AccountTask) -> bool {
        self.pending.try_acquire_slot(slot, self.pending_max) && self.enqueue_without_limit(slot, task)
    }

    fn enqueue_without_limit(&self, slot: QueueSlot, task: AccountTask) -> bool {
        self.queue.send(QueuedTask { task, slot, at: Instant::now(), is_long_list: false }).is_ok()
    }
}
