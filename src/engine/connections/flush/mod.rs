//! The flush policy: which connections an event-loop iteration writes, in which order, and how much.
//!
//! A core reads no input while it writes, and one event for 10,000 consumers takes 40 to 100 ms to write. The rules
//! below divide that time. They decide only *when* queued bytes are written: none drops bytes or reorders a
//! connection's queue. A visit writes all that a consumer has queued, within the budget, so a consumer that waits
//! longer gets a larger write, and a busy core batches by itself.
//!
//! An event's *audience* is the consumers on this core that get it ([`AudienceSize`]). A *crowd* is a medium or large
//! audience, which has more than 16 consumers.
//!
//! # The rules
//!
//! Each rule names the scenario of `perf/compare --only` that gets worse without it. To measure what a rule gains,
//! build the relay without that rule, and compare the two builds. For a history, add `-history` to both peers.
//!
//! ```sh
//! RELAY_BEFORE=MODIFIED_BINARY perf/compare --only SCENARIO --peers relay,relay-before --repeats 3 --tail-duration 2s
//! ```
//!
//! 1. **Budget** (`budget.rs`). A flush ends after 256 writes or 8 MiB. The remaining connections stay on their lists,
//!    and the next iteration starts without sleeping. This protects every client with unread input, which would
//!    otherwise wait for a whole pass over a crowd. Benchmark: `quiet-events`.
//! 2. **Audience lists** (`work_lists.rs`). Connections wait on four FIFO lists, which are written in this order: HTTP
//!    responses, then small, medium and large audiences. This protects a session with one watcher, or with a team of
//!    them, from queueing after another session's thousands. Benchmarks: `quiet-events` and `quiet-team`.
//! 3. **Shares** (`budget.rs`). Each list that has waiting connections gets an equal share of the budget, and leaves
//!    what it does not need to the others. This protects the later lists from rule 2: a flood of responses would
//!    otherwise starve all events and commands. Benchmark: `quiet-posts-events`.
//! 4. **Crowd pace** (`crowd_pace.rs`). While HTTP responses follow each other, a crowd gets as few as 16 writes per
//!    flush. This protects an HTTP publisher, which sends its next event only after a response, and so waits for a
//!    flush per event. Benchmark: events per second in `post-max`.
//! 5. **Catch-up** ([`Connections::is_a_crowd_behind`]). A crowd that is far behind gets full flushes despite rule 4.
//!    This protects the crowd from a publisher that outruns it, and other publishers from the backpressure that would
//!    follow. Benchmark: latency in `post-large`.
//! 6. **Yield** (`cpu_yield.rs`). Between the short flushes of rule 4, the core offers its CPU to a thread that has
//!    events to commit. This protects an HTTP publisher on a history or a cluster, whose response waits for that
//!    commit. Benchmark: `post-max` on `relay-history`.
//! 7. **Yield budget** (`cpu_yield.rs`). Long yields may take a twentieth of the time. This protects the crowd from
//!    rule 6 when an unrelated program takes the offered CPU. Benchmark: that of rule 6, with a busy loop on the
//!    server's CPU.
//! 8. **Write delay** (`write_delay.rs`), which is off by default. A consumer that was written recently joins its list
//!    only after `AEP_WRITE_DELAY`. This saves the operator CPU time, at the cost of latency. Benchmark:
//!    `headroom-delay` beside `headroom-10000`.
//!
//! Rules 4 and 6 raise an HTTP publisher's rate at the cost of the crowd's latency. Rules 5 and 7 limit that cost, and
//! give back some of the rate.
//!
//! For example, one response, one watcher and a crowd of 10,000 are waiting, and the previous flush wrote to that crowd
//! too. Rules 1 to 3 give them 1, 1 and 254 writes. Rule 4 lowers the 254 to 32, which is 16 for each other write,
//! unless reading input took long or rule 5 applies.
//!
//! Within the budget, one connection writes at most 1 MiB, and connections that an earlier flush could not compress go
//! before the four lists ([`Connections::flush_compressor_waiters`]).
//!
//! # The write itself
//!
//! [`Connections::visit_connection`] applies the limit on socket memory, and then chooses between `compressed.rs`,
//! `batch.rs` and `write.rs`.
//! A batch submits small writes together, so a large write to a small audience can reach its socket before a small
//! response of the same flush. A consumer whose socket is full leaves the lists (`lagging.rs`). Only `write.rs`
//! lends pages (`delivery_blocks/lending.rs`), and each of its calls counts towards the budget.

pub(in crate::engine) mod batch;
mod budget;
mod compressed;
pub(super) mod cpu_yield;
pub(super) mod crowd_pace;
pub(super) mod lagging;
mod write;

use std::time::Duration;

use self::batch::{BatchOutcome, SendBatch};
use self::budget::{BYTES_MAX, CALLS_MAX, CONNECTION_BYTES_MAX};
use self::crowd_pace::OtherWork;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::work_lists::FlushList;
use crate::engine::service::ConnId;
use crate::engine::service::audience_size::AudienceSize;

/// A crowd is behind once a queue exceeds the size that starts backpressure, divided by this: 128 KiB by default.
///
/// The value is a margin, not a measured optimum. It must end the short flushes well before backpressure begins, yet
/// allow the few hundred small events that a fast publisher sends during one pass over a crowd.
const BEHIND_DIVISOR: usize = 8;

/// A flush of fewer connections uses a plain `send` for each, which then costs less CPU time than a submission to
/// io_uring. A lone event has two writes: its delivery and its confirmation. Benchmark: `everyday-ws`.
///
/// Unit tests batch every flush, so that they reach io_uring with one connection. `TEST_IO_URING=off` selects `send`.
const BATCHED_CONNECTIONS_MIN: usize = if cfg!(test) { 1 } else { 3 };

/// A number of consumers for each of [`AudienceSize::ALL`].
type PerAudience = [usize; AudienceSize::ALL.len()];

/// The write calls and bytes that a flush has left.
#[derive(Debug)]
struct FlushBudget {
    calls: usize,
    bytes: usize,
}

/// Whether the limit on socket memory has decided a connection's write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemoryLimit {
    /// Part of the queue was written, or the connection waits for memory.
    Applied,
    /// The caller must write the queue as usual.
    NotNeeded,
}

impl Connections {
    /// Writes queued output within the budget. Small writes go through `batch`, if enough connections wait.
    pub(in crate::engine) fn flush(&mut self, resources: &mut CoreResources, batch: Option<&mut SendBatch>) {
        let mut budget = FlushBudget { calls: CALLS_MAX, bytes: BYTES_MAX };
        self.release_held_writes(resources);

        let may_lend = resources.process.has_descriptors_for_lending();
        resources.output.delivery_blocks().allow_lending(may_lend, resources.limits.delivery_bytes_max);

        // The lists are counted first, so that a connection that rejoins one waits for the next flush.
        let (responses, waiting) = self.lists.pending_flush_counts();
        let mut batch = batch.filter(|_| responses + waiting.iter().sum::<usize>() >= BATCHED_CONNECTIONS_MIN);

        self.flush_compressor_waiters(resources, &mut budget);

        // A response shortens the flushes of every core, this one included (rule 4).
        if responses > 0 {
            resources.process.responded.raise();
        }
        let [_, medium, large] = waiting;
        let wanted = if medium + large > 0 { self.limit_crowds(responses, waiting, resources) } else { waiting };

        if responses > 0 {
            budget.spend_one_share(&wanted, |share| {
                self.flush_list(FlushList::Responses, responses, resources, share, batch.as_deref_mut())
            });
        }

        for (index, audience) in AudienceSize::ALL.into_iter().enumerate() {
            if waiting[index] == 0 {
                continue;
            }

            // A crowd's large writes bypass the batch, and would overtake what the earlier lists have staged.
            if let Some(batch) = &mut batch
                && audience != AudienceSize::Small
            {
                batch.submit(self, resources);
            }

            self.latency[index].begin_flush(resources.clock.precise_now(), waiting[index]);
            let written = budget.spend_one_share(&wanted[index + 1..], |share| {
                self.flush_list(FlushList::Consumers(audience), wanted[index], resources, share, batch.as_deref_mut())
            });
            self.latency[index].end_flush(written);
        }

        if let Some(batch) = batch {
            batch.submit(self, resources);
        }

        // With no crowd left, the core can sleep in its next poll, which frees the CPU without a yield.
        if self.lists.has_crowd_to_flush() {
            self.yield_to_pending_commit(resources);
        } else {
            self.crowd_pace.on_crowd_written();
        }
    }

    /// Writes the replays and responses that an earlier flush had no compression budget for. They go first because they
    /// have waited longest, but leave half of the write calls to the four lists.
    #[inline]
    fn flush_compressor_waiters(&mut self, resources: &mut CoreResources, budget: &mut FlushBudget) {
        resources.compression.compressors.begin_flush();

        while resources.compression.compressors.can_compress_replay()
            && budget.calls > CALLS_MAX / 2
            && let Some(id) = self.lists.next_awaiting_compressor()
        {
            if self.write_if_memory_limited(id, resources, budget) == MemoryLimit::Applied {
                continue;
            }
            if let Some(mut conn) = self.get_mut_with_resources(id, resources) {
                budget.write_compressed(&mut conn, None);
            }
        }
    }

    /// Returns how many of the `waiting` consumers this flush should write, if its budget allows (rules 4 and 5).
    fn limit_crowds(&mut self, responses: usize, waiting: PerAudience, resources: &CoreResources) -> PerAudience {
        let [small, medium, large] = waiting;
        if self.is_a_crowd_behind(resources) {
            self.crowd_pace.use_full_flushes();
            return waiting;
        }

        let has_responded = resources.process.responded.take(resources.core);
        let time = resources.clock.elapsed_since(resources.clock.precise_now());
        let limit = self.crowd_pace.next_limit(has_responded, OtherWork { writes: responses + small, time });

        [small, medium.min(limit), large.min(limit)]
    }

    /// Returns whether the medium or the large audiences need full flushes (rule 5).
    ///
    /// The first consumer of a list has waited longest, so its queue stands for the others. A stalled client cannot
    /// hold that place, because a full socket leaves the list.
    fn is_a_crowd_behind(&self, resources: &CoreResources) -> bool {
        let bytes_max = resources.limits.large_queue_threshold_bytes() / BEHIND_DIVISOR;

        self.lists.next_in_each_crowd().filter_map(|id| self.all.get(id)).any(|conn| conn.queue.bytes() > bytes_max)
    }

    /// Yields the CPU if an HTTP publisher may be waiting for a commit (rules 6 and 7). WebSocket publishers do not
    /// wait for each event, and gain more from larger commits.
    fn yield_to_pending_commit(&mut self, resources: &CoreResources) {
        if self.crowd_pace.is_shortened() && resources.process.commit_pending.take(resources.core) {
            self.yield_budget.yield_cpu(&resources.clock);
        }
    }

    /// Writes up to `wanted` connections of a list. Returns how many it visited.
    #[inline(always)]
    fn flush_list(
        &mut self,
        list: FlushList,
        wanted: usize,
        resources: &mut CoreResources,
        budget: &mut FlushBudget,
        mut batch: Option<&mut SendBatch>,
    ) -> usize {
        let mut visited = 0;
        while visited < wanted && budget.has_calls_and_bytes_left() {
            if let Some(id) = self.lists.pop_connection_to_flush(list) {
                self.visit_connection(id, list, resources, budget, batch.as_deref_mut());
            }
            visited += 1;
        }
        visited
    }

    /// Writes the queue of a connection that was popped from `list`, or stages it in `batch`.
    #[inline(always)]
    fn visit_connection(
        &mut self,
        id: ConnId,
        list: FlushList,
        resources: &mut CoreResources,
        budget: &mut FlushBudget,
        mut batch: Option<&mut SendBatch>,
    ) {
        if self.write_if_memory_limited(id, resources, budget) == MemoryLimit::Applied {
            return;
        }

        // The connection may have been removed since it joined the list.
        let Some(mut conn) = self.get_mut_with_resources(id, resources) else { return };

        if conn.compression.is_some() {
            match list {
                FlushList::Responses => budget.write_compressed(&mut conn, None),
                FlushList::Consumers(_) => budget.write_compressed(&mut conn, batch.as_deref_mut()),
            }
        } else if let Some(batch) = &mut batch
            && batch.try_add_connection_queue(&mut conn) != BatchOutcome::NeedsOwnWrite
        {
            // The result is known only after the submission, so the whole queue counts as written.
            budget.calls -= 1;
            budget.bytes = budget.bytes.saturating_sub(conn.queue.bytes());
        } else {
            budget.write_connection(&mut conn);
            return;
        }

        if let Some(batch) = batch
            && batch.is_full()
        {
            batch.submit(self, resources);
        }
    }

    /// Writes part of a connection's queue, or makes it wait, if its socket may not take all of it while kernel
    /// memory is short (`socket_budget.rs`).
    #[inline]
    fn write_if_memory_limited(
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
        let capacity = resources.socket_budget.writable_bytes_for_socket(conn.socket_use, conn.policy(), now);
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
            self.socket_scan.request_scan(self.all.slot_count(), now);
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

    /// Makes at most one write call for one connection, outside the flush and its rules.
    pub(in crate::engine) fn flush_one_connection(&mut self, id: ConnId, resources: &mut CoreResources) {
        if let Some(mut conn) = self.get_mut_with_resources(id, resources) {
            let mut budget = FlushBudget { calls: 1, bytes: CONNECTION_BYTES_MAX };
            if conn.compression.is_some() {
                budget.write_compressed(&mut conn, None)
            } else {
                budget.write_connection(&mut conn)
            }
        }
    }

    /// Records the delivery latency of the consumers that were written in this iteration.
    pub(in crate::engine) fn record_latency(&mut self, now: Duration, resources: &CoreResources) {
        for latency in self.latency.iter_mut().filter(|latency| latency.has_written()) {
            latency.end_iteration(now, &resources.metrics.delivery_seconds);
        }
    }
}
