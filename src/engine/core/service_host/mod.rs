//! Holds a core's service and its context, and makes all calls into the service.
//!
//! Invariants:
//! - The service is never called in the middle of a change to a connection. Notifications are queued on lists and
//!   delivered afterwards.
//! - [`Service::on_iteration`] runs after any other callback and before the core sleeps, except after `on_goodbye`.

mod input_dispatch;
mod timeouts;

use std::time::Duration;

use tracing::debug;

use crate::base::time::Now;
use crate::engine::backlog_totals::BacklogExcess;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::upload_timer::UploadStatus;
use crate::engine::connections::ConnectionMut;
use crate::engine::connections::outbox::Context;
use crate::engine::core::close_queue::CloseQueue;
use crate::engine::limit_warnings::ProcessLimit;
use crate::engine::mailbox::LaneItem;
use crate::engine::service::{
    ClientIdentity, ConnId, CoreId, Ending, HttpError, LateInput, Outbox, Service, WebSocketClose, Work,
};

/// The ingest messages processed per iteration. Fan-out messages have no such limit, because they free capacity.
const INGEST_MESSAGES_MAX: usize = 512;

#[derive(Debug)]
pub(super) struct ServiceHost<S: Service> {
    service: S,
    context: Context<S::Mail>,
    /// The last result of `on_iteration`, or [`Work::Left`] if the service has been called since.
    work: Work,
    ends: LaneEnds,
    closing: CloseQueue,
}

/// How many cores have ended each lane. End markers can arrive before this core has seen the shutdown request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LaneEnds {
    pub(super) ingest: usize,
    pub(super) fanout: usize,
}

impl<S: Service> ServiceHost<S> {
    pub(super) fn new(service: S, context: Context<S::Mail>) -> Self {
        Self { service, context, work: Work::Idle, ends: LaneEnds::default(), closing: CloseQueue::default() }
    }

    pub(super) const fn service(&self) -> &S {
        &self.service
    }

    pub(super) const fn context(&self) -> &Context<S::Mail> {
        &self.context
    }

    pub(super) const fn context_mut(&mut self) -> &mut Context<S::Mail> {
        &mut self.context
    }

    pub(super) const fn now(&self) -> Now {
        self.context.resources.clock.now()
    }

    pub(super) fn find_connection(&mut self, id: ConnId) -> Option<ConnectionMut<'_>> {
        self.context.connections.get_mut_with_resources(id, &mut self.context.resources)
    }

    /// Calls the service, and keeps the core awake until the next `on_iteration`.
    pub(super) fn call_service<R>(&mut self, call: impl FnOnce(&mut S, &mut Context<S::Mail>) -> R) -> R {
        self.work = Work::Left;
        call(&mut self.service, &mut self.context)
    }

    /// Applies reloaded settings to the service and the engine.
    #[cold]
    pub(super) fn reload(&mut self) {
        if let Some(limits) = self.call_service(|service, _| service.on_reload()) {
            self.context.resources.delays_writes = !limits.write_delay.is_zero();
            self.context.resources.limits = limits;
        }
    }

    /// Returns whether to pass `input` to the service. This is always true outside a shutdown.
    pub(super) fn should_pass_to_service(&self, input: LateInput<'_>) -> bool {
        let resources = &self.context.resources;
        !resources.draining || (resources.accepts_late_input && self.service.accepts_during_drain(input))
    }

    pub(super) fn stop_service(self) {
        self.service.on_end();
    }

    /// Makes the service send its next batch of closing messages.
    pub(super) fn send_closing_messages(&mut self) -> Work {
        self.service.on_goodbye(&mut self.context)
    }

    // ── refusals ──

    /// Sends an error response and closes the connection.
    pub(super) fn reject_request(&mut self, id: ConnId, error: HttpError) {
        self.reject_with_response(id, error, None);
    }

    /// Refuses a request like [`ServiceHost::reject_request`], with `response` instead of the service's usual one.
    pub(super) fn reject_with_response(
        &mut self,
        id: ConnId,
        error: HttpError,
        response: Option<crate::engine::service::Response>,
    ) {
        let Some(mut conn) = self.context.connections.get_mut_with_resources(id, &mut self.context.resources) else {
            return;
        };
        if conn.socket.is_handshaking() {
            // No response can be sent before the TLS handshake is complete.
            conn.close_immediately(close_reason_for_error(error));
            return self.context.resources.metrics.tls_handshake_failures.increment();
        }
        let ProtocolState::Http(protocol) = &mut conn.protocol else { return };
        protocol.prepare_error_response();
        let has_valid_head = protocol.has_response_metadata();
        if !has_valid_head {
            protocol.set_response_metadata(self.service.response_context(None, Vec::new()));
        }
        let response =
            response.unwrap_or_else(|| self.service.refusal(error, protocol.is_request_dispatched().then_some(id)));

        if !has_valid_head {
            conn.forget_previous_sender();
        }
        conn.respond(&response, close_reason_for_error(error));
    }

    /// Logs the cause if `input` is being refused because it starts with an unexpected PROXY protocol header.
    #[cold]
    pub(super) fn log_unexpected_proxy_header(&self, id: ConnId, input: &[u8]) {
        let peer = || self.context.connections.get(id)?.socket.client_address();
        self.context.resources.process.proxy.log_unexpected_header(input, peer, self.now());
    }

    /// Rejects a connection because the relay is at its connection limit.
    pub(super) fn reject_at_connection_limit(&mut self, id: ConnId) {
        self.context.resources.metrics.refused.increment();
        self.reject_request(id, HttpError::Busy);
    }

    /// Enforces the timeouts of a connection's upload. Returns whether the upload was rejected.
    pub(super) fn enforce_upload_timeouts(&mut self, id: ConnId) -> bool {
        let Some(mut conn) = self.find_connection(id) else { return false };
        if conn.enforce_anonymous_input_limit(0) {
            return true;
        }
        let (error, close, ending) = match conn.check_upload_timeouts() {
            None | Some(UploadStatus::Good) => return false,
            Some(UploadStatus::TooSlow) => {
                let reason = "AEP_BODY_TIME: timed out while receiving the message";
                (HttpError::Timeout, WebSocketClose { code: 1008, reason }, Ending::Timeout)
            }
            Some(UploadStatus::OutOfMemory) => {
                let reason = "AEP_RECEIVE_BYTES: receive buffers are full; reconnect and resend the message";
                (HttpError::ReceiveBudgetFull, WebSocketClose { code: 1013, reason }, Ending::Refused)
            }
        };

        debug!(
            slot = id.slot,
            ?error,
            client = conn.client_report().address_for_log(),
            principal = conn.client_report().principal.as_deref(),
            "rejected a request body or message: the sender is too slow or the receive buffers are full"
        );
        if matches!(conn.protocol, ProtocolState::Http(_)) {
            self.reject_request(id, error);
        } else {
            conn.close_websocket(close, ending);
        }
        true
    }

    // ── notifications ──

    /// Notifies the service of closing connections, and removes those that have ended.
    #[inline]
    pub(super) fn remove_ended_connections(&mut self) {
        let Context { connections, resources, .. } = &self.context;
        if connections.work_lists().has_closing_or_ended_connections() || resources.slow_consumers.has_unlogged() {
            self.notify_and_remove_connections();
        }
    }

    #[inline(never)]
    fn notify_and_remove_connections(&mut self) {
        let resources = &mut self.context.resources;
        if resources.slow_consumers.has_unlogged() {
            resources.slow_consumers.log_new(resources.core, &|id| self.service.identity(id));
        }

        // A callback may close further connections.
        loop {
            while let Some(id) = self.context.connections.work_lists_mut().pop_closing_connection() {
                self.call_service(|service, context| service.on_closing(context, id));
            }

            let Some(id) = self.context.connections.work_lists_mut().pop_ended_connection() else { break };
            let resources = &mut self.context.resources;
            let identity =
                if resources.log.will_log_close(id) { self.service.identity(id) } else { ClientIdentity::default() };
            let Some(conn) = self.context.connections.remove(id, resources) else { continue };

            let ending = conn.close_state.reason().unwrap_or(Ending::Peer);
            if conn.flags.counted {
                resources.metrics.connections.lower(conn.kind());
            }
            resources.metrics.endings.increment(ending);
            resources.slow_consumers.on_removed(resources.core, id);
            resources.log.log_closed(resources.core, id, &conn, ending, &identity);

            if conn.flags.counted {
                self.closing.push(conn.socket, resources);
            } else {
                conn.socket.close();
            }
            if conn.flags.known {
                self.call_service(|service, context| service.on_gone(context, id, ending));
            }
        }
    }

    /// Closes the next sockets of removed connections. Called once per iteration.
    #[inline]
    pub(super) fn close_sockets(&mut self) {
        self.closing.close_sockets_and_renew_budget(&self.context.resources);
    }

    pub(super) fn has_sockets_to_close(&self) -> bool {
        !self.closing.is_empty()
    }

    /// Notifies the service of write queues that have become empty.
    #[inline]
    pub(super) fn notify_of_emptied_queues(&mut self) {
        for id in self.context.connections.work_lists_mut().take_drained_connections() {
            if self.context.connections.get(id).is_some_and(|conn| conn.accepts_outgoing_messages()) {
                self.call_service(|service, context| service.on_drained(context, id));
            }
        }
    }

    /// While the backlogs exceed a limit (`backlog_totals.rs`), disconnects the consumer with the costliest one, if it
    /// is on this core.
    #[inline]
    pub(super) fn enforce_backlog_limit(&mut self) {
        if self.context.resources.process.backlogs.excess().is_some() {
            self.disconnect_costliest_consumers();
        }
    }

    #[cold]
    fn disconnect_costliest_consumers(&mut self) {
        while let Some(excess) = self.context.resources.process.backlogs.excess() {
            let policy = excess.policy_to_disconnect();
            let costliest = self.context.connections.costliest_backlog(policy, self.now());
            let resources = &self.context.resources;
            let cost = costliest.map_or(0, |backlog| backlog.cost);
            // A core without backlogs must publish that too.
            let is_costliest = resources.process.has_costliest_backlog(resources.core, cost);
            if costliest.is_none() && policy.is_some() {
                // The core that has such a backlog may be asleep, and may never have published its cost.
                resources.process.wake_sleeping_cores();
                resources.next_wakeup.request_no_later_than(self.now().after(Duration::from_millis(1)));
            }
            let Some(backlog) = costliest.filter(|_| is_costliest) else { return };

            let limit = match excess {
                BacklogExcess::AnonymousShare => ProcessLimit::AnonymousBacklog,
                BacklogExcess::Total(_) => ProcessLimit::Backlog,
            };
            self.disconnect_for_memory(backlog.conn, limit);
            if let Some(mut conn) =
                self.find_connection(backlog.conn).filter(|conn| conn.queue.backlog_bytes() == backlog.bytes)
            {
                // The backlog is one partly sent message, which only ending the connection can free.
                conn.close_immediately(Ending::SlowConsumer);
                self.remove_ended_connections();
            }
        }
    }

    /// Brings the delivery blocks within their limit, and disconnects consumers whenever that overfills the backlogs.
    pub(super) fn enforce_delivery_block_limit(&mut self) {
        while !self.context.connections.free_delivery_blocks_over_limit(&mut self.context.resources) {
            self.enforce_backlog_limit();
            if self.context.resources.process.backlogs.excess().is_some() {
                // Another core has the costliest backlog, and has been woken.
                return self
                    .context
                    .resources
                    .next_wakeup
                    .request_no_later_than(self.now().after(Duration::from_millis(1)));
            }
        }
    }

    /// Measures the sockets' kernel memory, and ends the stalled connections that hold too much of it.
    #[inline]
    pub(super) fn reset_stalled_sockets(&mut self) {
        for id in self.context.connections.scan_sockets(&mut self.context.resources) {
            self.disconnect_for_memory(id, ProcessLimit::Backlog);
            if let Some(mut conn) = self.find_connection(id) {
                conn.close_immediately(Ending::SlowConsumer);
            }
        }
    }

    /// Disconnects a slow consumer because all of them together hold too much memory.
    #[cold]
    fn disconnect_for_memory(&mut self, id: ConnId, limit: ProcessLimit) {
        self.context.resources.process.limit_warnings.record_limit_hit(limit, self.now());
        self.call_service(|service, context| service.on_overflow(context, id));
        // If the service did not disconnect the consumer, it gets no closing message.
        self.context.disconnect(id, b"", WebSocketClose { code: 1013, reason: "" }, Ending::SlowConsumer);
    }

    // ── messages and work ──

    /// Sends batched messages, delivers incoming ones, and runs the service's queued work.
    #[inline]
    pub(super) fn exchange_mail(&mut self) {
        self.context.mailbox.send_batches();
        if self.context.mailbox.begin_receiving() {
            self.receive_mail();
        }
        self.work = self.service.on_iteration(&mut self.context);
        self.context.mailbox.send_batches();
    }

    #[inline(never)]
    fn receive_mail(&mut self) {
        // Batches that arrive from now on wait for the next iteration, so that a fast sender cannot monopolize this
        // core.
        let mut batches = self.context.mailbox.fanout_batch_count();
        while let Some(item) = self.context.mailbox.next_fanout_item(&mut batches) {
            match item {
                LaneItem::Mail(from, mail) => self.deliver_mail(from, mail),
                LaneItem::End => self.ends.fanout += 1,
            }
        }
        for _ in 0..INGEST_MESSAGES_MAX {
            match self.context.mailbox.next_ingest_item() {
                Some(LaneItem::Mail(from, mail)) => self.deliver_mail(from, mail),
                Some(LaneItem::End) => self.ends.ingest += 1,
                None => break,
            }
        }
        self.context.mailbox.end_receiving();
    }

    fn deliver_mail(&mut self, from: CoreId, mail: S::Mail) {
        self.service.on_mail(&mut self.context, from, mail);
    }

    pub(super) const fn pending_work(&self) -> Work {
        self.work
    }

    pub(super) const fn received_lane_end_markers(&self) -> LaneEnds {
        self.ends
    }
}

const fn close_reason_for_error(error: HttpError) -> Ending {
    match error {
        HttpError::Timeout => Ending::Timeout,
        HttpError::Busy | HttpError::ReceiveBudgetFull => Ending::Refused,
        HttpError::Draining => Ending::Drain,
        HttpError::BodyTooLarge(_) | HttpError::Expectation => Ending::Complete,
        HttpError::Malformed(_)
        | HttpError::Version
        | HttpError::UriTooLong
        | HttpError::HeadTooLarge
        | HttpError::TooManyFields => Ending::ProtocolError,
    }
}
