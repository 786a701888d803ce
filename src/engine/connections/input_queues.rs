//! A core's connections that have input: those that can be read now, and those that wait for memory
//! (`input_budgets.rs`).
//!
//! An entry may be stale, because its connection has been removed or has stopped waiting.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::base::slab::Slab;
use crate::base::time::Deadline;
use crate::engine::connection::Connection;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::service::ConnId;
use crate::engine::waiting_input::InputSource;

/// The waiters of the receive budget that are retried per iteration. Many may wait, and most retries fail.
const RETRIED_MAX: usize = 64;
/// The paused uploads of one source that are resumed per iteration. The first few may fill the source again.
const RESUMED_MAX: usize = 16;
/// How often all paused uploads of throttled clients are retried. A client may be within its rate again while others
/// keep the source full.
const THROTTLED_CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(in crate::engine) struct InputQueues {
    /// Established connections whose input can be processed.
    ready: VecDeque<ConnId>,
    /// Connections with input for a TLS handshake. These have a separate budget.
    handshakes: VecDeque<ConnId>,
    /// Connections that wait for the receive budget, oldest first. They are [`WorkList::Starved`].
    budget_waiters: VecDeque<ConnId>,
    /// Connections whose source has too much waiting input, oldest first. They are [`WorkList::Starved`] too.
    paused_uploads: BTreeMap<InputSource, VecDeque<ConnId>>,
    /// When the paused uploads of throttled clients are next checked.
    throttled_check_at: Option<Deadline>,
}

impl InputQueues {
    /// Queues a connection if it has input that can be processed.
    #[inline]
    pub(super) fn schedule(&mut self, id: ConnId, conn: &mut Connection) {
        if !conn.membership.contains(WorkList::Starved)
            && conn.has_input()
            && conn.accepts_input()
            && conn.membership.join(WorkList::Input)
        {
            let list = if conn.socket.is_handshaking() { &mut self.handshakes } else { &mut self.ready };
            list.push_back(id);
        }
    }

    /// Returns whether no connection has input that can be processed.
    pub(in crate::engine) fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.handshakes.is_empty()
    }

    /// Returns how many established connections have input that can be processed.
    pub(in crate::engine) fn ready_count(&self) -> usize {
        self.ready.len()
    }

    /// Pops the next established connection with input. The caller clears its membership.
    pub(in crate::engine) fn pop_ready(&mut self) -> Option<ConnId> {
        self.ready.pop_front()
    }

    /// Pops the next connection that has input for its TLS handshake.
    pub(in crate::engine) fn pop_handshake(&mut self) -> Option<ConnId> {
        self.handshakes.pop_front()
    }

    pub(super) fn wait_for_receive_budget(&mut self, id: ConnId, conn: &mut Connection) {
        conn.membership.join(WorkList::Starved);
        self.budget_waiters.push_back(id);
    }

    pub(super) fn pause_upload(&mut self, id: ConnId, conn: &mut Connection, source: InputSource) {
        conn.membership.join(WorkList::Starved);
        self.paused_uploads.entry(source).or_default().push_back(id);
    }

    /// Returns whether a connection may be waiting for the receive budget.
    pub(in crate::engine) fn has_receive_budget_waiters(&self) -> bool {
        !self.budget_waiters.is_empty()
    }

    /// Returns how many uploads wait for `source` or for the receive budget, including stale entries.
    pub(super) fn waiting_upload_count(&self, source: InputSource) -> usize {
        self.budget_waiters.len() + self.paused_uploads.get(&source).map_or(0, VecDeque::len)
    }

    /// Retries the connections that have waited longest for the receive budget, and resumes the uploads that have been
    /// paused longest if their sources have capacity.
    #[inline]
    pub(super) fn retry_waiters(&mut self, all: &mut Slab<ConnId, Connection>, resources: &CoreResources) {
        let mut left = RETRIED_MAX;
        while left > 0
            && let Some(id) = self.budget_waiters.pop_front()
        {
            left -= usize::from(self.end_wait(id, all));
        }

        if !self.paused_uploads.is_empty() {
            self.resume_paused_uploads(all, resources);
        }
    }

    #[cold]
    fn resume_paused_uploads(&mut self, all: &mut Slab<ConnId, Connection>, resources: &CoreResources) {
        resources.process.wait_for_receive_budget(resources.core);

        let now = resources.clock.now();
        let pending_check = self.throttled_check_at.filter(|at| !at.is_due(now));
        let next_check = *self.throttled_check_at.insert(pending_check.unwrap_or(now.after(THROTTLED_CHECK_INTERVAL)));

        let mut queues = std::mem::take(&mut self.paused_uploads);
        queues.retain(|source, queue| {
            let is_throttled = matches!(source, InputSource::ThrottledMessages(_));
            if is_throttled {
                resources.next_wakeup.request_no_later_than(next_check);
            }

            let resumed = if is_throttled && pending_check.is_none() {
                queue.len()
            } else if !resources.process.waiting_bytes.is_full_for(*source) {
                queue.len().min(RESUMED_MAX)
            } else {
                // Uploads time out oldest first. Their entries would otherwise pile up during a long stall.
                let is_paused = |id| all.get(id).is_some_and(|conn| conn.membership.contains(WorkList::Starved));
                while queue.pop_front_if(|id| !is_paused(*id)).is_some() {}
                return !queue.is_empty();
            };

            for id in queue.drain(..resumed) {
                self.end_wait(id, all);
            }
            resources.next_wakeup.request_no_later_than(Deadline(now.0));
            !queue.is_empty()
        });
        self.paused_uploads = queues;
    }

    /// Lets a connection that waits for memory try to read again. Returns false if it does not wait.
    fn end_wait(&mut self, id: ConnId, all: &mut Slab<ConnId, Connection>) -> bool {
        let Some(conn) = all.get_mut(id) else { return false };
        let was_waiting = conn.membership.leave(WorkList::Starved);
        if was_waiting {
            self.schedule(id, conn);
        }
        was_waiting
    }
}
