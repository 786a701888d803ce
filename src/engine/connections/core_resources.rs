//! The per-core resources that operations on a connection need: the clock, limits, timers, buffers and metrics.
//!
//! The fields are borrowed separately. The methods update a process-wide count and its per-core metric together.

use std::cell::Cell;
use std::sync::Arc;

use crate::base::time::Deadline;
use crate::base::timer_wheel::TimerWheel;
use crate::engine::clock::Clock;
use crate::engine::connection::Connection;
use crate::engine::connections::input_charges::InputCharges;
use crate::engine::connections::log::ConnectionLog;
use crate::engine::connections::output::{CompressedOutput, Output};
use crate::engine::connections::publish_ordering::state::OpeningOrder;
use crate::engine::connections::slow_consumers::SlowConsumers;
use crate::engine::connections::socket_budget::SocketBudget;
use crate::engine::connections::spare_buffers::SpareBuffers;
use crate::engine::process_state::{GlobalConnId, ProcessState};
use crate::engine::service::{ClientReport, ConnId, CoreId, ResponseContext};
use crate::limits::{Limits, TIMER_TICK_MS};
use crate::ops::metrics::{CoreMetrics, Endpoint, StatusClass};
use crate::wire::http1::response::Field;

#[derive(Debug)]
pub(in crate::engine) struct CoreResources {
    pub(in crate::engine) clock: Clock,
    pub(in crate::engine) core: CoreId,
    pub(in crate::engine) process: Arc<ProcessState>,
    pub(in crate::engine) metrics: Arc<CoreMetrics>,
    /// The current limits. A reload replaces them.
    pub(in crate::engine) limits: Arc<Limits>,
    pub(in crate::engine) wheel: TimerWheel<ConnId, TIMER_TICK_MS>,
    pub(in crate::engine) output: Output,
    pub(in crate::engine) spare: SpareBuffers,
    pub(in crate::engine) input_charges: InputCharges,
    pub(in crate::engine) socket_budget: SocketBudget,
    pub(in crate::engine) compression: CompressedOutput,
    /// Whether the write delay in `limits` is above zero. Every delivery checks this.
    pub(in crate::engine) delays_writes: bool,
    pub(in crate::engine) opening: OpeningOrder,
    /// A graceful shutdown has begun, so every response closes its connection.
    pub(in crate::engine) draining: bool,
    /// The port is still open during the shutdown, so `Service::accepts_during_drain` decides which input is served.
    pub(in crate::engine) accepts_late_input: bool,
    pub(in crate::engine) log: ConnectionLog,
    pub(in crate::engine) slow_consumers: SlowConsumers,
    pub(in crate::engine) next_wakeup: NextWakeup,
}

impl CoreResources {
    #[cold]
    pub(super) fn client_report(&self, id: ConnId, conn: &Connection) -> ClientReport {
        ClientReport { dropped: self.slow_consumers.dropped_events(id), ..self.log.client_report(id, &conn.socket) }
    }

    pub(super) const fn global_conn_id(&self, id: ConnId) -> GlobalConnId {
        GlobalConnId::new(self.core, id)
    }

    /// Sets a connection's share of the receive budget to `now` bytes, and records whether it `borrows` beyond the
    /// budget.
    #[inline]
    pub(super) fn set_receive_usage(&self, conn: &mut Connection, now: usize, borrows: bool) {
        // Most reads end between two messages, and so did the read before.
        if now > 0 || conn.receiving_bytes > 0 || borrows != conn.flags.borrows {
            self.record_receive_usage(conn, now, borrows);
        }
    }

    #[inline(never)]
    fn record_receive_usage(&self, conn: &mut Connection, now: usize, borrows: bool) {
        let before = std::mem::replace(&mut conn.receiving_bytes, now);
        if before != now || (now > 0 && conn.receiving_source != conn.input_source()) {
            // A connection's source can change, so the old bytes are subtracted where they were added.
            let source = conn.input_source();
            if let Some(source) = source {
                self.process.receiving_by_source.add(source, now);
            }
            if let Some(earlier) = std::mem::replace(&mut conn.receiving_source, source) {
                self.process.receiving_by_source.subtract(earlier, before);
            }

            self.process.update_receive_usage(before, now);
            self.metrics.receiving_bytes.raise(now.saturating_sub(before) as u64);
            self.metrics.receiving_bytes.lower(before.saturating_sub(now) as u64);
        }
        let borrowed = std::mem::replace(&mut conn.flags.borrows, borrows);
        self.process.update_over_budget_upload_count(borrowed, borrows);
    }

    /// Updates the backlog totals for a connection whose backlog had `before` bytes.
    #[inline]
    pub(super) fn update_backlog_totals(&self, conn: &Connection, before: usize) {
        let now = conn.queue.backlog_bytes();
        if before != now {
            self.record_backlog_change(conn, before, now);
        }
    }

    /// Most writes leave no backlog, so this stays out of their path.
    #[cold]
    fn record_backlog_change(&self, conn: &Connection, before: usize, now: usize) {
        self.process.update_backlog_totals(conn.delayed_group(), conn.policy(), before, now);
        self.metrics.backlog_bytes.raise(now.saturating_sub(before) as u64);
        self.metrics.backlog_bytes.lower(before.saturating_sub(now) as u64);
    }

    /// Counts a response, and returns its CORS headers.
    pub(super) fn record_response<'a>(
        &self,
        response_context: Option<&'a ResponseContext>,
        status: u16,
    ) -> &'a [Field] {
        let endpoint = response_context.map_or(Endpoint::Other, |response_context| response_context.endpoint);
        self.metrics.requests.increment((endpoint, StatusClass::from_status(status)));
        response_context.map_or(&[], |response_context| &response_context.fields)
    }
}

/// Stops sharing a compressor with other consumers, if the connection does.
pub(super) fn leave_shared_stream(resources: &mut CoreResources, conn: &mut Connection) {
    if let Some(state) = &mut conn.compression {
        resources.compression.compressors.leave_shared_stream(state);
        resources.metrics.compressors.set(resources.compression.compressors.active_compressor_count() as u64);
    }
}

/// The earliest wakeup that this iteration has requested, for conditions that change with time alone.
#[derive(Debug, Default)]
pub(in crate::engine) struct NextWakeup(Cell<Option<Deadline>>);

impl NextWakeup {
    /// Requests an iteration no later than `at`.
    pub(in crate::engine) fn request_no_later_than(&self, at: Deadline) {
        self.0.set(Some(self.0.get().map_or(at, |before| before.min(at))));
    }

    pub(in crate::engine) fn get(&self) -> Option<Deadline> {
        self.0.get()
    }

    /// Clears the request at the start of an iteration, which checks all conditions again.
    pub(in crate::engine) fn clear(&self) {
        self.0.set(None);
    }
}
