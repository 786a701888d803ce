//! A core's connection table, and the operations on a connection.
//!
//! [`Connections`] owns the connections and their work lists. A [`ConnectionMut`] borrows one connection together with
//! the core's resources. This module never calls the service. It puts notifications on lists, which `core/` delivers
//! between callbacks.
//!
//! Invariant: code that changes what a connection waits for or has to write also updates its lists and its timer.

mod abandoned_requests;
mod anonymous_input;
pub(super) mod backpressure;
mod close;
pub(super) mod core_resources;
pub(super) mod flush;
mod flush_latency;
mod forwarded_addresses;
pub(super) mod input_budgets;
pub(super) mod input_charges;
mod input_queues;
pub(super) mod log;
mod message_queueing;
mod migration;
pub(super) mod outbox;
pub(super) mod output;
mod principals;
pub(super) mod publish_ordering;
mod receive_buffer_scan;
pub(super) mod responses;
mod slot_table;
pub(super) mod slow_consumers;
pub(super) mod socket_budget;
mod socket_memory_scan;
pub(super) mod spare_buffers;
mod work_lists;
mod write_delay;

use std::ops::{Deref, DerefMut};

use crate::base::slab::Slab;
use crate::base::time::{Deadline, Now};
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::{Connection, MoveState, ProtocolState};
use crate::engine::connections::core_resources::{CoreResources, leave_shared_stream};
use crate::engine::connections::flush::cpu_yield::YieldBudget;
use crate::engine::connections::flush::crowd_pace::CrowdPace;
use crate::engine::connections::flush::lagging::LaggingMetric;
use crate::engine::connections::flush_latency::FlushLatency;
use crate::engine::connections::receive_buffer_scan::ReceiveBufferScan;
use crate::engine::connections::socket_memory_scan::SocketScan;
use crate::engine::connections::work_lists::WorkLists;
use crate::engine::connections::write_delay::HeldWrites;
use crate::engine::delivery_blocks::DeliveryBlocks;
use crate::engine::service::audience_size::AudienceSize;
use crate::engine::service::{ClientPolicy, ClientReport, ConnId, ConnName};
use crate::engine::write_queue::WriteQueue;
use crate::wire::http1::RequestHead;

#[derive(Debug)]
pub(in crate::engine) struct Connections {
    all: Slab<ConnId, Connection>,
    lists: WorkLists,
    held: HeldWrites,
    /// The audience of the pushes that the service is making.
    audience: AudienceSize,
    latency: [FlushLatency; AudienceSize::ALL.len()],
    crowd_pace: CrowdPace,
    yield_budget: YieldBudget,
    socket_scan: SocketScan,
    receive_scan: ReceiveBufferScan,
    lagging_metric: LaggingMetric,
    /// Whether this core has published backpressure for any group, and has yet to withdraw it.
    is_congested: bool,
}

/// A connection, borrowed together with its core's lists and resources.
#[derive(Debug)]
pub(in crate::engine) struct ConnectionMut<'a> {
    id: ConnId,
    conn: &'a mut Connection,
    lists: &'a mut WorkLists,
    resources: &'a mut CoreResources,
}

impl Connections {
    pub(in crate::engine) fn new() -> Self {
        Self {
            all: Slab::new(),
            lists: WorkLists::default(),
            held: HeldWrites::default(),
            audience: AudienceSize::default(),
            latency: Default::default(),
            crowd_pace: CrowdPace::default(),
            yield_budget: YieldBudget::default(),
            socket_scan: SocketScan::default(),
            receive_scan: ReceiveBufferScan::default(),
            lagging_metric: LaggingMetric::default(),
            is_congested: false,
        }
    }

    pub(in crate::engine) fn insert(&mut self, conn: Connection, resources: &mut CoreResources) -> ConnId {
        resources.opening.unread += 1;
        self.all.insert(conn)
    }

    /// Removes a connection, releases its queued blocks and subtracts it from all counts.
    pub(in crate::engine) fn remove(&mut self, id: ConnId, resources: &mut CoreResources) -> Option<Connection> {
        let mut conn = self.all.remove(id)?;
        resources.opening.unread -= usize::from(!conn.flags.known);
        // `close_notify` shows the peer that no data was truncated.
        if let Some(tls) = conn.socket.tls_mut()
            && conn.queue.bytes() == conn.queue.encrypted_or_compressed_bytes()
        {
            tls.close();
        }
        match conn.move_state {
            MoveState::Requested(Some(key)) | MoveState::Moved(key) => resources.process.moves.decrement(key),
            // Closing the socket subtracts it from this core's load.
            MoveState::MovedFrom(core) => resources.process.move_connection_count(core, resources.core),
            MoveState::Unmoved | MoveState::Requested(None) | MoveState::Cancelled => {}
        }
        leave_shared_stream(resources, &mut conn);
        let backlog = conn.queue.backlog_bytes();
        conn.queue.clear(resources.output.delivery_blocks());
        resources.update_backlog_totals(&conn, backlog);
        resources.set_receive_usage(&mut conn, 0, false);
        conn.receive_buffer.return_growth_to_budget(&resources.process.receive_buffers);
        self.socket_scan.account_for_closing_socket(&mut conn, resources);
        resources.process.release_upload_priority(resources.global_conn_id(id), resources.clock.now());

        match &conn.protocol {
            ProtocolState::Http(http) => {
                if let Some(group) = http.waiting_body_group() {
                    resources.input_charges.on_request_abandoned(id, group);
                }
            }
            ProtocolState::WebSocket(_) => resources.input_charges.on_websocket_ended(id),
            ProtocolState::EventStream(_) => {}
        }
        Some(conn)
    }

    #[inline]
    pub(in crate::engine) fn get(&self, id: ConnId) -> Option<&Connection> {
        self.all.get(id)
    }

    #[inline]
    pub(in crate::engine) fn get_mut_with_resources<'a>(
        &'a mut self,
        id: ConnId,
        resources: &'a mut CoreResources,
    ) -> Option<ConnectionMut<'a>> {
        let conn = self.all.get_mut(id)?;
        Some(ConnectionMut { id, conn, lists: &mut self.lists, resources })
    }

    pub(in crate::engine) fn iter(&self) -> impl Iterator<Item = (ConnId, &Connection)> {
        self.all.iter()
    }

    /// Returns the number of slots, including unused ones.
    pub(in crate::engine) const fn slot_count(&self) -> u32 {
        self.all.slot_count()
    }

    pub(in crate::engine) fn id_in_slot(&self, slot: u32) -> Option<ConnId> {
        self.all.key_in_slot(slot)
    }

    pub(in crate::engine) const fn len(&self) -> usize {
        self.all.len()
    }

    pub(in crate::engine) const fn work_lists(&self) -> &WorkLists {
        &self.lists
    }

    pub(in crate::engine) const fn work_lists_mut(&mut self) -> &mut WorkLists {
        &mut self.lists
    }

    /// Lets some of the connections that wait for memory try to read again.
    #[inline]
    pub(in crate::engine) fn retry_memory_waiters(&mut self, resources: &CoreResources) {
        self.lists.input_mut().retry_waiters(&mut self.all, resources);
    }

    /// Continues the scans of the sockets' kernel memory. Returns the connections that must be disconnected.
    #[inline]
    pub(in crate::engine) fn scan_sockets(&mut self, resources: &mut CoreResources) -> Vec<ConnId> {
        self.receive_scan.run_if_requested(&mut self.all, resources);
        self.socket_scan.run_if_due(&mut self.all, &mut self.lists, resources)
    }

    pub(in crate::engine) fn update_lagging_metric(&mut self, resources: &CoreResources) {
        self.lagging_metric.update(&mut self.all, &mut self.lists, resources);
    }

    /// Returns the backlog that is the first to give up when memory runs out, among those with `policy` if given.
    pub(in crate::engine) fn costliest_backlog(&self, policy: Option<ClientPolicy>, now: Now) -> Option<BacklogCost> {
        let backlogs = self.lists.backlog_candidates().filter_map(|id| {
            let conn = self.get(*id).filter(|conn| policy.is_none_or(|policy| conn.policy() == policy))?;
            Some(BacklogCost::for_connection(*id, conn, now))
        });
        backlogs.max_by_key(|backlog| backlog.cost).filter(|backlog| backlog.bytes > 0)
    }
}

/// How much a slow consumer's backlog is in the way of others.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) struct BacklogCost {
    pub(in crate::engine) conn: ConnId,
    pub(in crate::engine) bytes: usize,
    /// The bytes, counted once more for each second in which the socket has accepted nothing. By size alone, a reader
    /// in the middle of a large event would be disconnected before consumers that have long stopped reading.
    pub(in crate::engine) cost: u64,
}

impl BacklogCost {
    fn for_connection(id: ConnId, conn: &Connection, now: Now) -> Self {
        let bytes = conn.queue.backlog_bytes();
        let stalled_seconds = now.0.saturating_sub(conn.progress_at.0) / 1000;
        Self { conn: id, bytes, cost: (bytes as u64).saturating_mul(1 + stalled_seconds) }
    }
}

impl Deref for ConnectionMut<'_> {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.conn
    }
}

impl DerefMut for ConnectionMut<'_> {
    fn deref_mut(&mut self) -> &mut Connection {
        self.conn
    }
}

impl ConnectionMut<'_> {
    pub(in crate::engine) const fn name(&self) -> ConnName {
        ConnName(self.resources.core, self.id)
    }

    pub(in crate::engine) fn client_report(&self) -> ClientReport {
        self.resources.client_report(self.id, self.conn)
    }

    /// Records a request for the log and the admin API, and forgets the previous request's principal.
    #[inline]
    pub(in crate::engine) fn record_request(&mut self, head: &RequestHead<'_>) {
        self.resources.log.record_request(self.id, &self.conn.socket, head);
        self.set_policy(None);
    }

    /// Keeps a request without a valid head from being attributed to the sender of the previous one.
    pub(in crate::engine) fn forget_previous_sender(&mut self) {
        self.resources.log.forget_sender(self.id);
        self.set_policy(None);
    }

    /// Sets the policy of the connection's principal, or `None` if it has no principal.
    #[inline]
    fn set_policy(&mut self, policy: Option<ClientPolicy>) {
        if self.conn.principal_policy != policy {
            self.change_and_recount_backlog(|conn| conn.principal_policy = policy);
        }
    }

    /// Makes a change that can alter which totals the connection's backlog belongs to, and transfers the backlog.
    fn change_and_recount_backlog(&mut self, change: impl FnOnce(&mut Connection)) {
        let process = &self.resources.process;
        let backlog = self.conn.queue.backlog_bytes();
        process.update_backlog_totals(self.conn.delayed_group(), self.conn.policy(), backlog, 0);
        change(self.conn);
        process.update_backlog_totals(self.conn.delayed_group(), self.conn.policy(), 0, backlog);
    }

    pub(in crate::engine) fn set_deadline(&mut self, deadline: Deadline) {
        self.conn.timers.set_deadline(deadline);
        self.arm_timer();
    }

    /// Adds a timer wheel entry for the next deadline, if one is needed.
    pub(in crate::engine) fn arm_timer(&mut self) {
        if let Some(at) = self.conn.timers.arm_wheel_entry_if_earlier() {
            self.resources.wheel.insert(at, self.id);
        }
    }

    /// Puts the connection on the input list if it has input that can be processed.
    pub(in crate::engine) fn schedule_input_processing(&mut self) {
        self.lists.input_mut().schedule(self.id, self.conn);
    }

    /// Records that a WebSocket's peer is alive.
    pub(in crate::engine) fn record_peer_activity(&mut self) {
        if let ProtocolState::WebSocket(protocol) = &mut self.conn.protocol
            && protocol.on_activity(self.resources.clock.now())
        {
            self.trigger_service_timer();
        }
    }

    /// Makes the service's timer for this connection fire as soon as possible.
    #[cold]
    pub(in crate::engine) fn trigger_service_timer(&mut self) {
        self.conn.timers.set_service_alarm(Deadline(self.resources.clock.now().0));
        self.arm_timer();
    }

    /// Handles a writable readiness event.
    pub(in crate::engine) fn on_writable(&mut self) {
        let was_full = !std::mem::replace(&mut self.conn.flags.writable, true);
        if was_full {
            // New space in a full socket shows that the peer has acknowledged data.
            self.record_peer_activity();
        }
        // Almost every readiness event also reports the socket as writable. That alone must not end the write delay.
        if !self.conn.queue.is_empty() && (was_full || self.conn.delayed_bytes == 0) {
            self.schedule_flush();
        }
    }

    /// Queues the bytes that `encode` writes, regardless of the close phase and the queue limit.
    pub(in crate::engine) fn queue_ignoring_limit_and_close<R>(
        &mut self,
        encode: impl FnOnce(&mut Connection, &mut Vec<u8>) -> R,
    ) -> R {
        let (result, run) = self.resources.output.encode_for_one_connection(|out| encode(self.conn, out));
        if let Some(run) = run {
            self.enqueue_and_schedule_flush(|queue, blocks| {
                let queued = queue.push(blocks, run, 0);
                debug_assert!(queued, "bytes must be queued in the iteration that wrote them");
            });
        }
        result
    }

    /// Queues an HTTP head and any content that `encode` writes with it.
    fn queue_http_head(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        if let ((), Some(run)) = self.resources.output.encode_for_one_connection(encode) {
            self.enqueue_and_schedule_flush(|queue, blocks| queue.push_http_head(blocks, run));
        }
    }

    fn enqueue_and_schedule_flush(&mut self, push: impl FnOnce(&mut WriteQueue, &mut DeliveryBlocks)) {
        if self.conn.queue.is_empty() {
            self.conn.progress_at = self.resources.clock.now();
        }
        push(&mut self.conn.queue, self.resources.output.delivery_blocks());
        self.schedule_flush();
    }

    fn schedule_flush(&mut self) {
        if self.conn.close_state.phase() != ClosePhase::Over {
            self.lists.schedule_flush(self.id, self.conn);
        }
    }
}
