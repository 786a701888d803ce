//! Implements [`Outbox`] and [`Post`] for a core's [`Context`].
//!
//! A call does nothing if its connection is closed or of the wrong kind. `message_queueing.rs`, `responses.rs` and `close.rs` do
//! the work.

mod connection_stats;

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::base::time::{Deadline, Now};
use crate::engine::connection::ProtocolState;
use crate::engine::connection::timers::NEVER;
use crate::engine::connections::backpressure;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::{ConnectionMut, Connections};
use crate::engine::mailbox::Mailbox;
use crate::engine::service::audience_size::AudienceSize;
use crate::engine::service::{
    Admits, ClientPolicy, ClientReport, ConnId, CoreId, DisconnectRecord, Ending, EventStreamOpen, GROUPS, Group, Mail,
    Outbox, OutputBuffer, Post, Pushed, Response, Run, SendLane, Survey, UnprocessedBytes, Unsent, WebSocketClose,
    WebSocketUpgrade,
};
use crate::limits::Limits;
use crate::limits::{PEER_SILENCE_MAX, PROBE_TIME, QueueShare};
use crate::ops::metrics::CoreMetrics;
use crate::ops::principals::PrincipalUsage;
use crate::wire::http1::response::encode_interim_continue;
use crate::wire::websocket::frame::{HEAD_BYTES_MAX, encode_text};

/// The part of a core that service callbacks receive.
#[derive(Debug)]
pub(in crate::engine) struct Context<M> {
    pub(in crate::engine) connections: Connections,
    pub(in crate::engine) resources: CoreResources,
    pub(in crate::engine) mailbox: Mailbox<M>,
    /// For each group, one bit per core whose ingest capacity the service has checked in this iteration.
    checked_cores: Cell<[u64; GROUPS]>,
}

impl<M: Mail> Context<M> {
    pub(in crate::engine) fn new(resources: CoreResources, mailbox: Mailbox<M>) -> Self {
        Self { connections: Connections::new(), resources, mailbox, checked_cores: Cell::default() }
    }
}

/// Sends the batched messages, resets the capacity checks, reports sent bytes and frees unreferenced delivery blocks.
pub(in crate::engine) fn end_iteration<M: Mail>(context: &mut Context<M>) {
    let Context { resources, mailbox, checked_cores, .. } = context;
    mailbox.send_batches();
    checked_cores.take();
    if resources.input_charges.has_abandoned_messages() {
        release_abandoned_messages(resources, mailbox);
    }

    if let Some(at) = resources.log.report_sent_bytes_if_due(resources.clock.now()) {
        resources.next_wakeup.request_no_later_than(at);
    }

    let blocks = resources.output.delivery_blocks();
    blocks.end_iteration();
    resources.metrics.delivery_block_bytes.set(blocks.bytes_in_use() as u64);
    resources.metrics.mailbox_bytes.set(mailbox.unprocessed_bytes() as u64);
}

/// Stops counting the messages of ended WebSockets, unless they may still wait in a full ingest queue. The service does
/// not report when it has finished with such a message.
#[cold]
fn release_abandoned_messages<M: Mail>(resources: &mut CoreResources, mailbox: &Mailbox<M>) {
    for source in resources.input_charges.sources_with_abandoned_messages() {
        let is_full = |group| backpressure::strictest_ingest_backpressure_level(mailbox, group) == Admits::Nothing;
        if !source.group().is_some_and(is_full) {
            resources.input_charges.release_abandoned_messages(source, resources.clock.now());
        }
    }
}

/// Returns the connection if it accepts pushes.
fn find_open_connection<M: Mail>(context: &mut Context<M>, id: ConnId) -> Option<ConnectionMut<'_>> {
    context
        .connections
        .get_mut_with_resources(id, &mut context.resources)
        .filter(|conn| conn.accepts_outgoing_messages())
}

/// Queues a message for a core. Debug builds check the rules of the lane.
#[inline]
fn queue_mail<M: Mail>(context: &mut Context<M>, to: CoreId, lane: SendLane, mail: M) {
    match lane {
        SendLane::Ingest => {
            let is_checked = context.checked_cores.get()[mail.group().index()] & core_bit(to) != 0;
            debug_assert!(is_checked, "client input was sent without a check for capacity");
            debug_assert!(
                !context.mailbox.has_sent_ingest_end_marker(),
                "only replies may be sent after the end of a lane"
            );
            context.mailbox.queue_ingest_message(to, mail);
        }
        SendLane::Fanout => {
            debug_assert!(
                !context.mailbox.has_sent_fanout_end_marker(),
                "only replies may be sent after the end of a lane"
            );
            context.mailbox.queue_fanout_message(to, mail);
        }
        SendLane::IngestReserved => context.mailbox.queue_ingest_message(to, mail),
        SendLane::FanoutReserved => context.mailbox.queue_fanout_message(to, mail),
    }
}

impl<M: Mail> Outbox for Context<M> {
    fn now(&self) -> Now {
        self.resources.clock.now()
    }

    fn time_of_day(&self) -> SystemTime {
        self.resources.clock.time_of_day()
    }

    fn core(&self) -> CoreId {
        self.resources.core
    }

    fn limits(&self) -> &Limits {
        &self.resources.limits
    }

    fn metrics(&self) -> &CoreMetrics {
        &self.resources.metrics
    }

    fn cores(&self) -> usize {
        self.resources.process.cores()
    }

    fn survey(&self) -> &dyn Survey {
        self
    }

    fn peer(&self, id: ConnId) -> Option<SocketAddr> {
        self.connections.get(id)?.socket.client_address()
    }

    fn client_report(&self, id: ConnId) -> ClientReport {
        match self.connections.get(id) {
            Some(conn) => self.resources.client_report(id, conn),
            None => self.resources.log.closed_client_report(id).cloned().unwrap_or_default(),
        }
    }

    fn record_principal(&mut self, id: ConnId, usage: &Arc<PrincipalUsage>, policy: ClientPolicy) {
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources) {
            conn.set_policy(Some(policy));
            self.resources.log.record_principal(id, usage);
        }
    }

    fn record_admin_tail(&mut self, id: ConnId) {
        self.resources.log.record_admin_tail(id);
    }

    fn record_dropped_events(&mut self, id: ConnId, count: u64) {
        let resources = &mut self.resources;
        if !resources.slow_consumers.add_to_earlier_loss(id, count, resources.clock.time_of_day())
            && let Some(conn) = self.connections.get(id).filter(|conn| conn.accepts_outgoing_messages())
        {
            let client = resources.client_report(id, conn);
            let consumer = DisconnectRecord::capture(id, conn, client, Ending::SlowConsumer, &resources.clock);
            resources.slow_consumers.record_first_loss(consumer, count);
        }
    }

    fn record_operator_disconnect(&mut self, id: ConnId) {
        self.resources.slow_consumers.record_operator_disconnect(id);
    }

    fn respond(&mut self, id: ConnId, response: Response) {
        self.respond_with(id, &response);
    }

    fn respond_with(&mut self, id: ConnId, response: &Response) {
        self.resources.input_charges.on_response(id, self.resources.clock.now());
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources) {
            conn.respond(response, Ending::Complete);
        }
    }

    fn count_body_as_waiting(&mut self, id: ConnId, group: Group) {
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources)
            && let ProtocolState::Http(http) = &mut conn.protocol
        {
            http.set_body_group(group);
        }
    }

    fn count_message_as_throttled(&mut self, id: ConnId) {
        self.resources.input_charges.on_websocket_throttled(id, self.resources.clock.now());
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources) {
            conn.flags.throttled = true;
            conn.update_receive_usage();
        }
    }

    fn body_paused_at(&self, id: ConnId) -> Option<Now> {
        let ProtocolState::Http(http) = &self.connections.get(id)?.protocol else { return None };
        http.body_paused_at()
    }

    fn recycle_body(&mut self, body: Vec<u8>) {
        self.resources.spare.recycle_body(body);
    }

    fn probe_client(&mut self, id: ConnId) {
        let conn = self.connections.get_mut_with_resources(id, &mut self.resources);
        let Some(mut conn) = conn.filter(|conn| conn.flags.peer_ended) else { return };
        if conn.socket.has_failed() {
            conn.close_immediately(Ending::Peer);
        } else if let ProtocolState::Http(http) = &mut conn.protocol
            && http.try_begin_interim_response()
        {
            // A FIN may be only a half-close. A client that has left answers this write with a reset.
            conn.queue_ignoring_limit_and_close(|_, out| encode_interim_continue(out));
        }
    }

    fn open_event_stream(&mut self, id: ConnId, open: EventStreamOpen) {
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources) {
            conn.open_event_stream(&open);
        }
    }

    fn upgrade(&mut self, id: ConnId, upgrade: WebSocketUpgrade) {
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources) {
            conn.upgrade_to_websocket(upgrade);
        }
    }

    fn set_heartbeat(&mut self, id: ConnId, interval: Duration) {
        let Some(mut conn) = find_open_connection(self, id) else { return };
        if let ProtocolState::EventStream(protocol) = &mut conn.protocol {
            protocol.set_heartbeat_interval(interval);
            let deadline = protocol.deadline();
            conn.set_deadline(deadline);
        }
    }

    fn end_event_stream(&mut self, id: ConnId, last: &[u8]) {
        if let Some(mut conn) = find_open_connection(self, id) {
            conn.end_event_stream(last);
        }
    }

    fn complete_event_stream(&mut self, id: ConnId, last: &[u8]) {
        if let Some(mut conn) = find_open_connection(self, id) {
            conn.end_event_stream_awaiting_slow_reader(last);
        }
    }

    fn close_websocket(&mut self, id: ConnId, close: WebSocketClose<'_>) {
        if let Some(mut conn) = find_open_connection(self, id) {
            conn.close_websocket(close, Ending::Service);
        }
    }

    fn delay_close(&mut self, id: ConnId, delay: bool) {
        if let Some(mut conn) = find_open_connection(self, id) {
            conn.delay_close(delay);
        }
    }

    fn disconnect(&mut self, id: ConnId, last: &[u8], close: WebSocketClose<'_>, ending: Ending) {
        if let Some(mut conn) = find_open_connection(self, id) {
            conn.disconnect(last, close, ending);
        }
    }

    fn tolerate_stalls(&mut self, id: ConnId, tolerate: bool) {
        if let Some(mut conn) = find_open_connection(self, id) {
            conn.flags.may_stall = tolerate;
            conn.socket.set_stall_timeout((!tolerate).then_some(PEER_SILENCE_MAX));
        }
    }

    fn tolerate_silence(&mut self, id: ConnId, tolerate: bool) {
        let now = self.resources.clock.now();
        if let Some(mut conn) = find_open_connection(self, id)
            && let ProtocolState::WebSocket(protocol) = &mut conn.protocol
            && protocol.set_tolerate_peer_silence(tolerate)
        {
            conn.set_deadline(Deadline(now.0));
        }
    }

    fn probe_peer(&mut self, id: ConnId) {
        let now = self.resources.clock.now();
        let Some(mut conn) = find_open_connection(self, id) else { return };
        conn.queue_ignoring_limit_and_close(|conn, out| {
            if let ProtocolState::WebSocket(protocol) = &mut conn.protocol {
                protocol.send_probe_ping(now, out);
            }
        });
        let due = now.after(PROBE_TIME).min(conn.timers.deadline());
        conn.set_deadline(due);
    }

    fn is_silent(&self, id: ConnId) -> bool {
        let protocol = self.connections.get(id).map(|conn| &conn.protocol);
        matches!(protocol, Some(ProtocolState::WebSocket(protocol)) if protocol.is_peer_silent())
    }

    fn is_above_limit(&self, id: ConnId) -> bool {
        self.connections.get(id).is_some_and(|conn| conn.flags.is_above_limit)
    }

    fn count_refused(&self) {
        self.resources.metrics.refused.increment();
    }

    fn admit_above_limit(&mut self, id: ConnId, held: usize) -> bool {
        let found = self.connections.get_mut_with_resources(id, &mut self.resources);
        let Some(ConnectionMut { conn, resources, .. }) = found else { return false };
        if !conn.flags.counted && resources.process.try_take_reserved_connection_slot(resources.core, held) {
            conn.flags.counted = true;
            resources.metrics.accepted.increment();
            resources.metrics.connections.raise(conn.kind());
        }
        conn.flags.counted
    }

    fn write_run(&mut self, buffer: OutputBuffer, bytes: &[u8]) -> Run {
        self.resources.output.delivery_blocks().append_shared(buffer, bytes)
    }

    fn write_text_run(&mut self, buffer: OutputBuffer, text: &[u8]) -> Run {
        let (bytes_max, write) = text_frame_writer(text);
        self.resources.output.delivery_blocks().append_shared_with(buffer, bytes_max, write)
    }

    fn push_run(&mut self, conn: ConnId, run: Run, share: QueueShare, mark: u64) -> Pushed {
        if self.resources.delays_writes {
            return self.connections.queue_with_write_delay(&mut self.resources, conn, run, share, mark);
        }
        self.connections.queue_shared_bytes(&mut self.resources, conn, run, Some(share), mark)
    }

    fn set_audience(&mut self, consumers: usize) {
        self.connections.audience = AudienceSize::for_consumer_count(consumers);
    }

    fn report_pending_commit(&mut self) {
        self.resources.process.commit_pending.raise();
    }

    fn mark_urgent(&mut self, run: Run) {
        if self.resources.delays_writes {
            self.connections.exempt_from_write_delay(run);
        }
    }

    fn share_compression(&mut self, key: &mut Option<(u32, u32)>, end: u64, joiners: &mut dyn Iterator<Item = ConnId>) {
        for id in joiners {
            if let Some(ConnectionMut { conn, resources, .. }) = find_open_connection(self, id)
                && let Some(state) = &mut conn.compression
            {
                resources.compression.compressors.join_shared_stream(key, state);
            }
        }
        if let Some(key) = *key {
            self.resources.compression.compressors.set_stream_end_offset(key, end);
        }
    }

    fn push(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed {
        self.connections.queue_bytes_for_one_connection(
            &mut self.resources,
            conn,
            raw_bytes_writer(bytes),
            Some(QueueShare::Whole),
            mark,
        )
    }

    fn push_text(&mut self, conn: ConnId, text: &[u8], mark: u64) -> Pushed {
        self.connections.queue_bytes_for_one_connection(
            &mut self.resources,
            conn,
            text_frame_writer(text),
            Some(QueueShare::Whole),
            mark,
        )
    }

    fn push_ahead(&mut self, conn: ConnId, bytes: &[u8]) -> Pushed {
        self.connections.push_with_priority(&mut self.resources, conn, bytes)
    }

    fn push_always(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed {
        self.connections.queue_bytes_for_one_connection(&mut self.resources, conn, raw_bytes_writer(bytes), None, mark)
    }

    fn queued_bytes(&self, conn: ConnId) -> usize {
        self.connections.get(conn).map_or(0, |conn| conn.queue.bytes())
    }

    fn unsent(&self, conn: ConnId, visit: &mut dyn FnMut(Unsent)) {
        if let Some(conn) = self.connections.get(conn) {
            conn.queue.for_each_unsent(visit);
        }
    }

    fn notify_drained(&mut self, id: ConnId) {
        if let Some(mut conn) = find_open_connection(self, id) {
            conn.flags.notify_drained = true;
            // The notification comes from the flush, so even an empty queue must be flushed.
            conn.schedule_flush();
        }
    }

    fn resume(&mut self, id: ConnId) {
        self.resources.input_charges.on_websocket_resumed(id, self.resources.clock.now());
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources) {
            conn.flags.resumed = true;
            if std::mem::take(&mut conn.flags.parked) {
                conn.update_receive_usage();
            }
            conn.schedule_input_processing();
        }
    }

    fn move_connection(&mut self, id: ConnId, to: CoreId, key: u16, message: Option<&[u8]>) -> bool {
        self.connections
            .get_mut_with_resources(id, &mut self.resources)
            .is_some_and(|mut conn| conn.request_move(to, Some(key), message))
    }

    fn move_connection_without_limit(&mut self, id: ConnId, to: CoreId, message: Option<&[u8]>) -> bool {
        self.connections
            .get_mut_with_resources(id, &mut self.resources)
            .is_some_and(|mut conn| conn.request_move(to, None, message))
    }

    fn arm(&mut self, id: ConnId, at: Deadline) {
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources)
            && conn.close_state.reason().is_none()
        {
            conn.timers.set_service_alarm(at);
            conn.arm_timer();
        }
    }

    fn disarm(&mut self, id: ConnId) {
        if let Some(mut conn) = self.connections.get_mut_with_resources(id, &mut self.resources) {
            conn.timers.set_service_alarm(NEVER);
        }
    }

    fn report_unprocessed(&mut self, group: Group, unprocessed: UnprocessedBytes) {
        self.mailbox.set_unprocessed_bytes(group, unprocessed);
    }

    fn admitted(&mut self, group: Group, bytes: usize) {
        self.resources.process.group_backpressure(group).charge_rate_limit(bytes, self.resources.clock.now());
    }

    fn admits(&self, group: Group) -> Admits {
        backpressure::group_backpressure_level(&self.resources, &self.mailbox, group)
    }
}

impl<M: Mail> Post<M> for Context<M> {
    fn outbox(&mut self) -> &mut dyn Outbox {
        self
    }

    fn out(&self) -> &dyn Outbox {
        self
    }

    fn mail_ingest(&mut self, to: CoreId, mail: M) {
        queue_mail(self, to, SendLane::Ingest, mail);
    }

    fn mail_fanout(&mut self, to: CoreId, mail: M) {
        queue_mail(self, to, SendLane::Fanout, mail);
    }

    fn mail_ingest_reserved(&mut self, to: CoreId, mail: M) {
        queue_mail(self, to, SendLane::IngestReserved, mail);
    }

    fn mail_fanout_reserved(&mut self, to: CoreId, mail: M) {
        queue_mail(self, to, SendLane::FanoutReserved, mail);
    }

    fn ingest_capacity(&self, to: CoreId, group: Group) -> Admits {
        let mut checked_cores = self.checked_cores.get();
        checked_cores[group.index()] |= core_bit(to);
        self.checked_cores.set(checked_cores);
        backpressure::ingest_backpressure_level(&self.mailbox, to, group)
    }

    fn least_ingest_capacity(&self, group: Group) -> Admits {
        let mut checked_cores = self.checked_cores.get();
        checked_cores[group.index()] = u64::MAX;
        self.checked_cores.set(checked_cores);
        backpressure::strictest_ingest_backpressure_level(&self.mailbox, group)
    }
}

/// Returns the length of `bytes`, and a function that writes them unchanged.
fn raw_bytes_writer(bytes: &[u8]) -> (usize, impl FnOnce(&mut Vec<u8>)) {
    (bytes.len(), |out| out.extend_from_slice(bytes))
}

/// Returns an upper limit on the length of `text` as a WebSocket frame, and a function that writes the frame.
fn text_frame_writer(text: &[u8]) -> (usize, impl FnOnce(&mut Vec<u8>)) {
    (HEAD_BYTES_MAX + text.len(), |out| encode_text(out, text))
}

const fn core_bit(core: CoreId) -> u64 {
    1 << (core.0 % 64)
}
