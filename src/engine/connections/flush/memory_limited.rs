//! Limits a write to what the socket may hold while kernel memory is short (`socket_budget.rs`).

use super::FlushBudget;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::service::ConnId;

/// Whether the limit on socket memory has decided a connection's write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemoryLimit {
    /// Part of the queue was written, or the connection waits for memory.
    Applied,
    /// The caller must write the queue as usual.
    NotNeeded,
}

impl Connections {
    /// Writes part of a connection's queue, or makes it wait, if the socket may not take all of it.
    #[inline]
    pub(super) fn write_if_memory_limited(
        &mut self,
        id: ConnId,
        resources: &mut CoreResources,
        flush: &mut FlushBudget,
    ) -> MemoryLimit {
        if !resources.socket_budget.is_over_half_used() {
            return MemoryLimit::NotNeeded;
        }
        self.write_within_socket_memory_limit(id, resources, flush)
    }

    #[cold]
    fn write_within_socket_memory_limit(
        &mut self,
        id: ConnId,
        resources: &mut CoreResources,
        flush: &mut FlushBudget,
    ) -> MemoryLimit {
        let now = resources.clock.now();
        let Some(mut of) = self.get_mut_with_resources(id, resources) else { return MemoryLimit::NotNeeded };
        let conn = &mut *of.conn;
        let resources = &mut *of.resources;
        let is_due = conn.membership.contains(WorkList::Flush) && conn.close_state.phase() != ClosePhase::Over;
        if !is_due || !conn.flags.writable || conn.queue.is_empty() {
            return MemoryLimit::NotNeeded;
        }

        resources.socket_budget.measure_socket(&conn.socket, &mut conn.socket_use, now);
        let capacity = resources.socket_budget.writable_bytes_for_socket(conn.socket_use, now);
        // A compressed connection gets one small write per visit anyway.
        if capacity >= conn.queue.bytes() || (capacity > 0 && conn.compression.is_some()) {
            return MemoryLimit::NotNeeded;
        }

        conn.membership.leave(WorkList::Flush);
        flush.calls = flush.calls.saturating_sub(1);
        if capacity == 0 {
            conn.flags.writable = false;
            conn.flags.awaits_socket_budget = true;
            of.resume_work_waiting_for_write(0);
            self.request_scan(now);
            return MemoryLimit::Applied;
        }

        let backlog_before = conn.queue.backlog_bytes();
        let result = resources.output.write_at_most(&mut conn.socket, &mut conn.queue, capacity);
        resources.update_backlog_totals(conn, backlog_before);
        match result {
            Ok((taken, offered)) => {
                conn.flags.writable = taken == offered;
                flush.bytes = flush.bytes.saturating_sub(taken);
                of.count_write_and_resume_waiting_work(taken);
            }
            Err(error) => of.on_write_error(&error),
        }
        MemoryLimit::Applied
    }
}
