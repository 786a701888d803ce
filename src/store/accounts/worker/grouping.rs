//! Chooses the queued tasks that share round trips, so that each gets the result that it would get alone.
//!
//! Most queries read or change a device in their first statement, so they take effect in order. Saving a device or a
//! push token reads before it writes, so the queries that depend on it wait for the next group.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::store::accounts::database::GroupedQuery;
use crate::store::accounts::fairness::FairQueue;
use crate::store::accounts::handle::{AccountTask, QueuedTask, SlotPool};
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::query::AccountQuery;

/// The rows that the lists of a group share. A list that exceeds its share is read again, whole.
const LISTED_ROWS_MAX: usize = 10_000;

/// The most tasks of one account in a group that another account's task could not join.
const TASKS_AHEAD_MAX: usize = 16;

/// A group, and what its tasks rule out for further tasks.
#[derive(Default)]
struct GroupBuilder {
    tasks: Vec<QueuedTask>,
    is_remote: bool,
    /// No further task may join.
    is_closed: bool,
    has_long_list: bool,
    /// An account waits for the next group.
    has_skipped_account: Cell<bool>,
    /// The number of tasks of each account.
    tasks_by_account: BTreeMap<Uuid, usize>,
    /// The accounts that save a device.
    accounts: BTreeSet<Uuid>,
    /// The devices that are saved or get a push token.
    devices: BTreeSet<DeviceId>,
}

impl GroupBuilder {
    /// Adds the wanted tasks that may join, until there are `tasks_max`.
    fn fill(&mut self, queue: &mut FairQueue<QueuedTask>, tasks_max: usize, is_wanted: impl Fn(&QueuedTask) -> bool) {
        let mut position = 0;
        while !self.is_closed
            && self.tasks.len() < tasks_max
            && let Some(queued) = queue.pop_front_from(&mut position, |queued| is_wanted(queued) && self.allows(queued))
        {
            self.add(queued);
        }
    }

    fn allows(&self, queued: &QueuedTask) -> bool {
        // It must not overtake any account's presence changes.
        if queued.query() == Some(&AccountQuery::AllOffline) {
            return false;
        }

        if !self.is_independent(queued) {
            self.has_skipped_account.set(true);
            return false;
        }

        let tasks_max = if self.is_remote { TASKS_AHEAD_MAX } else { 1 };
        !self.has_skipped_account.get()
            || self.tasks_by_account.get(&queued.slot.tenant).is_none_or(|count| *count < tasks_max)
    }

    /// Returns whether the task can run together with those in the group.
    fn is_independent(&self, queued: &QueuedTask) -> bool {
        match queued.query() {
            _ if runs_alone(queued) => self.tasks.is_empty(),
            _ if self.accounts.contains(&queued.slot.tenant) => false,
            Some(
                AccountQuery::SaveDevice { device, .. }
                | AccountQuery::SavePushToken { device, .. }
                | AccountQuery::SaveStateChange { device, .. },
            ) => !self.devices.contains(device),
            _ => !(queued.is_long_list && self.has_long_list),
        }
    }

    fn add(&mut self, queued: QueuedTask) {
        // A local database has no round trips to save, so it does not risk reading a list twice.
        self.is_closed = runs_alone(&queued) || (queued.is_list() && !self.is_remote);
        self.has_long_list |= queued.is_long_list;
        *self.tasks_by_account.entry(queued.slot.tenant).or_default() += 1;

        match queued.query() {
            Some(AccountQuery::SaveDevice { device, .. }) => {
                self.accounts.insert(queued.slot.tenant);
                self.devices.insert(*device);
            }
            Some(AccountQuery::SavePushToken { device, .. }) => _ = self.devices.insert(*device),
            _ => {}
        }

        self.tasks.push(queued);
    }
}

/// Removes the next group of up to `tasks_max` tasks. An account whose next task cannot join keeps its position.
///
/// A full group takes half as many again from the accounts that wait for a device list. Those then do not time out
/// behind a crowd, and no other account loses its position.
pub(super) fn take_group(queue: &mut FairQueue<QueuedTask>, tasks_max: usize, is_remote: bool) -> Vec<QueuedTask> {
    let mut group = GroupBuilder { is_remote, ..GroupBuilder::default() };
    group.fill(queue, tasks_max, |_| true);

    if group.tasks.is_empty() {
        // Only `AllOffline` can be left.
        return queue.pop().into_iter().collect();
    }

    if group.tasks.len() == tasks_max {
        let slots = queue.iter().map(|queued| queued.slot);
        let listing: BTreeSet<_> =
            slots.filter(|slot| slot.pool == SlotPool::DeviceLists).map(|slot| slot.tenant).collect();
        group.fill(queue, tasks_max + tasks_max.div_ceil(2), |queued| listing.contains(&queued.slot.tenant));
    }
    group.tasks
}

/// Returns the queries of a group, or `None` for a task that runs alone.
pub(super) fn grouped_queries(group: &[QueuedTask]) -> Option<Vec<GroupedQuery<'_>>> {
    let lists = group.iter().filter(|queued| queued.is_list()).count();
    let share = (lists > 1).then(|| LISTED_ROWS_MAX / lists);

    group.iter().map(|queued| grouped_query(queued, share.filter(|_| !queued.is_long_list))).collect()
}

fn grouped_query(queued: &QueuedTask, rows_max: Option<usize>) -> Option<GroupedQuery<'_>> {
    let AccountTask::Query(_, _, query) = &queued.task else { return None };
    query.can_share_round_trips().then_some(GroupedQuery { query, rows_max })
}

fn runs_alone(queued: &QueuedTask) -> bool {
    grouped_query(queued, None).is_none()
}
