//! Manages *lagging* consumers, which have queued output and a full socket, so that no flush can write them.

use std::time::Duration;

use crate::base::slab::Slab;
use crate::base::time::Deadline;
use crate::engine::connection::Connection;
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::work_lists::WorkLists;
use crate::engine::service::{ClientPolicy, ConnId};
use crate::ops::metrics::{Label as _, LaggingOver};

/// How often the metric of lagging consumers is updated.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

impl Connections {
    /// Frees the oldest delivery blocks if they exceed their limit, by moving their unsent bytes into backlogs. Returns
    /// false if it had to stop because the backlogs are too large, since each consumer gets its own copy of a block.
    #[inline]
    pub(in crate::engine) fn free_delivery_blocks_over_limit(&mut self, resources: &mut CoreResources) -> bool {
        let bytes_max = resources.limits.delivery_bytes_max;
        resources.output.delivery_blocks().bytes_in_use() <= bytes_max || self.free_oldest_blocks(resources, bytes_max)
    }

    #[cold]
    fn free_oldest_blocks(&mut self, resources: &mut CoreResources, bytes_max: usize) -> bool {
        // Freeing a quarter at once spreads the cost of visiting all lagging consumers over many blocks.
        let age = resources.output.delivery_blocks().seal_oldest_blocks_over_limit(bytes_max - bytes_max / 4);
        self.lists.retain_lagging(&mut self.all, |conn| {
            move_old_output_to_backlog(conn, resources, age);
            is_lagging(conn)
        });

        for id in self.lists.connections_awaiting_flush() {
            if let Some(conn) = self.all.get_mut(*id) {
                move_old_output_to_backlog(conn, resources, age);
            }
        }

        // Anonymous backlogs are subject to every limit.
        resources.process.backlogs.may_grow(ClientPolicy::Anonymous)
    }
}

/// Keeps the metric of lagging consumers up to date.
#[derive(Debug, Default)]
pub(in crate::engine::connections) struct LaggingMetric {
    /// The time of the next update. `None` while no consumer lags.
    due_at: Option<Deadline>,
}

impl LaggingMetric {
    /// Periodically updates the metric of lagging consumers, and removes stale entries from their list.
    #[inline]
    pub(in crate::engine::connections) fn update(
        &mut self,
        all: &mut Slab<ConnId, Connection>,
        lists: &mut WorkLists,
        resources: &CoreResources,
    ) {
        if lists.lagging_count() > 0 || self.due_at.is_some() {
            self.count_if_due(all, lists, resources);
        }
    }

    #[inline(never)]
    fn count_if_due(&mut self, all: &mut Slab<ConnId, Connection>, lists: &mut WorkLists, resources: &CoreResources) {
        let now = resources.clock.now();
        let is_due = self.due_at.is_none_or(|at| at.is_due(now));
        // A removed connection leaves its entry behind, so rapid reconnects would grow the list until the next update.
        let is_mostly_stale = lists.lagging_count() > 2 * all.len() + 64;
        if is_due || is_mostly_stale {
            let mut counts = [0; LaggingOver::COUNT];
            lists.retain_lagging(all, |conn| {
                let lags = is_lagging(conn);
                for (count, behind) in counts.iter_mut().zip(LaggingOver::members()) {
                    *count += u64::from(lags && conn.queue.bytes() > behind.bytes());
                }
                lags
            });

            for (behind, count) in LaggingOver::members().zip(counts) {
                resources.metrics.lagging.set(behind, count);
            }
            self.due_at = (lists.lagging_count() > 0).then(|| now.after(COUNT_INTERVAL));
        }

        // The metric must also fall when the last consumer catches up on an idle core.
        if let Some(at) = self.due_at {
            resources.next_wakeup.request_no_later_than(at);
        }
    }
}

fn is_lagging(conn: &Connection) -> bool {
    !conn.queue.is_empty() && !conn.flags.writable
}

fn move_old_output_to_backlog(conn: &mut Connection, resources: &mut CoreResources, age: u64) {
    let before = conn.queue.backlog_bytes();
    if resources.process.backlogs.may_grow(conn.policy())
        && conn.queue.move_to_backlog(resources.output.delivery_blocks(), age) > 0
    {
        resources.update_backlog_totals(conn, before);
    }
}
