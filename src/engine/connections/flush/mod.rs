//! Schedules socket writes: responses, then consumers from the smallest [`AudienceSize`] to the largest. These lists share
//! a budget (`flush/budget.rs`), of which crowds take less while HTTP clients are active (`flush/crowd_pace.rs`). Each
//! list is FIFO. `output/mod.rs` makes the calls.
//!
//! - With io_uring, small writes are submitted together, so a large write to a small audience can reach its socket
//!   before a small response of the same flush.
//! - A visit writes everything that is queued for a consumer, within the budget, so a busy core batches by itself.
//! - The budget counts calls and bytes, to avoid reading the clock. When it runs out, the other connections stay on
//!   their lists, and the next iteration starts without sleeping.
//! - After a short write, a socket is not written again until its next writable event.

pub(in crate::engine) mod batch;
mod budget;
mod compressed;
pub(super) mod cpu_yield;
pub(super) mod crowd_pace;
mod memory_limited;

use std::io;
use std::time::Duration;

use tracing::debug;

use self::batch::SendBatch;
use self::budget::{BYTES_MAX, CALLS_MAX};
use self::crowd_pace::OtherWork;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::{Connection, MoveState, ProtocolState};
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::work_lists::FlushList;
use crate::engine::connections::{ConnectionMut, Connections};
use crate::engine::service::audience_size::AudienceSize;
use crate::engine::service::{ConnId, Ending};
use crate::ops::metrics::{Label as _, LaggingOver};

/// Once a connection has written this many bytes, it waits for the next flush.
const FAIR_BYTES_MAX: usize = 1 << 20;

/// How often the metric of lagging consumers is updated.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct FlushBudget {
    calls: usize,
    bytes: usize,
}

impl Connections {
    /// Writes queued output within the budget. Small writes go through `batch` if there is one.
    pub(in crate::engine) fn flush(&mut self, resources: &mut CoreResources, mut batch: Option<&mut SendBatch>) {
        let mut flush = FlushBudget { calls: CALLS_MAX, bytes: BYTES_MAX };
        self.release_held_writes(resources);
        // A connection that rejoins a list waits for the next flush.
        let (answers, consumers) = self.lists.pending_flush_counts();
        resources.compression.compressors.begin_flush();
        while resources.compression.compressors.can_compress_replay()
            && flush.calls > CALLS_MAX / 2
            && let Some(id) = self.lists.next_awaiting_compressor()
        {
            if !self.write_if_memory_limited(id, resources, &mut flush)
                && let Some(mut conn) = self.get_mut_with_resources(id, resources)
            {
                flush.write_compressed(&mut conn, None);
            }
        }

        if answers > 0 {
            resources.process.responded.raise();
        }
        let wanted = self.limit_crowds(answers, consumers, resources);

        if answers > 0 {
            flush.spend_one_share(&wanted, |flush| {
                self.flush_connections_on_list(FlushList::Responses, answers, resources, flush, batch.as_deref_mut())
            });
        }

        for (index, audience) in AudienceSize::ALL.into_iter().enumerate() {
            let waiting = consumers[index];
            if waiting == 0 {
                continue;
            }
            // A crowd's large writes bypass the batch, and would overtake what is staged.
            if let Some(batch) = batch.as_mut().filter(|_| audience != AudienceSize::Small) {
                batch.submit(self, resources);
            }
            self.latency[index].begin_flush(resources.clock.precise_now(), waiting);
            let written = flush.spend_one_share(&wanted[index + 1..], |flush| {
                self.flush_connections_on_list(
                    FlushList::Consumers(audience),
                    wanted[index],
                    resources,
                    flush,
                    batch.as_deref_mut(),
                )
            });
            self.latency[index].end_flush(written);
        }

        if let Some(batch) = batch {
            batch.submit(self, resources);
        }

        if self.lists.has_crowd_to_flush() {
            self.yield_to_pending_commit(resources);
        } else {
            self.crowd_pace.on_crowd_written();
        }
    }

    /// Returns how many of each audience's waiting `consumers` this flush should write, if its budget allows.
    fn limit_crowds(&mut self, responses: usize, consumers: [usize; 3], resources: &CoreResources) -> [usize; 3] {
        let [small, medium, large] = consumers;
        if medium + large == 0 {
            return consumers;
        }

        // A faster publisher would only put the crowd further behind, until backpressure holds up other publishers too.
        let is_behind = |conn: &Connection| conn.queue.bytes() > resources.limits.large_queue_threshold_bytes() / 8;
        if self.lists.next_in_each_crowd().filter_map(|id| self.all.get(id)).any(is_behind) {
            self.crowd_pace.use_full_flushes();
            return consumers;
        }

        let has_responded = resources.process.responded.take(resources.core);
        let time = resources.clock.elapsed_since(resources.clock.precise_now());
        let limit = self.crowd_pace.next_limit(has_responded, OtherWork { writes: responses + small, time });

        [small, medium.min(limit), large.min(limit)]
    }

    /// Yields the CPU if an HTTP publisher may be waiting for a commit. Other publishers gain more from larger commits.
    fn yield_to_pending_commit(&mut self, resources: &CoreResources) {
        if self.crowd_pace.is_shortened() && resources.process.commit_pending.take(resources.core) {
            self.yield_budget.yield_cpu(&resources.clock);
        }
    }

    /// Writes up to `waiting` connections of a list. Returns how many it visited.
    #[inline(always)]
    fn flush_connections_on_list(
        &mut self,
        list: FlushList,
        waiting: usize,
        resources: &mut CoreResources,
        flush: &mut FlushBudget,
        mut batch: Option<&mut SendBatch>,
    ) -> usize {
        let mut visited = 0;
        while visited < waiting && flush.has_calls_and_bytes_left() {
            let next = self.lists.pop_connection_to_flush(list);
            let next = next.filter(|&id| !self.write_if_memory_limited(id, resources, flush));

            if let Some(mut conn) = next.and_then(|id| self.get_mut_with_resources(id, resources)) {
                if conn.compression.is_some() {
                    flush.write_compressed(&mut conn, batch.as_deref_mut().filter(|_| list != FlushList::Responses));
                    if let Some(batch) = batch.as_mut().filter(|batch| batch.is_full()) {
                        batch.submit(self, resources);
                    }
                } else if let Some(batch) = &mut batch
                    && batch.try_add_connection_queue(&mut conn)
                {
                    flush.calls -= 1;
                    flush.bytes = flush.bytes.saturating_sub(conn.queue.bytes());
                    if batch.is_full() {
                        batch.submit(self, resources);
                    }
                } else {
                    flush.write_connection(&mut conn);
                }
            }
            visited += 1;
        }
        visited
    }

    /// Makes at most one write call for one connection.
    pub(in crate::engine) fn flush_one_connection(&mut self, id: ConnId, resources: &mut CoreResources) {
        if let Some(mut conn) = self.get_mut_with_resources(id, resources) {
            let mut flush = FlushBudget { calls: 1, bytes: FAIR_BYTES_MAX };
            if conn.compression.is_some() {
                flush.write_compressed(&mut conn, None)
            } else {
                flush.write_connection(&mut conn)
            }
        }
    }

    /// Frees the oldest delivery blocks if they exceed their limit, by moving their unsent bytes into backlogs. Returns
    /// false if it had to stop because the backlogs are too large, since each consumer gets its own copy of a block.
    pub(in crate::engine) fn free_delivery_blocks_over_limit(&mut self, resources: &mut CoreResources) -> bool {
        let bytes_max = resources.limits.delivery_bytes_max;
        if resources.output.delivery_blocks().bytes_in_use() <= bytes_max {
            return true;
        }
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
        !resources.process.is_backlog_far_over_limit()
    }

    /// Records the delivery latency of the consumers that were written in this iteration.
    pub(in crate::engine) fn record_latency(&mut self, now: Duration, resources: &CoreResources) {
        for latency in &mut self.latency {
            latency.end_iteration(now, &resources.metrics.delivery_seconds);
        }
    }

    /// Periodically updates the metric of lagging consumers, and removes stale entries from their list.
    pub(in crate::engine) fn update_lagging_metric(&mut self, resources: &CoreResources) {
        if self.lists.lagging_count() == 0 && self.lagging_at.is_none() {
            return;
        }
        let now = resources.clock.now();
        if self.lagging_at.is_none_or(|at| at.is_due(now)) || self.lists.lagging_count() > 2 * self.all.len() + 64 {
            let mut counts = [0; LaggingOver::COUNT];
            self.lists.retain_lagging(&mut self.all, |conn| {
                let lags = is_lagging(conn);
                for (count, behind) in counts.iter_mut().zip(LaggingOver::members()) {
                    *count += u64::from(lags && conn.queue.bytes() > behind.bytes());
                }
                lags
            });
            LaggingOver::members().zip(counts).for_each(|(behind, count)| resources.metrics.lagging.set(behind, count));
            self.lagging_at = (self.lists.lagging_count() > 0).then(|| now.after(COUNT_INTERVAL));
        }
        // The metric must also fall when the last consumer catches up on an idle core.
        if let Some(at) = self.lagging_at {
            resources.next_wakeup.request_no_later_than(at);
        }
    }
}

impl FlushBudget {
    /// Takes a connection off its flush list and writes its queue.
    fn write_connection(&mut self, of: &mut ConnectionMut<'_>) {
        let conn = &mut *of.conn;
        let resources = &mut *of.resources;
        conn.membership.leave(WorkList::Flush);
        if conn.close_state.phase() == ClosePhase::Over {
            return;
        }

        let backlog_before = conn.queue.backlog_bytes();
        let calls_before = self.calls;
        let mut sent = 0;
        let mut result = Ok(());
        while !conn.queue.is_empty() && conn.flags.writable && sent < FAIR_BYTES_MAX && self.has_calls_and_bytes_left()
        {
            match resources.output.write_queue_once(&mut conn.socket, &mut conn.queue) {
                Ok((taken, offered)) => {
                    conn.flags.writable = taken == offered;
                    sent += taken;
                    self.bytes = self.bytes.saturating_sub(taken);
                    self.calls -= 1;
                }
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }

        resources.update_backlog_totals(conn, backlog_before);
        resources.metrics.writes.add((calls_before - self.calls) as u64);
        resources.metrics.bytes_out.add(sent as u64);
        resources.log.record_bytes_written(of.id, sent);

        match result {
            Ok(()) => of.resume_work_waiting_for_write(sent),
            Err(error) => of.on_write_error(&error),
        }
    }
}

impl ConnectionMut<'_> {
    /// Ends a connection whose write failed.
    fn on_write_error(&mut self, error: &io::Error) {
        // Input that waits for a move must be handled first. The next read or write fails too.
        if matches!(self.conn.move_state, MoveState::Requested(_)) {
            return;
        }
        debug!(slot = self.id.slot, %error, "cannot write to a client's socket");
        self.close_immediately(if self.conn.flags.peer_ended { Ending::Peer } else { Ending::SocketError });
    }

    /// Accounts for records that a TLS session produced itself, such as handshake replies, and schedules their write.
    pub(in crate::engine) fn schedule_pending_ciphertext(&mut self) {
        let unsent = self.conn.socket.unsent_bytes();
        if unsent > 0 {
            let before = self.conn.queue.backlog_bytes();
            self.enqueue_and_schedule_flush(|queue, _| queue.set_encrypted_or_compressed_bytes(unsent));
            self.resources.update_backlog_totals(self.conn, before);
        }
    }

    /// Counts one write call of which the socket took `sent` bytes, and continues whatever waited for it.
    #[inline(always)]
    fn count_write_and_resume_waiting_work(&mut self, sent: usize) {
        self.resources.metrics.writes.increment();
        self.resources.metrics.bytes_out.add(sent as u64);
        self.resources.log.record_bytes_written(self.id, sent);
        self.resume_work_waiting_for_write(sent);
    }

    /// Continues whatever waited for a write, after the socket has taken `sent` bytes.
    #[inline(always)]
    fn resume_work_waiting_for_write(&mut self, sent: usize) {
        if let Some(tls) = self.conn.socket.tls_mut()
            && matches!(self.conn.close_state.phase(), ClosePhase::Finishing(_))
            && self.conn.queue.is_empty()
        {
            tls.close();
            self.schedule_pending_ciphertext();
        }

        let conn = &mut *self.conn;
        conn.delayed_bytes = 0;
        if sent > 0 {
            self.resources.socket_budget.add_sent_bytes(&mut conn.socket_use, sent);
            conn.progress_at = self.resources.clock.now();
            if let ProtocolState::WebSocket(protocol) = &mut conn.protocol {
                protocol.on_bytes_sent(sent);
            }
        }

        if conn.queue.is_empty() {
            if std::mem::take(&mut conn.flags.notify_drained) {
                self.lists.add_drained_connection(self.id);
            }
            if conn.close_state.on_queue_emptied() {
                conn.socket.shutdown_write();
                if conn.flags.peer_ended && !conn.flags.readable {
                    return self.close_after_delivery(Ending::Complete);
                }
            }
        } else if conn.flags.writable {
            self.lists.schedule_flush(self.id, conn);
        } else {
            self.lists.add_lagging_consumer(self.id, conn);
        }

        // Input may have been paused until the queue shrank.
        self.lists.schedule_input(self.id, self.conn);
    }
}

/// Stores the `rest` of an encoded write, which the socket did not take.
fn store_unsent_remainder(conn: &mut Connection, rest: &[u8]) {
    if rest.is_empty() {
        return;
    }
    if let Some(tls) = conn.socket.tls_mut() {
        tls.store_unsent(rest);
    } else if let Some(state) = &mut conn.compression {
        state.set_unsent_output(rest.into());
    }
    conn.queue.set_encrypted_or_compressed_bytes(rest.len());
    conn.flags.writable = false;
}

fn is_lagging(conn: &Connection) -> bool {
    !conn.queue.is_empty() && !conn.flags.writable
}

fn move_old_output_to_backlog(conn: &mut Connection, resources: &mut CoreResources, age: u64) {
    let before = conn.queue.backlog_bytes();
    if !resources.process.is_backlog_far_over_limit()
        && conn.queue.move_to_backlog(resources.output.delivery_blocks(), age) > 0
    {
        resources.update_backlog_totals(conn, before);
    }
}
